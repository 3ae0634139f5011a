"""Distinguishes sums from means, by inferring how each array scales with the batch size.

With N nodes, a sum over the global batch is N times the mean of the per-node sums, and
``len(batch)`` is N times the local batch size. Both scale as N^1. Multiplication adds the exponents
and division subtracts them, so a mean over the batch scales as N^0.

The exponents only determine how `results` combines the nodes' metrics in local-batch mode. They
never affect a gradient.
"""

import enum
import functools
import math
from collections.abc import Sequence
from typing import Any, NamedTuple

import numpy as np
from jax.extend.core import JaxprEqn, Literal

from ...jax_tools import jaxprs
from ...jax_tools.jaxprs import CONVOLUTIONS
from ..partitioning import control_flow, operations
from ..partitioning.dimensions import EXTREMES
from ..partitioning.distributions import shape_of, size_of, type_of
from ..partitioning.update_call import find_calls, update_p
from .alignment import Counterparts, list_bodies


class Source(enum.IntEnum):
    """What an array is computed from. That of a result is the last among its operands'."""

    LITERALS = 0
    ARGUMENTS = 1  # such as the weights and running totals, but no examples
    SUMMARY = 2  # sums and extremes over the examples, and their number
    OWN = 3  # a gradient, or some of a node's examples: the whole batch has no part in it
    ROWS = 4  # its shape follows the batch


class Growth(NamedTuple):
    """How an array of the whole batch relates to those of the nodes."""

    source: Source
    power: float | None = 0  # it is N^power times their mean; None if there is no such law
    extreme: str | None = None  # or else their "max" or "min"
    start: int | None = None  # the operand to which a sum was added, and which does not grow


_SUMS = {"reduce_sum", "psum", "dot_general", "scatter-add", *CONVOLUTIONS}
_EXPONENTS = {"sqrt": 0.5, "rsqrt": -0.5, "square": 2, "cbrt": 1 / 3}
_EXTREMES = EXTREMES | {"scatter-max": "max", "scatter-min": "min"}
_SCALING_ALIKE = {"abs", "max", "min", "clamp", "pvary", "psum_invariant", "device_put", *EXTREMES}
_MOVING = {"convert_element_type", "broadcast_in_dim", "reshape", "squeeze", "pvary", "copy"}
# The operands whose values enter the result, where others only choose among them.
_VALUES = {
    **dict.fromkeys(("gather", "dynamic_slice"), slice(1)),
    **dict.fromkeys(("scatter", "scatter-add"), slice(0, 3, 2)),
    "dynamic_update_slice": slice(2),
    "select_n": slice(1, None),
}


class Analysis:
    """Follows the growth through a jaxpr that was traced for a node's part of the batch."""

    def __init__(self, counterparts: Counterparts, num_nodes: int):
        self._counterparts, self._num_nodes = counterparts, num_nodes

    def follow(
        self, jaxpr: Any, inputs: Sequence[Growth], around: control_flow.Context
    ) -> dict[Any, Growth]:
        """Returns the growth of each variable of a jaxpr."""
        found = dict(zip(jaxpr.invars, inputs, strict=True))
        found |= dict.fromkeys(jaxpr.constvars, Growth(Source.LITERALS))
        for position, equation in enumerate(jaxpr.eqns):
            context = around.enter(position, equation)
            whole = self._counterparts.get(context.site) or equation
            operands = self._read(equation.invars, whole.invars, found)
            results = self._of_bodies(equation, whole, operands, context)
            if results is None:
                results = self._of_plain(equation, whole, operands, context)
            found.update(zip(equation.outvars, results, strict=True))
        return found

    def _of_literal(self, part: Literal, whole: Any) -> Growth:
        if not differs(part, whole):
            return Growth(Source.LITERALS)
        with np.errstate(all="ignore"):
            ratio = np.mean(np.abs(whole.val), dtype=float) / np.mean(np.abs(part.val), dtype=float)
        power = self._power_of(ratio) if 0 < ratio < math.inf else None
        return Growth(Source.SUMMARY, power)

    def _power_of(self, ratio: float) -> float | None:
        """Returns the power of N that a ratio is, if it is a whole or a half one."""
        power = round(2 * math.log(ratio, self._num_nodes)) / 2
        # The tolerance is the precision of a literal in bfloat16.
        return power if math.isclose(self._num_nodes**power, ratio, rel_tol=2**-7) else None

    def _results(
        self, body: Any, whole: Any, inputs: Sequence[Growth], context: control_flow.Context
    ) -> list[Growth]:
        own, others = body.outvars, whole.outvars
        return self._read(own, others, self.follow(body, inputs, context))

    def _read(
        self, own: Sequence[Any], others: Sequence[Any], found: dict[Any, Growth]
    ) -> list[Growth]:
        """Returns the growths of variables and literals, whose partners are `others`."""
        return [
            self._of_literal(x, other) if isinstance(x, Literal) else _as_operand(found[x])
            for x, other in zip(own, others if len(others) == len(own) else own, strict=True)
        ]

    def _of_bodies(
        self,
        equation: JaxprEqn,
        whole: JaxprEqn,
        operands: list[Growth],
        context: control_flow.Context,
    ) -> list[Growth] | None:
        name, options = equation.primitive.name, equation.params
        bodies = list_bodies(equation)
        partners = bodies | list_bodies(whole)
        if name == "shard_map" or jaxprs.called_jaxpr(equation) is not None:
            return self._results(bodies[()], partners[()], operands, context)
        if name == "cond":
            branches = [
                self._results(
                    branch, partners[number,], operands[1:], context.enter(number, equation)
                )
                for number, branch in enumerate(options["branches"])
            ]
            return [_unite(alternatives) for alternatives in zip(*branches, strict=True)]
        if name == "while":
            _, constants, carry = jaxprs.split_while(options, operands)
            inside = context.enter(1, equation)
            results = self._results(bodies[1,], partners[1,], constants + carry, inside)
            return [_unite(pair) for pair in zip(carry, results, strict=True)]
        if scans_steps(equation):  # whose results have been joined in each step
            return list(map(of_argument, equation.outvars, whole.outvars))
        return self._of_scan(equation, whole, operands, context) if name == "scan" else None

    def _of_scan(
        self, scan: JaxprEqn, whole: JaxprEqn, operands: list[Growth], context: control_flow.Context
    ) -> list[Growth]:
        constants, carry, scanned = jaxprs.split_scan(scan.params, operands)
        longer = self._power_of(max(whole.params["length"], 1) / max(scan.params["length"], 1))
        if longer != 0:  # Each iteration has examples of its own, in arrays of fixed shapes.
            scanned = [x._replace(source=min(x.source, Source.SUMMARY)) for x in scanned]
        are_totals = control_flow.find_totals(scan)
        zero = Growth(Source.LITERALS)
        first = [zero if is_total else x for x, is_total in zip(carry, are_totals, strict=True)]
        inputs = [*constants, *first, *scanned]
        results = self._results(scan.params["jaxpr"], whole.params["jaxpr"], inputs, context)

        for index, (start, end) in enumerate(zip(carry, results, strict=False)):
            if end.source == Source.ROWS:
                continue
            if are_totals[index]:
                if longer != 0:
                    source = Source.OWN if context.computes_gradient else Source.SUMMARY
                    end = Growth(source, _add_powers([end.power, longer]))
                results[index] = _added_to(start, len(constants) + index, end)
            elif (extreme := _find_extreme(scan, index)) and (longer != 0 or end.extreme):
                results[index] = Growth(Source.SUMMARY, None, extreme)
            else:
                results[index] = _unite([start, end]) if longer == 0 else Growth(Source.OWN, None)
        if longer != 0:
            results[len(carry) :] = [_as_rows(x) for x in results[len(carry) :]]
        return results

    def _of_plain(
        self,
        equation: JaxprEqn,
        whole: JaxprEqn,
        operands: list[Growth],
        context: control_flow.Context,
    ) -> list[Growth]:
        name = equation.primitive.name
        if equation.primitive is update_p or not equation.outvars:
            return [Growth(Source.ARGUMENTS)] * len(equation.outvars)
        takes_rows = any(x.source == Source.ROWS for x in operands)
        result, other = equation.outvars[0], whole.outvars[0]
        has_no_partner = whole is equation
        if takes_rows if has_no_partner else shape_of(result) != shape_of(other):
            found = self._of_rows(equation, whole, operands)
        elif not takes_rows:
            found = _of_operation(equation, operands)
        elif name in _EXTREMES and all(x.power == 0 for x in operands):
            found = Growth(Source.SUMMARY, None, _EXTREMES[name])
        elif name in _SUMS:
            found = self._of_sum(equation, whole, operands, context)
        else:
            found = Growth(Source.OWN)
        return [found] * len(equation.outvars)

    def _of_rows(self, equation: JaxprEqn, whole: JaxprEqn, operands: list[Growth]) -> Growth:
        """Rows are what each node has, unless they are weighted, as by `1 / len(batch)`."""
        # A sum that is dealt back to the rows, as by the slots of experts, has not made them grow.
        operands = [
            x if x.source == Source.ROWS or size_of(variable) == 1 else _without_gain(x)
            for x, variable in zip(operands, equation.invars, strict=True)
        ]
        name, num_terms = equation.primitive.name, self._count_terms(equation, whole) or 0
        # A sum over pairs of examples lacks those of two nodes, and may be of the diagonal alone.
        has_pairs = any(x.source == Source.ROWS and x.power is None for x in operands)
        is_linear = name in operations.SUMS or name in ("mul", "div")
        if (name == "reduce_sum" and num_terms) or (has_pairs and is_linear):
            return Growth(Source.ROWS, None)
        power = _of_operation(equation, operands).power or 0
        if power < 0:  # a weighted mean of other rows, as in attention across the examples
            power = min(power + num_terms, 0)
        return Growth(Source.ROWS, power)

    def _of_sum(
        self,
        equation: JaxprEqn,
        whole: JaxprEqn,
        operands: list[Growth],
        context: control_flow.Context,
    ) -> Growth:
        source = Source.OWN if context.computes_gradient else Source.SUMMARY
        is_scatter = equation.primitive.name == "scatter-add"
        term = operands[2] if is_scatter else _of_operation(equation, operands)
        num_terms = self._count_terms(equation, whole)
        is_over_pairs = num_terms is None or num_terms > 1
        total = Growth(source, None if is_over_pairs else _add_powers([term.power, num_terms]))
        return _added_to(operands[0], 0, total) if is_scatter else total

    def _count_terms(self, equation: JaxprEqn, whole: JaxprEqn) -> float | None:
        """Returns the power of N by which the number of terms in each element of a sum grows."""
        if equation.primitive.name not in _SUMS:
            return 0
        return self._power_of(_num_terms(whole) / _num_terms(equation))


def keep_shifts_on_node(jaxpr: Any, growths: dict[Any, Growth]) -> dict[Any, Growth]:
    """Marks extremes that return to the rows as a node's own, with what is computed from them.

    `logsumexp` subtracts a maximum from the rows, and adds it to their sum's logarithm. That must
    be one and the same number.
    """
    # Unused equations do not count: `jax.grad` leaves such a return after every maximum.
    used, for_rows = {x for x in jaxpr.outvars if not isinstance(x, Literal)}, set()
    for equation in reversed(jaxpr.eqns):
        results = used.intersection(equation.outvars)
        operands = [x for x in equation.invars if results and not isinstance(x, Literal)]
        used.update(operands)
        if any(x in for_rows or growths[x].source == Source.ROWS for x in results):
            for_rows.update(operands)
    own = {x for x in for_rows if growths[x].extreme is not None}
    for equation in jaxpr.eqns:
        if any(x in own for x in equation.invars if not isinstance(x, Literal)):
            own.update(x for x in equation.outvars if growths[x].source != Source.ROWS)
    return growths | dict.fromkeys(own, Growth(Source.OWN, None))


def of_argument(part: Any, whole: Any) -> Growth:
    """Returns the growth of an array that a step is given."""
    return Growth(Source.ARGUMENTS if shape_of(part) == shape_of(whole) else Source.ROWS)


def scans_steps(equation: JaxprEqn) -> bool:
    """Tells whether an equation is a scan whose iterations update the weights."""
    if equation.primitive.name != "scan":
        return False
    return bool(find_calls(equation.params["jaxpr"]))


def differs(part: Any, whole: Any) -> bool:
    """Tells whether two operands are literals of different values, as `len(batch)` gives."""
    if not isinstance(part, Literal) or not isinstance(whole, Literal):
        return False
    return np.asarray(part.val).tobytes() != np.asarray(whole.val).tobytes()


def _find_extreme(scan: JaxprEqn, index: int) -> str | None:
    """Returns "max" or "min" if that is how each iteration updates an array of the carry."""
    body = scan.params["jaxpr"]
    _, carry, _ = jaxprs.split_scan(scan.params, list(body.invars))
    latest = carry[index]
    for equation in body.eqns:
        takes_carry = any(x is latest for x in equation.invars)
        if takes_carry and equation.primitive.name == "convert_element_type":
            latest = equation.outvars[0]  # of a carry that has begun as a Python number
        if takes_carry and equation.outvars[:1] == [body.outvars[index]]:
            return equation.primitive.name if equation.primitive.name in ("max", "min") else None
    return None


def _num_terms(equation: JaxprEqn) -> float:
    """Returns how many terms a sum adds for each element of its result, up to a fixed factor."""
    name = equation.primitive.name
    if name == "dot_general":
        (contracted, _), _ = equation.params["dimension_numbers"]
        return max(math.prod(shape_of(equation.invars[0])[i] for i in contracted), 1)
    terms = equation.invars[2 if name == "scatter-add" else 0]
    return max(size_of(terms), 1) / max(size_of(equation.outvars[0]), 1)


def _of_operation(equation: JaxprEqn, operands: list[Growth]) -> Growth:
    """Returns the growth of a result whose operands are scaled, and are not summed over rows."""
    name, powers = equation.primitive.name, [x.power for x in operands]
    source = max((x.source for x in operands), default=Source.LITERALS)
    if name in operations.PRODUCTS:
        return Growth(source, _add_powers(powers))
    if name == "div":
        return Growth(source, _add_powers([powers[0], _scale(powers[1], -1)]))
    if name in _EXPONENTS or name == "integer_pow":
        return Growth(source, _scale(powers[0], _EXPONENTS.get(name) or equation.params["y"]))
    if name in operations.SUMS or name in _SCALING_ALIKE:
        united = _unite(operands[_VALUES.get(name, slice(None))])
        return Growth(source, united.power, _keep_extreme(name, operands))
    is_decision = getattr(type_of(equation.outvars[0]), "dtype", None) == np.bool_
    return Growth(source, 0 if is_decision or all(x == 0 for x in powers) else None)


def _keep_extreme(name: str, operands: list[Growth]) -> str | None:
    """Returns "max" if the result of an operation is the whole's for the largest operands."""
    extremes = {x.extreme for x in operands if x.source > Source.ARGUMENTS}
    extreme = extremes.pop() if len(extremes) == 1 else None
    return extreme if name in _MOVING or _EXTREMES.get(name, name) == extreme else None


def _unite(alternatives: Sequence[Growth]) -> Growth:
    """Returns the growth of terms or alternatives. A literal, such as a small epsilon, fits any."""
    source = max((x.source for x in alternatives), default=Source.LITERALS)
    laws = {(x.power, x.extreme) for x in alternatives if x.source != Source.LITERALS}
    return Growth(source, *laws.pop()) if len(laws) == 1 else Growth(source, None if laws else 0)


def _added_to(start: Growth, position: int, total: Growth) -> Growth:
    """Returns the growth of a sum that was added to an operand, such as a running total."""
    if start.source == Source.ARGUMENTS and total.source == Source.SUMMARY and total.power:
        return total._replace(start=position)
    return total if start.source == Source.LITERALS else _unite([start, total])


def _as_operand(growth: Growth) -> Growth:
    """A sum that was added to an operand has a law only where that operand is known."""
    return growth if growth.start is None else Growth(growth.source, None)


def _as_rows(growth: Growth) -> Growth:
    return Growth(Source.ROWS, growth.power or 0)


def _without_gain(growth: Growth) -> Growth:
    return growth._replace(power=min(growth.power or 0, 0))


def _add_powers(powers: Sequence[float | None]) -> float | None:
    return functools.reduce(lambda x, y: None if x is None or y is None else x + y, powers)


def _scale(power: float | None, factor: float) -> float | None:
    return None if power is None else power * factor
