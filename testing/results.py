"""Compares what two programs return, leaf by leaf.

Leaves are matched by their paths. The trees themselves may differ in static fields, as two
``TrainState``s do in their optimizers.
"""

from typing import Any

import jax
import jax.numpy as jnp
import numpy as np

from ..core.jax_tools.trees import named_leaves

Results = dict[str, np.ndarray]

_SHOWN = 8  # differences in a message


class Default(float):
    """A tolerance that the caller has not chosen."""


RTOL, ATOL = Default(1e-4), Default(2e-5)  # for sums in another order, through a few updates


def choose_tolerances(expected: Results, rtol: float, atol: float) -> tuple[float, float]:
    """Widens default tolerances to the coarsest float among the results, which affects all."""
    floats = [x.dtype for x in expected.values() if jnp.issubdtype(x.dtype, jnp.inexact)]
    epsilon = max((float(jnp.finfo(dtype).eps) for dtype in floats), default=0.0)
    # A few roundings of the result itself; and one of terms below 1 that cancel.
    rtol = max(rtol, 4 * epsilon) if isinstance(rtol, Default) else rtol
    atol = max(atol, epsilon / 2) if isinstance(atol, Default) else atol
    return rtol, atol


def collect(tree: Any) -> Results:
    """Copies the arrays, numbers and texts of a tree to the host, by their paths."""
    results = {}
    for path, leaf in named_leaves(tree):
        if isinstance(leaf, jax.Array) and jnp.issubdtype(leaf.dtype, jax.dtypes.prng_key):
            leaf = jax.random.key_data(leaf)
        if not callable(leaf):  # equinox has activation functions among its leaves
            results[path] = np.array(leaf)
    return results


def assert_close(
    actual: Results, expected: Results, complaint: str, *, rtol: float, atol: float
) -> None:
    """Fails with `complaint` and the differences, unless paths, types and values agree."""
    __tracebackhide__ = True  # pytest then points at the user's test
    lines = [
        f"{path}: only one of the two runs has this leaf"
        for path in sorted({*actual} ^ {*expected})
    ]
    for path in (path for path in expected if path in actual):
        if difference := _describe_difference(actual[path], expected[path], rtol, atol):
            lines.append(f"{path or 'the result'}: {difference}")
    fail_if_any(lines, f"{complaint} ({rtol=}, {atol=})")


def fail_if_any(differences: list[str], complaint: str) -> None:
    """Raises `AssertionError` with the first few differences, if there are any."""
    __tracebackhide__ = True
    lines = differences[:_SHOWN]
    if len(differences) > _SHOWN:
        lines.append(f"and {len(differences) - _SHOWN} more")
    if lines:
        raise AssertionError("\n  ".join([f"{complaint}:", *lines]))


def _describe_difference(actual: np.ndarray, expected: np.ndarray, rtol: float, atol: float) -> str:
    """Returns how two arrays differ, or nothing. Tolerances are for floats alone."""
    if (actual.dtype, actual.shape) != (expected.dtype, expected.shape):
        return f"{actual.dtype}{[*actual.shape]} in place of {expected.dtype}{[*expected.shape]}"
    if jnp.issubdtype(expected.dtype, jnp.inexact):
        # NaN equals nothing, so two trainings that both diverge do not pass.
        is_wrong = ~np.isclose(actual.astype(complex), expected.astype(complex), rtol, atol)
    else:
        is_wrong = actual != expected
    if not np.any(is_wrong):
        return ""
    return (
        f"{np.sum(is_wrong)} of {expected.size} values differ, such as {actual[is_wrong][0]!s} "
        f"in place of {expected[is_wrong][0]!s}"
    )
