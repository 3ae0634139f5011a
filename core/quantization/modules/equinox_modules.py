"""Modules of equinox that hold quantized weights; they are plain pytrees."""

import sys
from collections.abc import Callable, Mapping
from typing import Any

import jax

from ...trees import join, named_leaves
from .._tracing.arguments import split_static
from .._tracing.traced import Traced, has_weights, is_weight
from .methods import intercept


def take_arrays(module: Any, *, only_trained: bool = False) -> dict[str, Any]:
    """See `Library.take_arrays`; equinox keeps statistics outside its modules."""
    del only_trained
    return dict(named_leaves(split_static(module, is_weight)[0], is_weight))


def put_arrays(module: Any, arrays: Mapping[str, Any]) -> Any:
    """See `Library.put_arrays`."""

    def replace(path: Any, leaf: Any) -> Any:
        return arrays.get(join(path), leaf)

    return _intercept(jax.tree.map_with_path(replace, module, is_leaf=is_weight))


def _intercept(module: Any) -> Any:
    """Changes the class of a module and of its submodules, as far as they have weights."""
    base = sys.modules["equinox"].Module
    if not isinstance(module, base) or not has_weights(module):
        return module

    def is_part(node: Any) -> bool:
        return is_weight(node) or (isinstance(node, base) and node is not module)

    copy = jax.tree.map(_intercept, module, is_leaf=is_part)
    # A module of equinox is frozen, so plain assignment would be refused.
    object.__setattr__(copy, "__class__", intercept(type(module), base, _run))
    return copy


def _run(method: Callable[..., Any], module: Any, inputs: Any, keywords: Any) -> Any:
    if not has_weights(module):  # an outer method is being traced, and sees them as arrays
        return method(module, *inputs, **keywords)
    return Traced(method, module, inputs, keywords).apply({})
