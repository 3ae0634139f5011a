"""The operator Resize: one axis after the other, each by a matrix or by a choice of elements."""

import functools
import math
from collections.abc import Callable
from typing import Any, Literal

import jax.numpy as jnp
import numpy as np

from .signature import Array, Operator, Static, as_ints

_ROUNDINGS = {
    "round_prefer_floor": lambda x: np.ceil(x - 0.5),
    "round_prefer_ceil": lambda x: np.floor(x + 0.5),
    "floor": np.floor,
    "ceil": np.ceil,
}
_REACH = 2  # of the wider kernel, the cubic one, in elements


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
    for i, axis in enumerate(axes or range(x.ndim)):
        old = x.shape[axis]
        has_sizes = sizes is not None and sizes.size > 0
        scale = as_ints(sizes)[i] / old if has_sizes else float(scales[i])
        new = as_ints(sizes)[i] if has_sizes else math.floor(old * scale)
        if scale == 1:
            continue
        sources = _find_sources(old, new, scale, coordinate_transformation_mode)
        if mode == "nearest":
            nearest = np.clip(_ROUNDINGS[nearest_mode](sources), 0, old - 1)
            x = xp.take(x, nearest.astype(np.int32), axis)
            continue
        stretch = 1 / min(scale, 1) if antialias else 1
        matrix = _weigh(sources, old, kernel, stretch, exclude_outside).astype(x.dtype)
        x = jnp.moveaxis(jnp.tensordot(x, matrix, (axis, 1), precision="highest"), -1, axis)
    return x


def _find_sources(old: int, new: int, scale: float, mode: str) -> np.ndarray:
    """[new] the place of each new element among the old ones."""
    places = np.arange(new)
    if mode == "asymmetric":
        return places / scale
    if new == 1 and mode != "half_pixel":
        return np.zeros(1)
    if mode == "align_corners":
        return places * (old - 1) / (new - 1)
    return (places + 0.5) / scale - 0.5


def _weigh(
    sources: np.ndarray, old: int, kernel: Callable[..., Any], stretch: float, exclude_outside: int
) -> np.ndarray:
    """[new, old] the weights of the old elements; beyond the ends, the end elements repeat."""
    margin = math.ceil(_REACH * stretch) + 1
    taps = np.arange(old) if exclude_outside else np.arange(-margin, old + margin)
    weights = kernel(np.abs(sources[:, None] - taps) / stretch)
    return weights / weights.sum(1, keepdims=True) @ np.eye(old)[np.clip(taps, 0, old - 1)]


def _linear(distance: np.ndarray) -> np.ndarray:
    return np.maximum(1 - distance, 0)


def _cubic(distance: np.ndarray, a: float) -> np.ndarray:
    """The kernel of R. Keys, "Cubic Convolution Interpolation", 1981."""
    near = ((a + 2) * distance - (a + 3)) * distance**2 + 1
    far = a * (((distance - 5) * distance + 8) * distance - 4)
    return np.where(distance <= 1, near, np.where(distance < 2, far, 0))


OPERATORS: dict[str, Operator] = {"Resize": _resize}
