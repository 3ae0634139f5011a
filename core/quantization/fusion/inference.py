"""Calls a quantized network by its fused program, unless the call is traced or sharded."""

import operator
from collections.abc import Callable, Sequence
from typing import Any

import jax

from ...programs.compiled import Weights
from .._tracing.eager import is_transformed
from .program import fuse

Flags = tuple[tuple[str, bool | str], ...]  # keyword arguments for which a program is compiled


class Inference:
    """A `deployed` function, which is compiled for each shape of its inputs as by ``jax.jit``."""

    def __init__(self, function: Callable[..., Any]):
        self._function = function
        self._unfused = jax.jit(self._call, static_argnums=0)
        # The arrays of the latest parameters, and the program that holds them.
        self._bound: tuple[list[Any], Callable[..., Any]] | None = None

    def __call__(self, params: Any, /, *inputs: Any, **keywords: Any) -> Any:
        """Returns the outputs. Keywords that are booleans or strings are not traced."""
        flags = tuple((key, x) for key, x in keywords.items() if isinstance(x, bool | str))
        arguments = inputs, {key: x for key, x in keywords.items() if key not in dict(flags)}
        has_mesh = not jax.sharding.get_abstract_mesh().empty
        if is_transformed() or has_mesh or _is_on_several_devices(arguments):
            return self._unfused(flags, params, arguments)
        leaves = jax.tree.leaves(params)
        if self._bound is None or not _are_same(leaves, self._bound[0]):
            self._bound = leaves, self._bind(params)
        return self._bound[1](flags, arguments)

    def _call(self, flags: Flags, params: Any, arguments: Any) -> Any:
        inputs, keywords = arguments
        return self._function(params, *inputs, **keywords, **dict(flags))

    def _bind(self, params: Any) -> Callable[[Flags, Any], Any]:
        """Returns the fastest function of flags and arguments for these parameters."""
        if _is_on_several_devices(params):
            return lambda flags, arguments: self._unfused(flags, params, arguments)
        weights = Weights(params, embeds_small=True)

        @jax.jit(static_argnums=0)
        def run(flags: Flags, leaves: list[Any], arguments: Any) -> Any:
            fused = fuse(lambda params, arguments: self._call(flags, params, arguments))
            return fused(weights.unflatten(leaves), arguments)

        return lambda flags, arguments: run(flags, weights.leaves, arguments)


def _are_same(first: Sequence[Any], second: Sequence[Any]) -> bool:
    return len(first) == len(second) and all(map(operator.is_, first, second))


def _is_on_several_devices(tree: Any) -> bool:
    arrays = (x for x in jax.tree.leaves(tree) if isinstance(x, jax.Array))
    return any(x.sharding.num_devices > 1 for x in arrays)
