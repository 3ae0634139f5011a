"""ONNX operators that combine the elements along some axes.

An operator accepts the array module `xp` (NumPy for values known while tracing, else
``jax.numpy``), the node's inputs, and its ONNX attributes by keyword. A `Static` input is always a
NumPy array, and `opset` is the version of ONNX's operator set that the graph uses.
"""

import math
from collections.abc import Callable
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np

from .signature import Array, Operator, Static, as_ints

_OPSET_OF_ONE_AXIS = 13  # Before it, a softmax runs over all axes from the given one on.


def widen(x: Array) -> Array:
    """Casts floats of 16 bits to float32, in which sums do not overflow."""
    return x.astype(np.float32) if jnp.issubdtype(x.dtype, jnp.floating) and x.itemsize < 4 else x


def _reduction(reduce: Callable[..., Array]) -> Operator:
    """Returns the operator of ``reduce(xp, x, axis=..., keepdims=...)``."""

    def operator(
        xp: Any, x: Array, axes: Static = (), *, keepdims: int = 1, noop_with_empty_axes: int = 0
    ) -> Array:
        chosen = () if axes is None else as_ints(axes)
        if not chosen and not noop_with_empty_axes:
            chosen = None  # In ONNX, no axes mean all axes by default.
        return reduce(xp, widen(x), axis=chosen, keepdims=bool(keepdims)).astype(x.dtype)

    return operator


def _limits(x: Array) -> tuple[Any, Any]:
    """Returns the least and greatest value of a type, which are the extremes of an empty array."""
    if x.dtype == bool:
        return False, True
    if jnp.issubdtype(x.dtype, jnp.integer):
        return jnp.iinfo(x.dtype).min, jnp.iinfo(x.dtype).max
    return -math.inf, math.inf


def _position_of(extreme: str) -> Operator:
    """Returns ONNX's ArgMax or ArgMin, for an `extreme` of "argmax" or "argmin"."""

    def operator(
        xp: Any, x: Array, *, axis: int = 0, keepdims: int = 1, select_last_index: int = 0
    ) -> Array:
        find = getattr(xp, extreme)
        if not select_last_index:
            return find(x, axis, keepdims=bool(keepdims))
        # NumPy returns the first of equal extremes, so search the reversed array for the last.
        distance_from_end = find(xp.flip(x, axis), axis, keepdims=bool(keepdims))
        return x.shape[axis] - 1 - distance_from_end

    return operator


def _softmax(normalize: Callable[..., Array]) -> Operator:
    """Returns ONNX's Softmax or LogSoftmax, given the function of ``jax.nn`` that computes it."""

    def operator(xp: Any, x: Array, *, opset: int, axis: int | None = None) -> Array:
        if opset >= _OPSET_OF_ONE_AXIS:
            axes = -1 if axis is None else axis
        else:
            # Older opsets normalize over all axes from `axis` on, taken together.
            first_axis = 1 if axis is None else axis
            axes = tuple(range(x.ndim))[first_axis:]
        return normalize(widen(x), axes).astype(x.dtype)

    return operator


def _cumulative_sum(
    xp: Any, x: Array, axis: Static, *, exclusive: int = 0, reverse: int = 0
) -> Array:
    """ONNX's CumSum: [1, 2, 3] gives [1, 3, 6]; [0, 1, 3] if exclusive; [6, 5, 3] in reverse."""
    x = xp.moveaxis(x, axis.item(), 0)
    x = x[::-1] if reverse else x
    wide = widen(x)
    sums = xp.cumsum(wide, 0, wide.dtype).astype(x.dtype)
    if exclusive:
        sums = xp.concatenate([xp.zeros_like(sums[:1]), sums[:-1]])
    return xp.moveaxis(sums[::-1] if reverse else sums, 0, axis.item())


def _top_k(
    xp: Any, x: Array, k: Static, *, axis: int = -1, largest: int = 1, sorted: int = 1
) -> tuple[Array, Array]:
    order = jnp.argsort(x, axis, descending=bool(largest), stable=True)
    positions = jnp.take(order, np.arange(k.item()), axis)
    return jnp.take_along_axis(x, positions, axis), positions


OPERATORS: dict[str, Operator] = {
    "ArgMax": _position_of("argmax"),
    "ArgMin": _position_of("argmin"),
    "CumSum": _cumulative_sum,
    "LogSoftmax": _softmax(jax.nn.log_softmax),
    "ReduceL1": _reduction(lambda xp, x, **how: xp.sum(abs(x), **how)),
    "ReduceL2": _reduction(lambda xp, x, **how: xp.sqrt(xp.sum(x * x, **how))),
    "ReduceLogSumExp": _reduction(lambda xp, x, **how: jax.nn.logsumexp(x, **how)),
    "ReduceMax": _reduction(lambda xp, x, **how: xp.max(x, initial=_limits(x)[0], **how)),
    "ReduceMean": _reduction(lambda xp, x, **how: xp.mean(x, **how)),
    "ReduceMin": _reduction(lambda xp, x, **how: xp.min(x, initial=_limits(x)[1], **how)),
    "ReduceProd": _reduction(lambda xp, x, **how: xp.prod(x, **how)),
    "ReduceSum": _reduction(lambda xp, x, **how: xp.sum(x, **how)),
    "ReduceSumSquare": _reduction(lambda xp, x, **how: xp.sum(x * x, **how)),
    "Softmax": _softmax(jax.nn.softmax),
    "TopK": _top_k,
}
