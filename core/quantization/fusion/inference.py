"""Calls a quantized network by its fused program, unless the call is traced or sharded.

The fused program is the jitted function in which `fuse` has merged elementwise operations into
native CPU kernels. A `deployed` function is one that accepts packed weights (`Stored`). "Flags" are
the boolean and string keyword arguments, which are static. `Weights` splits parameters into small
arrays, compiled in as constants, and the other `leaves`, passed as arguments.
"""

import operator
from collections.abc import Callable
from typing import Any

import jax

from ...jax_tools.current_trace import is_transformed
from ...programs.weights import Weights
from .._tracing.stored import Stored
from .program import fuse

Flags = tuple[tuple[str, bool | str], ...]  # keyword arguments for which a program is compiled


class Inference:
    """A `deployed` function, which is compiled for each shape of its inputs as by ``jax.jit``."""

    def __init__(self, function: Callable[..., Any]):
        self._function = function
        self._unfused = jax.jit(self._call, static_argnums=0)
        # A snapshot of the latest parameters, and the function that `_bind` returned for them.
        self._bound: tuple[_Snapshot, Callable[..., Any]] | None = None

    def __call__(self, params: Any, /, *inputs: Any, **keywords: Any) -> Any:
        """Returns the outputs. Keywords that are booleans or strings are not traced."""
        flags = tuple((key, x) for key, x in keywords.items() if isinstance(x, bool | str))
        traced_keywords = {key: x for key, x in keywords.items() if not isinstance(x, bool | str)}
        arguments = inputs, traced_keywords
        has_mesh = not jax.sharding.get_abstract_mesh().empty
        # Fused kernels have no rules for derivatives or `vmap`, and run on one device.
        if is_transformed() or has_mesh or _is_on_several_devices(arguments):
            return self._unfused(flags, params, arguments)
        # The fused program embeds some parameters, so it is rebuilt when any of them is replaced.
        if self._bound is None or not self._bound[0].matches(params):
            self._bound = _Snapshot(params), self._bind(params)
        _, run_with_params = self._bound
        return run_with_params(flags, arguments)

    def _call(self, flags: Flags, params: Any, arguments: Any) -> Any:
        inputs, keywords = arguments
        return self._function(params, *inputs, **keywords, **dict(flags))

    def _bind(self, params: Any) -> Callable[[Flags, Any], Any]:
        """Returns a function of flags and arguments with these parameters bound.

        On one device it runs the fused kernels, with small arrays embedded as constants.
        """
        if _is_on_several_devices(params):
            return lambda flags, arguments: self._unfused(flags, params, arguments)
        weights = Weights(params, embeds_small=True)

        @jax.jit(static_argnums=0)
        def run(flags: Flags, leaves: list[Any], arguments: Any) -> Any:
            fused = fuse(lambda params, arguments: self._call(flags, params, arguments))
            return fused(weights.unflatten(leaves), arguments)

        return lambda flags, arguments: run(flags, weights.leaves, arguments)


class _Snapshot:
    """The objects that a tree of parameters holds, to notice when one is replaced."""

    def __init__(self, params: Any):
        # A `Stored` weight is immutable, so it counts as one leaf; flattening all of them would add
        # a twentieth to MiniLM's time for a short text. Subclasses are flattened, since one holds a
        # mutable dictionary of clipping thresholds.
        self._parts, self._tree = jax.tree.flatten(params, is_leaf=lambda x: type(x) is Stored)

    def matches(self, params: Any) -> bool:
        """Tells whether a tree holds the very same objects, in the same places."""
        try:
            parts = self._tree.flatten_up_to(params)
        except ValueError:  # It has another structure.
            return False
        return all(map(operator.is_, parts, self._parts))


def _is_on_several_devices(tree: Any) -> bool:
    arrays = (x for x in jax.tree.leaves(tree) if isinstance(x, jax.Array))
    return any(x.sharding.num_devices > 1 for x in arrays)
