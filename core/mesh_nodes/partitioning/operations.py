"""What each kind of operation gives for each pair of distributions, and why.

R, V, P and S are replicated, varying, partial and sharded, as `distributions` defines them. "total"
turns a partial operand into a replicated one, and "gather" a sharded one. Each takes a message, and
"both" stands for one of each.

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

Each cell follows from the meanings, with all weights equal:

- R and V. Each node has the operands of the unchanged program, so it gets that program's result.
- A sum is linear in all its operands together, as a concatenation, a selection and a choice between
  branches are. It commutes with the mean over the nodes, and R and V are the mean of their copies.
  So the mean of the results is right. No single node's is, so the result is P, also beside V.
- A product is linear in one operand while the others are the same on all nodes. Of two partial
  factors at least one needs its total. A quotient is linear in its numerator alone.
- Any other operation needs totals, and so does a primitive that this module does not know.
- An operation along the examples computes each of them from that example alone. Each node cuts the
  part for its examples out of the other operands, which a part of a sum would not give.
- An operation over the examples adds such terms up. A node multiplies its own sum by the number of
  nodes, so the mean is the total. Counts and extremes are combined at once, and are R.

`dimensions` tells whether an operation runs along or over the examples. If it does neither, or
the module does not know, the examples are gathered, and one of the first three columns applies.
A total or a gather is right at any time, so a choice to take one only costs bytes.
"""

from collections.abc import Sequence

import jax.numpy as jnp
from jax.extend.core import JaxprEqn

from ...depthwise import CONVOLUTIONS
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
