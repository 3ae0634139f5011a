"""Compares the results of two training runs relative to how far training moved them.

An absolute tolerance cannot do that. A few steps may move the weights by less than the tolerance,
above all in half precision, and then an optimizer that does nothing would pass. So the arguments of
the first step are recorded, and each resulting array is measured from the nearest one of its type.
"""

import functools
from collections.abc import Callable
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from jax.core import Tracer

from . import results

# Of a value's movement. In a correct run of a three-layer Transformer with bfloat16 activations,
# three quarters of each matrix stay within 0.02.
_TOLERANCE = 0.05
# Of an array's moved values. A wrong optimizer affects nearly all of them, and rounding only a few.
_MAX_WRONG_SHARE = 0.25
# See `_may_be_noise`. In that Transformer, the key biases of two runs move up to 1.96 times as far
# as each other, but then much less far than the other weights.
_SMALL_SHARE = 0.1  # of all values
_SIMILAR_FACTOR = 1.5  # between an array's distances in the two runs
_SHORT_SHARE = 0.5  # of the typical movement


class Start:
    """The floating-point arrays with which a training run began."""

    def __init__(self, num_replica_axes: int = 0):
        """Arrays without further axes are metrics or hyperparameters, and are not recorded."""
        self._num_replica_axes = num_replica_axes
        self._by_shapes: dict[Any, list[np.ndarray]] = {}  # a run may have several kinds of step

    def record(self, step: Callable[..., Any]) -> Callable[..., Any]:
        """Wraps a training step, to keep the arguments of its first call."""

        @functools.wraps(step)
        def run(*arguments: Any, **keywords: Any) -> Any:
            arrays = list(filter(self._may_be_weights, jax.tree.leaves((arguments, keywords))))
            jax.debug.callback(self._keep, *map(_replicate, arrays))
            return step(*arguments, **keywords)

        return run

    def find_nearest(self, result: np.ndarray) -> np.ndarray | None:
        """Returns the array from which a result most likely started; None if none has its type."""
        recorded = (array for arrays in self._by_shapes.values() for array in arrays)
        alike = (x for x in recorded if (x.shape, x.dtype) == (result.shape, result.dtype))
        return min(alike, key=lambda x: np.linalg.norm(_distances(result, x)), default=None)

    def _may_be_weights(self, leaf: Any) -> bool:
        if not isinstance(leaf, jax.Array | np.ndarray):
            return False
        return jnp.issubdtype(leaf.dtype, jnp.inexact) and leaf.ndim > self._num_replica_axes

    def _keep(self, *arrays: Any) -> None:
        shapes = tuple(array.shape for array in arrays)
        if shapes not in self._by_shapes:
            self._by_shapes[shapes] = [np.array(array) for array in arrays]


def assert_same_movement(
    actual: results.Results,
    expected: results.Results,
    start: Start,
    complaint: str,
    *,
    rtol: float,
    atol: float,
) -> None:
    """Fails if results differ by more than a small share of their distance from the start.

    The results must have the same paths and types. Tolerances that the user chose are allowed too.
    """
    __tracebackhide__ = True
    jax.effects_barrier()  # for the callbacks that record the start
    rtol, atol = (0.0 if isinstance(x, results.Default) else x for x in (rtol, atol))
    finite = {path: x for path, x in expected.items() if _is_finite_float(x)}
    origins = {path: x for path in finite if (x := start.find_nearest(finite[path])) is not None}
    typical = _find_typical_movement(expected, origins)
    num_values = sum(origin.size for origin in origins.values())

    lines = []
    for path, origin in origins.items():
        due, taken = _distances(expected[path], origin), _distances(actual[path], origin)
        magnitude = _distances(expected[path], np.zeros_like(origin))
        last_bit = float(jnp.finfo(origin.dtype).eps) * magnitude
        # A value's rounding errors are as large as its neighbors', however little it moves.
        movement = np.maximum(due, max(_median_of_moved([due]), typical))
        allowed = _TOLERANCE * movement + last_bit + rtol * magnitude + atol
        num_wrong = np.sum(_distances(actual[path], expected[path]) > allowed)
        num_moved = np.count_nonzero(due + taken)

        is_noise = origin.size < _SMALL_SHARE * num_values and _may_be_noise(due, taken, typical)
        if num_wrong > _MAX_WRONG_SHARE * num_moved and not is_noise:
            lines.append(
                f"{path or 'the result'}: {num_wrong} of {origin.size} values differ; the array "
                f"moved by {np.linalg.norm(taken):.3g} in place of {np.linalg.norm(due):.3g}"
            )
    results.fail_if_any(lines, f"{complaint} (by over {_TOLERANCE:.0%} of the distance moved)")


def _replicate(array: Any) -> Any:
    """Gathers a sharded array for a callback; XLA prints a warning if it must do so itself."""
    mesh = jax.typeof(array).sharding.mesh
    if mesh.empty or mesh.manual_axes or not isinstance(array, Tracer):
        return array
    place = jax.reshard if mesh.explicit_axes else jax.lax.with_sharding_constraint
    return place(array, jax.NamedSharding(mesh, jax.P()))


def _may_be_noise(due: np.ndarray, taken: np.ndarray, typical: float) -> bool:
    """Tells whether the distances of a small array's values are those of a random walk.

    Adam turns a gradient of mere rounding errors, as of attention's key bias, into steps in a
    random direction. They are either short, or of full length in both runs.
    """
    shorter, longer = sorted(np.sqrt(np.mean(x**2)) for x in (due, taken))
    return bool(longer < _SHORT_SHARE * typical or longer < _SIMILAR_FACTOR * shorter)


def _find_typical_movement(expected: results.Results, origins: results.Results) -> float:
    """Returns the median movement of a weight, by which those that hardly move are judged."""
    # What starts at zero may be a moment of the optimizer, in other units than the weights.
    paths = [path for path, origin in origins.items() if np.any(origin)] or list(origins)
    return _median_of_moved([_distances(expected[path], origins[path]) for path in paths])


def _median_of_moved(distances: list[np.ndarray]) -> float:
    moved = np.concatenate([np.zeros(0), *(x[x > 0] for x in distances)])
    return float(np.median(moved)) if moved.size else 0.0


def _is_finite_float(array: np.ndarray) -> bool:
    is_float = jnp.issubdtype(array.dtype, jnp.inexact)
    return is_float and array.size > 0 and bool(np.all(np.isfinite(array)))


def _distances(first: np.ndarray, second: np.ndarray) -> np.ndarray:
    wide = complex if np.iscomplexobj(first) else float
    return np.abs(first.astype(wide) - second.astype(wide))
