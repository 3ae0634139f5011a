"""Numbers of 64 bits, which JAX holds in 32 unless it is told otherwise.

Nearly every export has int64, for tokens and positions that fit into 32 bits. So integers are
narrowed, and what does not fit is an error. What NumPy computes while JAX traces keeps all bits.
"""

import warnings
from collections.abc import Callable, Sequence
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np

from ._guards import require
from .graph import DTYPES, Node

REMEDY = "set the environment variable JAX_ENABLE_X64=1"
_TOO_LARGE = f"its integers need more than the 32 bits that JAX gives them; {REMEDY}"
# Exports give these the largest int64 for "no limit", for which the largest int32 does as well.
_TAKING_LIMITS = frozenset(
    {"Clip", "Equal", "Greater", "GreaterOrEqual", "Less", "LessOrEqual", "Max", "Min", "Where"}
)
# The operators whose results can be larger than their inputs.
_GROWING = frozenset(
    {"Add", "Cast", "CumSum", "Einsum", "Gemm", "MatMul", "Mul", "Pow", "Sub", "Sum"}
    | {"ReduceL1", "ReduceL2", "ReduceProd", "ReduceSum", "ReduceSumSquare"}
)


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


def check_operands(node: Node, operands: Sequence[Any]) -> None:
    """Refuses integers that do not fit, and warns of float64, in a node that JAX computes."""
    if node.operator not in _TAKING_LIMITS and not all(map(fits, operands)):
        raise ValueError(_TOO_LARGE)
    if np.dtype(np.float64) in _stated_types(node, operands) and is_narrowed(np.float64):
        warnings.warn(
            f"The network computes in float64, and JAX in float32; for all digits, {REMEDY}.",
            stacklevel=2,
        )


def check_overflow(
    node: Node, operands: Sequence[Any], result: Any, in_floats: Callable[[], Any]
) -> Any:
    """Returns the first result of a node, after a check that it has not overflowed.

    Args:
        node: which JAX has computed.
        operands: its inputs, before they were narrowed.
        result: in 32 bits, if it is of integers.
        in_floats: computes the same in float32, which loses digits but not the magnitude.
    """
    if node.operator not in _GROWING or result.dtype not in (np.int32, np.uint32):
        return result
    if not is_narrowed(np.int64) or result.dtype in _stated_types(node, operands):
        return result  # These integers have the width that the file states, and may wrap.
    estimate, limits = in_floats(), np.iinfo(result.dtype)
    is_beyond = (estimate < float(limits.min)) | (estimate > float(limits.max))
    # Just beyond a limit, float32 rounds to it; but a wrapped result is then off by 2^32.
    has_wrapped = abs(estimate - result.astype(np.float32)) > 2.0**31
    return require(~(is_beyond | has_wrapped), result, _TOO_LARGE)


def _stated_types(node: Node, operands: Sequence[Any]) -> set[np.dtype]:
    """Returns the types that the file states for a node: of its cast, else of its constants."""
    if node.operator == "Cast":
        return {DTYPES[node.attributes["to"]]}
    return {x.dtype for x in operands if isinstance(x, np.ndarray)}
