"""Defines the output distribution of each kind of operation, for each pair of input distributions.

R, V, P and S stand for replicated, varying, partial and sharded, as defined in `distributions`.
Each cell gives the output distribution, followed by any communication that is needed first: "total"
all-reduces a partial operand, "gather" all-gathers a sharded operand, and "both" does one of each.
Either collective makes its operand replicated.

    operands   sum         product      other        along examples   over examples
    R R        R           R            R            -                -
    R V        V           V            V            -                -
    V V        V           V            V            -                -
    R P        P           P            R total      -                -
    V P        P           P            V total      -                -
    P P        P           P total      R total      -                -
    R S        R gather    R gather     R gather     S                P
    V S        V gather    V gather     V gather     S                P
    P S        P gather    P gather     R both       S total          P total
    S S        R gather    R gather     R gather     S                P

Each cell follows from the definitions, assuming that all nodes have the same parameters:

- R and V operands: each node has the same operands as the original step, and therefore computes the
  same result.
- "sum" covers operations that are jointly linear in all operands, including concatenation,
  selection and the choice between branches. They commute with the mean over the nodes, and an R or
  V array is the mean of its copies. The mean of the per-node results is therefore correct. No
  single node's result is correct, so a P operand gives a P result, even if the other operand is V.
- "product" covers operations that are linear in one operand if the other operands are identical on
  all nodes. Of two partial factors, at least one must be all-reduced. A division is linear only in
  its numerator.
- "other" covers all remaining operations, including primitives that this module does not know.
  Their partial operands must be all-reduced.
- "along examples" covers operations that process each example independently. Each node slices its
  examples out of the other operands. A partial operand must be all-reduced first, because a slice
  of a partial sum would be incomplete.
- "over examples" covers operations that sum per-example terms. Each node multiplies its local sum
  by the number of nodes, so that the mean over the nodes is the global sum. Counts, minima and
  maxima are all-reduced immediately, and are R.

`dimensions` determines whether an operation runs along or over the examples. If it does neither, or
has no rule, the examples are gathered, and one of the first three columns applies. An all-reduce or
all-gather is valid at any point, so an unnecessary one only adds communication.
"""

from collections.abc import Sequence

import jax.numpy as jnp
from jax.extend.core import JaxprEqn

from ...jax_tools.jaxprs import CONVOLUTIONS
from .distributions import is_float, size_of, type_of

SUMS = {
    *("add", "add_any", "sub", "neg", "reduce_sum", "psum", "reduce_window_sum", "cumsum", "fft"),
    *("broadcast_in_dim", "reshape", "squeeze", "transpose", "rev", "tile", "pad", "select_n"),
    *("concatenate", "stack", "split", "unstack", "slice", "dynamic_slice", "gather"),
    *("dynamic_update_slice", "scatter", "scatter-add", "complex", "conj", "real", "imag"),
    *("convert_element_type", "copy", "name", "stage", "stop_gradient", "reduce_precision"),
    *("reshard", "sharding_constraint"),
}
PRODUCTS = {"mul", "dot_general", *CONVOLUTIONS}
# Those of bfloat16, in which programs add up gradients. Rounding to fewer is a quantizer, whose
# results for the parts of a sum do not add up to its result for the total.
_FEWEST_MANTISSA_BITS = 7


def find_linear(equation: JaxprEqn, partial: Sequence[int], gradients: Sequence[int]) -> list[int]:
    """Returns the positions of the operands that may stay partial in an equation.

    Args:
        equation: one that is evaluated on whole arrays.
        partial: the positions of its partial operands.
        gradients: those of them that come from a backward pass.
    """
    name = equation.primitive.name
    if not partial or not all(map(is_float, equation.outvars)) or _quantizes(equation):
        return []
    if name in SUMS:
        return list(partial)
    if name == "div":
        return [position for position in partial if position == 0]
    if name in PRODUCTS:
        # A gradient is to stay with its node, and a single number is the cheaper one to send.
        arrays = [position for position in partial if size_of(equation.invars[position]) > 1]
        return next((list(x) for x in (partial, gradients, arrays) if len(x) == 1), [])
    return []


def _quantizes(equation: JaxprEqn) -> bool:
    if equation.primitive.name == "reduce_precision":
        return equation.params["mantissa_bits"] < _FEWEST_MANTISSA_BITS
    return any(jnp.finfo(type_of(x).dtype).nmant < _FEWEST_MANTISSA_BITS for x in equation.outvars)
