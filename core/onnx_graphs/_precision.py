"""Numbers of 64 bits, which JAX holds in 32 unless it is told otherwise.

Nearly every export has int64, for tokens and positions that fit into 32 bits. So integers are
narrowed, and what does not fit is an error if it changes an output. What NumPy computes while JAX
traces keeps all bits.
"""

from collections.abc import Callable, Sequence
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np

from ..guards import user_warnings
from . import _guards
from .graph import DTYPES, Node

REMEDY = "set the environment variable JAX_ENABLE_X64=1"
_TOO_LARGE = f"its integers need more than the 32 bits that JAX gives them; {REMEDY}"
# Exports give these the largest int64 for "no limit", for which the largest int32 does as well.
_TAKING_LIMITS = frozenset(
    {"Clip", "Equal", "Greater", "GreaterOrEqual", "Less", "LessOrEqual", "Max", "Min", "Where"}
)
# For small numbers these give the same with the largest int32 as with a larger second operand.
_BOUNDING = frozenset({"BitwiseAnd", "Div", "Mod"})
# The operators whose results can be larger than their inputs.
_GROWING = frozenset(
    {"Add", "Cast", "CumSum", "Einsum", "Gemm", "MatMul", "Mul", "Pow", "Sub", "Sum"}
    | {"ReduceL1", "ReduceL2", "ReduceProd", "ReduceSum", "ReduceSumSquare"}
)
# With such a factor, the tokens of a usual vocabulary of 2^15 or more leave 32 bits.
_HASHING_FACTOR = 2**16
# Outputs agree within this share of their largest magnitude: a thousand roundings of float32.
_TOLERANCE = 1e-4


def is_narrowed(dtype: Any) -> bool:
    """Tells whether JAX holds a type in fewer bits."""
    return jax.dtypes.canonicalize_dtype(dtype) != dtype


def fits(x: Any) -> bool:
    """Tells whether an array has no integer that JAX would change."""
    if not (isinstance(x, np.ndarray) and x.size and x.dtype.kind in "iu" and is_narrowed(x.dtype)):
        return True
    limits = np.iinfo(jax.dtypes.canonicalize_dtype(x.dtype))
    return bool(limits.min <= x.min() and x.max() <= limits.max)


def narrow(x: Any) -> Any:
    """Gives an array of NumPy the dtype that JAX would; integers saturate, and do not wrap."""
    if not isinstance(x, np.ndarray):
        return x
    dtype = jax.dtypes.canonicalize_dtype(x.dtype)
    if dtype != x.dtype and jnp.issubdtype(dtype, jnp.integer):
        x = np.clip(x, jnp.iinfo(dtype).min, jnp.iinfo(dtype).max)
    return np.asarray(x, dtype)


def agree(narrow_outputs: Any, wide_outputs: Any) -> bool:
    """Tells whether a graph gave the same in 32 bits as in 64, but for the rounding of floats."""

    def are_close(x: np.ndarray, exact: np.ndarray) -> bool:
        if not jnp.issubdtype(exact.dtype, jnp.floating):
            return np.array_equal(x, exact)
        x, exact = x.astype(np.float64), exact.astype(np.float64)
        largest = np.max(abs(exact), where=np.isfinite(exact), initial=0)
        return np.allclose(x, exact, rtol=0, atol=_TOLERANCE * largest, equal_nan=True)

    return jax.tree.all(jax.tree.map(are_close, *jax.device_get((narrow_outputs, wide_outputs))))


def warn_of_float64() -> None:
    """Says that digits are lost."""
    user_warnings.warn(
        f"The network computes in float64, and JAX in float32; for all digits, {REMEDY}."
    )


def check_operands(node: Node, operands: Sequence[Any]) -> None:
    """Checks that constants fit, and warns of float64, in a node that JAX computes."""
    if node.operator not in _TAKING_LIMITS and not all(map(fits, operands)):
        if node.operator not in _BOUNDING:
            raise ValueError(_TOO_LARGE)
        if _guards.is_recording():
            _guards.require(jnp.asarray(False), _TOO_LARGE, is_of_precision=True)
        else:
            user_warnings.warn(f"{node.operator} may be wrong: {_TOO_LARGE}.")
    if node.operator == "Mul" and not _guards.is_recording() and any(map(_may_hash, operands)):
        user_warnings.warn(
            f"Mul, which makes {node.outputs[0]!r}, may overflow unnoticed in a compiled program; "
            f"call `apply.check_inputs` first, or {REMEDY}."
        )
    if np.dtype(np.float64) in _stated_types(node, operands) and is_narrowed(np.float64):
        warn_of_float64()


def check_overflow(
    node: Node, operands: Sequence[Any], result: Any, in_floats: Callable[[], Any]
) -> None:
    """Records whether the first result of a node has overflowed.

    Args:
        node: which JAX has computed.
        operands: its inputs, before they were narrowed.
        result: in 32 bits, if it is of integers.
        in_floats: computes the same in float32, which loses digits but not the magnitude.
    """
    if node.operator not in _GROWING or result.dtype not in (np.int32, np.uint32):
        return
    if not is_narrowed(np.int64) or result.dtype in _stated_types(node, operands):
        return  # These integers have the width that the file states, and may wrap.
    estimate, limits = in_floats(), np.iinfo(result.dtype)
    is_beyond = (estimate < float(limits.min)) | (estimate > float(limits.max))
    # Just beyond a limit, float32 rounds to it; but a wrapped result is then off by 2^32.
    is_beyond |= abs(estimate - result.astype(np.float32)) > 2.0**31
    if node.operator == "Cast":  # No width holds log(0), which graphs cast and then discard.
        is_beyond &= jnp.isfinite(estimate)
    _guards.require(~is_beyond, _TOO_LARGE, is_of_precision=True)


def _may_hash(factor: Any) -> bool:
    """Tells whether a factor is a large constant of a type that JAX narrows."""
    is_integer = isinstance(factor, np.ndarray) and factor.dtype.kind in "iu"
    return is_integer and is_narrowed(factor.dtype) and bool(np.any(factor >= _HASHING_FACTOR))


def _stated_types(node: Node, operands: Sequence[Any]) -> set[np.dtype]:
    """Returns the types that the file states for a node: of its cast, else of its constants."""
    if node.operator == "Cast":
        return {DTYPES[node.attributes["to"]]}
    return {x.dtype for x in operands if isinstance(x, np.ndarray)}
