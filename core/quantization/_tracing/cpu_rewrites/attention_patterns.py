"""Recognizes attention among the equations of a traced function.

From each product, all equations that depend on it are followed in order. Each must lead from one
`_Stage` of attention to the next, until the weights have been multiplied by values:

    scores -> scaled, biased and masked in any order -> minus their maximum -> exponentials
           -> divided by their total, before or after the product with the values

Transposes, reshapes and casts may come anywhere. Any other use of a stage, such as dropout or
weights that are returned, ends the search, and the equations stay as they are.
"""

import collections
import dataclasses
import enum
import itertools
import math
from collections.abc import Sequence
from typing import Any, NamedTuple

import jax.numpy as jnp
from jax.extend.core import JaxprEqn

from ....jax_tools.guarded_softmax import is_guarded_softmax
from . import labels
from .inlining import FlatProgram, variables_among
from .labels import Labels, Layout, Producers, finest, shape_of

MIN_HEAD_SIZE = 32  # `kMinHeadSize` of the kernel
_MAX_HEAD_LABELS = 6  # of the kernel's 8 axes that count heads, some are left to `vmap`
_HIDING_SCORE = -1e9  # the least negative of the usual fills that no real score comes near


@dataclasses.dataclass(frozen=True)
class Operand:
    """An array that enters attention; two are equal if they surely hold the same numbers."""

    variable: Any = dataclasses.field(compare=False)
    layout: Layout = dataclasses.field(compare=False)
    source: Any = None  # the number that fills it, or the array that it repeats with its labels


class Adjustment(NamedTuple):
    """One equation between the product of queries and keys and the softmax."""

    kind: str  # "mul", "div", "add", "sub"; or "show" and "hide", where `operand` is true
    operand: Operand
    fill: Operand | None = None  # the scores of hidden keys


@dataclasses.dataclass(frozen=True)
class Attention:
    """Equations that compute attention; only the result of the last is used by others."""

    equations: list[JaxprEqn]
    query: Operand
    key: Operand
    value: Operand
    adjustments: tuple[Adjustment, ...]
    key_labels: Labels  # along the sequence of keys and values
    size_labels: Labels  # along one query or key
    value_labels: Labels  # along one value
    layout: Layout  # of the result
    is_shifted: bool  # the softmax subtracts the maximum
    zeroes_hidden: bool  # the weights of keys that the last adjustment hides are set to 0
    zeroes_nan: bool  # weights that are NaN are set to 0
    producers: Producers


class _Stage(enum.Enum):
    SCORES = enum.auto()
    MAXIMUM = enum.auto()
    SHIFTED = enum.auto()  # scores minus their maximum
    EXPONENTIALS = enum.auto()
    TOTAL = enum.auto()
    WEIGHTS = enum.auto()
    MIXED = enum.auto()  # exponentials times values, yet to be divided
    RESULT = enum.auto()


class _State(NamedTuple):
    """What a variable that depends on the first product holds."""

    stage: _Stage
    layout: Layout
    adjustments: tuple[Adjustment, ...] = ()
    key_labels: Labels = ()  # known from the first reduction or product over them
    is_shifted: bool = False
    zeroes_hidden: bool = False
    zeroes_nan: bool = False
    value: Operand | None = None
    value_labels: Labels = ()


def find_attention(program: FlatProgram) -> list[Attention]:
    """Finds all attention that the kernel can compute, outside a program's loops and branches."""
    search = _Search(program)
    found: list[Attention] = []
    taken: set[Any] = set()  # results of equations that belong to attention
    for equation in program.eqns:
        if equation.primitive.name == "dot_general" and (attention := search.follow(equation)):
            results = {each.outvars[0] for each in attention.equations}
            if taken.isdisjoint(results):
                found.append(attention)
                taken |= results
    return found


class _Search:
    """Follows products through one program."""

    def __init__(self, program: FlatProgram):
        self._equations = program.eqns
        self._outputs = set(variables_among(program.outvars))
        self._producers = {x: equation for equation in program.eqns for x in equation.outvars}
        self._users = collections.defaultdict(list)  # positions of equations, by operand
        for position, equation in enumerate(program.eqns):
            for variable in variables_among(equation.invars):
                self._users[variable].append(position)

    def follow(self, product: JaxprEqn) -> Attention | None:
        """Returns the attention whose scores begin with a product; None if there is none."""
        if not all(map(_suits_kernel, (*product.invars, *product.outvars))):
            return None
        left = tuple(map(labels.new_labels, shape_of(product.invars[0])))
        right, layout = _label_product(product, 0, left)
        state = _State(_Stage.SCORES, layout)
        equations, states, waiting = [product], {}, set()
        while state.stage is not _Stage.RESULT:
            result = equations[-1].outvars[0]
            if result in self._outputs:
                return None
            states[result] = state
            waiting.update(self._users[result])
            position = min(waiting)  # unused equations are gone, so every result has a user
            waiting.remove(position)
            equation = self._equations[position]
            known = [states.get(x) if variables_among([x]) else None for x in equation.invars]
            if (state := self._advance(equation, known)) is None:
                return None
            equations.append(equation)
        if waiting:  # some stage has another use
            return None
        return self._describe(equations, (left, right), state)

    def _describe(
        self, equations: list[JaxprEqn], layouts: tuple[Layout, Layout], state: _State
    ) -> Attention | None:
        """Tells queries from keys; None if the softmax ran along neither, or sizes do not suit."""
        query, key = map(Operand, equations[0].invars, layouts)
        key_labels = set(finest(state.key_labels))
        # The keys are the factor along whose axes the softmax runs.
        if key_labels <= set(finest(*query.layout)):
            query, key = key, query
        if not key_labels or not key_labels.isdisjoint(finest(*query.layout)):
            return None
        summed_axes = equations[0].params["dimension_numbers"][0][0]
        size_labels = finest(*(layouts[0][axis] for axis in summed_axes))
        if min(labels.count(size_labels), labels.count(state.value_labels)) < MIN_HEAD_SIZE:
            return None
        if len(finest(*state.layout)) - len(finest(state.value_labels)) > _MAX_HEAD_LABELS:
            return None
        for kind, operand, fill in state.adjustments:
            for term in filter(None, (operand, fill)):
                along_keys = key_labels.intersection(finest(*term.layout))
                # The kernel has one scale for each query, and broadcasts along all keys or none.
                if along_keys and (along_keys != key_labels or kind in ("mul", "div")):
                    return None
        assert state.value is not None
        return Attention(
            equations,
            query,
            key,
            state.value,
            state.adjustments,
            state.key_labels,
            size_labels,
            state.value_labels,
            state.layout,
            state.is_shifted,
            state.zeroes_hidden,
            state.zeroes_nan,
            self._producers,
        )

    def _advance(self, equation: JaxprEqn, known: Sequence[_State | None]) -> _State | None:
        """Derives the state of an equation's result from its operands'; None if it has none."""
        if len(equation.outvars) != 1 or not _suits_kernel(equation.outvars[0]):
            return None
        name, states = equation.primitive.name, [state for state in known if state]
        state, place = states[0], known.index(states[0])
        if len(known) == 1:
            return _advance_unary(equation, state)
        if name == "dot_general" and len(states) == 1:
            return _mix(equation, place, state)
        if shape_of(equation.outvars[0]) != shape_of(equation.invars[place]):
            return None
        if len(states) > 1:
            return _normalize(name, *states) if len(known) == 2 else None
        others = [self._operand(x, state) for n, x in enumerate(equation.invars) if n != place]
        # select_n(condition, if false, if true): in the last place, scores show where it is true.
        if name == "select_n" and _dtype(equation.invars[0]) == jnp.bool_:
            return _mask(state, Adjustment("show" if place == 2 else "hide", *others))
        # The `initial=-inf` of a maximum, which changes nothing.
        if name == "max" and state.stage is _Stage.MAXIMUM:
            return state if others[0].source == -math.inf else None
        is_scaled = name == "mul" or (name == "div" and place == 0)
        is_biased = name == "add" or (name == "sub" and place == 0)
        # In bfloat16 an additive mask absorbs scores that it would not absorb in the kernel.
        is_biased &= _dtype(equation.outvars[0]) == jnp.float32
        if state.stage is _Stage.SCORES and (is_scaled or is_biased):
            return state._replace(adjustments=(*state.adjustments, Adjustment(name, others[0])))
        return None

    def _operand(self, variable: Any, state: _State) -> Operand:
        """Returns the other operand of an elementwise equation on a stage."""
        layout = labels.layout_of_operand(variable, state.layout)
        if (constant := labels.find_constant(variable, self._producers)) is not None:
            return Operand(variable, layout, constant)
        source, source_layout = labels.find_source(variable, layout, self._producers)
        return Operand(variable, layout, (id(source), finest(*source_layout)))


def _advance_unary(equation: JaxprEqn, state: _State) -> _State | None:
    """Returns the state after an equation with one operand."""
    name, options, shape = equation.primitive.name, equation.params, shape_of(equation.outvars[0])
    match name, state.stage:
        case "stop_gradient" | "copy", _:  # derivatives are those of the equations themselves
            return state
        case "convert_element_type", _:
            # Rounding to bfloat16 changes masked scores: the lowest float32 becomes -inf.
            is_masked = any(each.kind not in ("mul", "div") for each in state.adjustments)
            is_score = state.stage in (_Stage.SCORES, _Stage.MAXIMUM)
            is_narrowed = options["new_dtype"] != jnp.float32
            return None if is_narrowed and is_score and is_masked else state
        case "transpose", _:
            layout = tuple(state.layout[axis] for axis in options["permutation"])
            return state._replace(layout=layout)
        case "reshape" | "squeeze", _ if name == "squeeze" or options["dimensions"] is None:
            layout = labels.regroup(state.layout, shape)
            return None if layout is None else state._replace(layout=layout)
        case "broadcast_in_dim", stage:
            is_repeated = math.prod(shape) > labels.count(finest(*state.layout))
            if is_repeated and stage not in (_Stage.MAXIMUM, _Stage.TOTAL):
                return None
            axes = dict(zip(options["broadcast_dimensions"], state.layout, strict=True))
            return state._replace(layout=tuple(axes.get(axis, ()) for axis in range(len(shape))))
        case "custom_jvp_call", _Stage.SCORES if is_guarded_softmax(equation):
            reduced = _reduce(state, [len(shape) - 1], _Stage.WEIGHTS)
            if reduced is None:
                return None
            return reduced._replace(layout=state.layout, is_shifted=True, zeroes_nan=True)
        case "exp", _Stage.SCORES | _Stage.SHIFTED:
            return state._replace(stage=_Stage.EXPONENTIALS)
        case "reduce_max", _Stage.SCORES:
            return _reduce(state, options["axes"], _Stage.MAXIMUM)
        case "reduce_sum", _Stage.EXPONENTIALS:
            return _reduce(state, options["axes"], _Stage.TOTAL)
    return None


def _reduce(state: _State, axes: Sequence[int], stage: _Stage) -> _State | None:
    """Returns the state after a reduction, which must run along the keys if those are known."""
    reduced = finest(*(state.layout[axis] for axis in axes))
    if state.key_labels and set(reduced) != set(finest(state.key_labels)):
        return None
    layout = tuple(each for axis, each in enumerate(state.layout) if axis not in axes)
    return state._replace(stage=stage, layout=layout, key_labels=reduced) if reduced else None


def _mask(state: _State, mask: Adjustment) -> _State | None:
    """Follows a `where`: a mask of scores, or the same mask again to zero their weights."""
    if state.stage is _Stage.SCORES:
        return state._replace(adjustments=(*state.adjustments, mask))
    assert mask.fill is not None
    if not state.adjustments or state.adjustments[-1][:2] != mask[:2] or mask.fill.source != 0:
        return None
    first_fill = state.adjustments[-1].fill
    hidden_score = first_fill and first_fill.source
    if hidden_score == -math.inf and state.stage is _Stage.EXPONENTIALS:
        return state  # they are zero already, or their total is and the weights are NaN anyway
    # This must change nothing but the weights of queries that see no key.
    is_only_mask = all(each.kind in ("mul", "div") for each in state.adjustments[:-1])
    is_hiding = isinstance(hidden_score, float) and hidden_score <= _HIDING_SCORE and is_only_mask
    if state.stage is _Stage.WEIGHTS and (hidden_score == -math.inf or is_hiding):
        return state._replace(zeroes_hidden=True)
    return None


def _normalize(name: str, state: _State, reduced: _State) -> _State | None:
    """Returns the state after subtracting the maximum, or dividing by the total."""
    stage = {
        ("sub", _Stage.SCORES, _Stage.MAXIMUM): _Stage.SHIFTED,
        ("div", _Stage.EXPONENTIALS, _Stage.TOTAL): _Stage.WEIGHTS,
        ("div", _Stage.MIXED, _Stage.TOTAL): _Stage.RESULT,
    }.get((name, state.stage, reduced.stage))
    if stage is None or state.adjustments != reduced.adjustments:
        return None
    if state.is_shifted != reduced.is_shifted:
        return None
    if state.key_labels and set(finest(state.key_labels)) != set(finest(reduced.key_labels)):
        return None
    # Each query must meet its own maximum or total, which is broadcast along keys or values.
    broadcast = set(finest(reduced.key_labels, state.value_labels))
    for axis, of_reduced in itertools.zip_longest(state.layout, reduced.layout, fillvalue=()):
        if finest(axis) != finest(of_reduced) and (of_reduced or not broadcast >= {*finest(axis)}):
            return None
    is_shifted = state.is_shifted or stage is _Stage.SHIFTED
    return state._replace(stage=stage, key_labels=reduced.key_labels, is_shifted=is_shifted)


def _mix(product: JaxprEqn, place: int, state: _State) -> _State | None:
    """Follows the product with the values, of which the weights are the operand `place`."""
    stage = {_Stage.WEIGHTS: _Stage.RESULT, _Stage.EXPONENTIALS: _Stage.MIXED}.get(state.stage)
    value = product.invars[1 - place]
    if stage is None or not _suits_kernel(value):
        return None
    summed_axes = product.params["dimension_numbers"][0][place]
    if (mixed := _reduce(state, summed_axes, stage)) is None:
        return None
    value_layout, layout = _label_product(product, place, state.layout)
    of_weights = finest(*state.layout)
    value_labels = tuple(label for label in finest(*value_layout) if label not in of_weights)
    return mixed._replace(
        layout=layout, value=Operand(value, value_layout), value_labels=value_labels
    )


def _label_product(product: JaxprEqn, place: int, layout: Layout) -> tuple[Layout, Layout]:
    """Labels the other operand and the result of a `dot_general`, given one operand's layout."""
    summed, shared = product.params["dimension_numbers"]
    paired = [(*summed[side], *shared[side]) for side in (0, 1)]
    partners = dict(zip(paired[1 - place], paired[place], strict=True))
    other = tuple(
        layout[partners[axis]] if axis in partners else labels.new_labels(size)
        for axis, size in enumerate(shape_of(product.invars[1 - place]))
    )
    operands = (layout, other) if place == 0 else (other, layout)
    # As `dot_general` orders them: shared axes, then the free ones of the left and the right.
    result = [operands[0][axis] for axis in shared[0]]
    for operand, axes in zip(operands, paired, strict=True):
        result += [each for axis, each in enumerate(operand) if axis not in axes]
    return other, tuple(result)


def _suits_kernel(variable: Any) -> bool:
    """Tells whether an array is float32 or bfloat16, of a fixed size, and not sharded by type."""
    if _dtype(variable) not in (jnp.float32, jnp.bfloat16):
        return False
    mesh = variable.aval.sharding.mesh
    has_elements = all(isinstance(size, int) and size > 0 for size in shape_of(variable))
    return has_elements and not mesh.explicit_axes and not mesh.manual_axes


def _dtype(variable: Any) -> Any:
    return getattr(variable.aval, "dtype", None)
