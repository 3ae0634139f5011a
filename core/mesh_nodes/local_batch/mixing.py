"""Finds the outputs for which the examples of a node meet before they are summed or returned.

Local-batch mode gives the global batch's value for a sum or an extreme of per-example terms. That
fails if a term depends on other examples, as in ``x / x.sum()`` or ``jnp.cumsum(x)``, or on the
example's position in the batch. This pass follows such dependences through the step of one node.
An array has rows, that is, a part for each example, if it is larger in the global trace.
"""

import enum
import functools
import operator
from collections.abc import Iterable, Sequence
from typing import Any

import numpy as np
from jax.extend.core import JaxprEqn, Literal

from ...jax_tools import jaxprs
from ..partitioning import operations
from ..partitioning.dimensions import EXTREMES
from ..partitioning.distributions import shape_of
from ..partitioning.plans import FlatJaxpr, Site
from ..partitioning.update_call import update_p
from . import growth
from .alignment import Counterparts, list_bodies


class Uses(enum.Flag):
    """What an array depends on, apart from shared arguments and each row's own example."""

    NOTHING = 0
    SIZE = enum.auto()  # the number of a node's examples; in rows, only as a factor
    POSITION = enum.auto()  # the index of each row within its node
    EXAMPLE = enum.auto()  # some examples, in an array without rows, as in a loop over the batch
    TOTAL = enum.auto()  # a sum or an extreme over the node's examples
    MIXED = enum.auto()  # any of these, in a way that differs from the global batch


_MOVING = {
    *("convert_element_type", "broadcast_in_dim", "reshape", "squeeze", "transpose", "copy"),
    *("pvary", "sharding_constraint", "reshard", "stop_gradient", "name", "device_put"),
}
# These keep a factor such as `1 / len(batch)`, for which `growth` corrects the sum.
_SCALING = {*_MOVING, "mul", "div", "neg", "reduce_sum", "dot_general"}
# JAX applies these to the `arange` of ``logits[jnp.arange(len(logits)), labels]``.
_INDEXING = {*_MOVING, "lt", "select_n", "concatenate"}
_LINEAR = {*operations.SUMS, *_MOVING, *EXTREMES, "max", "min", "and", "or", "psum_invariant"}
_CUMULATIVE = ("cumsum", "cumprod", "cummax", "cummin", "cumlogsumexp")


def find_mixed(part: FlatJaxpr, whole: FlatJaxpr, counterparts: Counterparts) -> list[bool]:
    """Tells which results of a node's step may differ because its examples meet.

    Args:
        part: the step of one node, with its calls inlined.
        whole: the same for the global batch.
        counterparts: the equations of `whole`, by their sites in `part`.
    """
    inputs = [Uses.NOTHING] * len(part.invars)
    results = _Analysis(counterparts).follow(part, inputs, ())
    has_rows = map(_find_row_axes, part.outvars, whole.outvars)
    pairs = zip(results, has_rows, strict=True)
    return [bool(uses if is_rows else uses & Uses.MIXED) for uses, is_rows in pairs]


class _Analysis:
    """Follows `Uses` through a jaxpr and its bodies."""

    def __init__(self, counterparts: Counterparts):
        self._counterparts = counterparts

    def follow(self, jaxpr: Any, inputs: Sequence[Uses], around: Site) -> list[Uses]:
        """Returns the uses of a jaxpr's results."""
        constants = dict(zip(jaxpr.constvars, jaxpr.consts, strict=False))
        found = dict(zip(jaxpr.invars, inputs, strict=True))

        def read(own: Any, other: Any) -> Uses:
            if isinstance(own, Literal):
                return _of_constant(own.val, own, other)
            if own in constants:
                return _of_constant(constants[own], own, other)
            return found.get(own, Uses.NOTHING)

        for position, equation in enumerate(jaxpr.eqns):
            site = *around, position
            whole = self._counterparts.get(site)
            if whole is None or len(whole.invars) != len(equation.invars):
                whole = equation
            operands = [*map(read, equation.invars, whole.invars)]
            results = self._of_equation(equation, whole, operands, site)
            found.update(zip(equation.outvars, results, strict=True))
        return [read(x, x) for x in jaxpr.outvars]

    def _of_equation(
        self, equation: JaxprEqn, whole: JaxprEqn, operands: list[Uses], site: Site
    ) -> list[Uses]:
        name, options = equation.primitive.name, equation.params
        bodies = list_bodies(equation)
        # The body of a scan over several steps is examined as a step of its own.
        if equation.primitive is update_p or growth.scans_steps(equation):
            return [Uses.NOTHING] * len(equation.outvars)
        if name == "optimization_barrier":
            return operands
        if name == "cond":
            branches = [self.follow(x, operands[1:], site + key) for key, x in bodies.items()]
            return [_as_condition(operands[0]) | _union(x) for x in zip(*branches, strict=True)]
        if name == "while":
            of_condition, constants, carry = jaxprs.split_while(options, operands)
            carry, _ = self._repeat(bodies[1,], constants, carry, [], (*site, 1))
            (end,) = self.follow(bodies[0,], of_condition + carry, (*site, 0))
            return [uses | _as_condition(end) for uses in carry]
        if name == "scan":
            constants, carry, scanned = jaxprs.split_scan(options, operands)
            if options["length"] == whole.params["length"]:
                carry, stacked = self._repeat(bodies[()], constants, carry, scanned, site)
                return carry + stacked
            # Each iteration has examples of its own, and its stacked results become rows.
            constants = [*map(_in_rows, constants)]
            scanned = [uses | Uses.EXAMPLE for uses in scanned]
            carry, stacked = self._repeat(bodies[()], constants, carry, scanned, site)
            return carry + [_in_rows(uses & ~Uses.EXAMPLE) for uses in stacked]
        if bodies:
            return self.follow(bodies[()], operands, site)
        return [_of_operation(equation, whole, operands, len(site) > 1)] * len(equation.outvars)

    def _repeat(
        self, body: Any, constants: list[Uses], carry: list[Uses], scanned: list[Uses], site: Site
    ) -> tuple[list[Uses], list[Uses]]:
        """Returns the uses of a loop's final carry, and of its stacked results."""
        while True:
            results = self.follow(body, constants + carry + scanned, site)
            after = [old | _as_carry(new) for old, new in zip(carry, results, strict=False)]
            if after == carry:
                return carry, results[len(carry) :]
            carry = after


def _of_operation(
    equation: JaxprEqn, whole: JaxprEqn, operands: list[Uses], is_in_body: bool
) -> Uses:
    """Returns the uses of the results of an equation without a body."""
    name, uses = equation.primitive.name, _union(operands)
    if not equation.outvars:
        return uses
    axes_of_operands = [*map(_find_row_axes, equation.invars, whole.invars)]
    axes = _find_row_axes(equation.outvars[0], whole.outvars[0])
    if not axes and any(axes_of_operands):
        mixed = Uses.MIXED if uses & (Uses.MIXED | Uses.POSITION) else Uses.NOTHING
        return mixed | (Uses.EXAMPLE if name in ("slice", "dynamic_slice") else Uses.TOTAL)
    if not axes:
        # Outside loops and branches, `results` repeats the equation for the global totals.
        return uses | Uses.MIXED if is_in_body and _bends_totals(name, operands) else uses

    if name == "iota":
        return Uses.POSITION if equation.params["dimension"] in axes else Uses.NOTHING
    if name == "gather" or name.startswith("scatter"):
        numbers = equation.params["dimension_numbers"]
        is_gather = name == "gather"
        indexed = numbers.start_index_map if is_gather else numbers.scatter_dims_to_operand_dims
        if axes_of_operands[0].intersection(indexed):
            if operands[1] & ~Uses.SIZE != Uses.POSITION:
                return Uses.MIXED
            return _in_rows(_union([operands[0], *operands[2:]]))  # each row indexes itself
    if len(axes) > 1 or (operands and _moves_along(equation, axes_of_operands[0])):
        return Uses.MIXED
    if Uses.POSITION in uses:
        wraps_index = name == "add" and Uses.SIZE in uses
        return _in_rows(uses) if wraps_index or name in _INDEXING else Uses.MIXED
    return Uses.MIXED if Uses.SIZE in uses and name not in _SCALING else _in_rows(uses)


def _of_constant(value: Any, own: Any, other: Any) -> Uses:
    if not _find_row_axes(own, other):
        return Uses.SIZE if growth.differs(own, other) else Uses.NOTHING
    # NumPy made it of the batch size, as with `np.arange` or `np.ones`.
    is_uniform = isinstance(value, np.ndarray) and value.size > 1 and (value == value.flat[0]).all()
    return Uses.NOTHING if is_uniform else Uses.POSITION


def _find_row_axes(own: Any, other: Any) -> set[int]:
    """Returns the axes along which an array is longer for the global batch."""
    sizes = zip(shape_of(own), shape_of(other), strict=False)
    return {axis for axis, (first, second) in enumerate(sizes) if first != second}


def _moves_along(equation: JaxprEqn, axes: set[int]) -> bool:
    """Tells whether an equation moves or combines elements along some axes of its first operand."""
    name, options, shape = equation.primitive.name, equation.params, shape_of(equation.invars[0])
    if name in (*_CUMULATIVE, "split"):
        return options["axis"] in axes
    if name == "sort":
        return options["dimension"] in axes
    if name == "rev":
        return not axes.isdisjoint(options["dimensions"])
    if name == "top_k":
        return options.get("axis", len(shape) - 1) in axes
    if name == "pad":
        return any(any(options["padding_config"][axis]) for axis in axes)
    if name in ("slice", "dynamic_slice"):
        return any(shape_of(equation.outvars[0])[axis] != shape[axis] for axis in axes)
    if name == "dynamic_update_slice":
        return any(shape_of(equation.invars[1])[axis] != shape[axis] for axis in axes)
    if name.startswith("reduce_window"):
        return any(options["window_dimensions"][axis] > 1 for axis in axes)
    if name == "conv_general_dilated":
        return not axes.isdisjoint(options["dimension_numbers"].lhs_spec[2:])
    return False


def _bends_totals(name: str, operands: list[Uses]) -> bool:
    """Tells whether an operation is nonlinear in a node's totals."""
    places = [place for place, uses in enumerate(operands) if Uses.TOTAL in uses]
    is_scaling = places == [0] if name == "div" else name in operations.PRODUCTS and len(places) < 2
    return bool(places) and not is_scaling and name not in _LINEAR


def _in_rows(uses: Uses) -> Uses:
    """Returns the uses of rows that are computed from an array."""
    return Uses.MIXED if uses & (Uses.EXAMPLE | Uses.TOTAL) else uses


def _as_carry(uses: Uses) -> Uses:
    """What one iteration has of its examples, the next one has as a running total."""
    return uses & ~Uses.EXAMPLE | Uses.TOTAL if Uses.EXAMPLE in uses else uses


def _as_condition(uses: Uses) -> Uses:
    """A node takes a branch, or ends a loop, by its own totals."""
    return Uses.MIXED if uses & (Uses.TOTAL | Uses.MIXED) else uses & Uses.EXAMPLE


def _union(all_uses: Iterable[Uses]) -> Uses:
    return functools.reduce(operator.or_, all_uses, Uses.NOTHING)
