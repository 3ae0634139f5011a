"""The operator Resize: one axis after the other, each as a weighted sum of a few neighbors.

Sizes and places are computed in float32, step by step as ONNX Runtime does. In float64, 10 times
the scale 0.7 would give 6 elements, not 7, and the nearest element would at times be another.
"""

import functools
import math
from typing import Any, Literal

import jax.numpy as jnp
import numpy as np

from .reductions import widen
from .signature import Array, Operator, Static, as_ints

_ROUNDINGS = {
    "round_prefer_floor": lambda x: np.ceil(x - 0.5),
    "round_prefer_ceil": lambda x: np.floor(x + 0.5),
    "floor": np.floor,
    "ceil": np.ceil,
}
_REACHES = {"linear": 1, "cubic": 2}  # of the kernels, in elements


def _resize(
    xp: Any,
    x: Array,
    roi: Array = None,
    scales: Static = None,
    sizes: Static = None,
    *,
    antialias: int = 0,
    axes: tuple[int, ...] = (),
    coordinate_transformation_mode: Literal[
        "half_pixel", "pytorch_half_pixel", "align_corners", "asymmetric"
    ] = "half_pixel",
    cubic_coeff_a: float = -0.75,
    exclude_outside: int = 0,
    extrapolation_value: float = 0.0,
    keep_aspect_ratio_policy: Literal["stretch"] = "stretch",
    mode: Literal["nearest", "linear", "cubic"] = "nearest",
    nearest_mode: Literal[
        "round_prefer_floor", "round_prefer_ceil", "floor", "ceil"
    ] = "round_prefer_floor",
) -> Array:
    kernel = _linear if mode == "linear" else functools.partial(_cubic, a=cubic_coeff_a)
    if mode != "nearest" and not jnp.issubdtype(x.dtype, jnp.floating):
        raise ValueError(f"it interpolates {x.dtype}; export it with a cast to float before")
    axes = axes or tuple(range(x.ndim))
    olds = np.array([x.shape[axis] for axis in axes], np.float32)
    if sizes is not None and sizes.size:
        news, scales = as_ints(sizes), sizes.astype(np.float32) / olds
    else:
        news = as_ints(olds * scales)
    if np.array_equal(news, olds):  # ONNX Runtime then copies, whatever the scales are.
        return x
    for axis, new, scale in zip(axes, news, scales, strict=True):
        old = x.shape[axis]
        if scale == 1 or (antialias and new == old):
            continue
        sources = _find_sources(old, new, scale, coordinate_transformation_mode)
        if mode == "nearest":
            nearest = np.clip(_ROUNDINGS[nearest_mode](sources), 0, old - 1)
            x = xp.take(x, nearest.astype(np.int32), axis)
            continue
        # Against aliasing, shrinking widens the kernel by as much.
        stretch = 1 / min(float(scale), 1) if antialias else 1
        taps = _find_taps(sources, _REACHES[mode] * stretch)
        weights = kernel(np.abs(sources[:, None] - taps) / stretch)  # [new, taps]
        if exclude_outside:
            weights = np.where((taps >= 0) & (taps < old), weights, 0)
        weights /= weights.sum(1, keepdims=True)
        # Beyond the ends, the end elements repeat.
        x = _sum_taps(x, np.clip(taps, 0, old - 1), weights, axis)
    return x


def _find_sources(old: int, new: int, scale: np.float32, mode: str) -> np.ndarray:
    """Finds the place of each new element among the old ones, [new]."""
    places = np.arange(new, dtype=np.float32)
    if mode == "asymmetric":
        return places / scale
    if new == 1 and mode != "half_pixel":
        return np.zeros(1, np.float32)
    if mode == "align_corners":
        return places * (old - 1) / (new - 1)
    return (places + 0.5) / scale - 0.5  # an element lies at the middle of its cell


def _find_taps(sources: np.ndarray, reach: float) -> np.ndarray:
    """Finds the old elements [new, taps] that lie less than `reach` from each place."""
    first = np.floor(sources.astype(np.float64) - reach).astype(np.int32) + 1
    return first[:, None] + np.arange(math.ceil(2 * reach), dtype=np.int32)


def _sum_taps(x: Array, taps: np.ndarray, weights: np.ndarray, axis: int) -> Array:
    """Returns the weighted sums of elements along an axis; `taps` and `weights` are [new, taps]."""
    axis %= x.ndim
    neighbors = jnp.take(widen(x), taps.T, axis, mode="clip")  # [..., taps, new, ...]
    weights = weights.T.reshape(*taps.T.shape, *(1,) * (x.ndim - 1 - axis))
    return jnp.sum(neighbors * weights.astype(neighbors.dtype), axis).astype(x.dtype)


def _linear(distance: np.ndarray) -> np.ndarray:
    return np.maximum(1 - distance, 0)


def _cubic(distance: np.ndarray, a: float) -> np.ndarray:
    """Evaluates the kernel of R. Keys, "Cubic Convolution Interpolation", 1981."""
    near = ((a + 2) * distance - (a + 3)) * distance**2 + 1
    far = a * (((distance - 5) * distance + 8) * distance - 4)
    return np.where(distance <= 1, near, np.where(distance < 2, far, 0))


OPERATORS: dict[str, Operator] = {"Resize": _resize}
