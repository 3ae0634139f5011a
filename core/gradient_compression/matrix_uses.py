"""Finds the matrices in a model's weights from the products that the model takes with them.

Each weight is followed through the traced model, by casts, transposes, reshapes, slices and scans,
until it meets a product. The axes that the product contracts and those that it leaves are the sides
of a matrix. Along the others matrices are stacked: a scan or an index has taken them away, as with
layers, or the product is batched over them, as with experts.
"""

import itertools
import math
import operator
from collections.abc import Sequence
from typing import Any, NamedTuple

from jax.extend.core import JaxprEqn, Literal
from optax.contrib import MuonDimensionNumbers

from .. import jaxprs

Axes = frozenset[int]  # of a weight
_NONE: frozenset[int] = frozenset()
_RESHAPES = {"reshape", "squeeze", "broadcast_in_dim"}
# Besides elementwise operations, these leave each dimension what it was, if not as long.
_CUTS = {"slice", "dynamic_slice", "split", "pad", "all_gather"}


class _Value(NamedTuple):
    """What is known about an array of the traced model."""

    weight: int | None = None  # the position of the weight of which it is a view, if any
    dimensions: tuple[Axes, ...] = ()  # the weight's axes that lie along each of its own
    has_examples: bool = False
    layers: frozenset[int] = _NONE  # the weights of the latest products that it comes from


def find_uses(jaxpr: Any, num_weights: int) -> dict[int, MuonDimensionNumbers | None]:
    """Reads a traced model whose first arguments are weights, and whose others are examples.

    Returns:
        For the position of each weight whose use is understood, its matrices; or None if it is a
        vector, a table, a filter of single channels, or the output layer.
    """
    opened, _ = jaxprs.open_jaxpr(jaxpr)
    inputs = [_Value(has_examples=True)] * len(opened.invars)
    for position, variable in enumerate(opened.invars[:num_weights]):
        inputs[position] = _Value(
            position, tuple(frozenset([x]) for x in range(variable.aval.ndim))
        )
    reader = _Reader()
    reader.follow(jaxpr, inputs)
    uses: dict[int, MuonDimensionNumbers | None] = dict.fromkeys(reader.vectors)
    for weight, axes in reader.matrices.items():
        uses[weight] = axes if weight in reader.hidden - reader.tables else None
    return uses | dict.fromkeys(reader.tables)


class _Reader:
    """Walks through a jaxpr, and collects the uses of weights."""

    def __init__(self):
        self.matrices: dict[int, MuonDimensionNumbers] = {}  # by the first product of each
        self.hidden: set[int] = set()  # whose product goes on into another
        self.tables: set[int] = set()
        self.vectors: set[int] = set()

    def follow(self, jaxpr: Any, inputs: Sequence[_Value]) -> list[_Value]:
        """Returns what is known about the results of a jaxpr."""
        jaxpr, _ = jaxprs.open_jaxpr(jaxpr)
        values = dict(zip(jaxpr.invars, inputs, strict=True))

        def read(variable: Any) -> _Value:
            return _Value() if isinstance(variable, Literal) else values.get(variable, _Value())

        for equation in jaxpr.eqns:
            operands = list(map(read, equation.invars))
            results = self._follow_bodies(equation, operands)
            if results is None:
                results = [self._result(equation, operands, x.aval) for x in equation.outvars]
            values.update(zip(equation.outvars, results, strict=True))
        return list(map(read, jaxpr.outvars))

    def _follow_bodies(self, equation: JaxprEqn, operands: list[_Value]) -> list[_Value] | None:
        """Returns the results of a call, a branch or a loop; None for other equations."""
        name, options = equation.primitive.name, equation.params
        body = options["jaxpr"] if name == "shard_map" else jaxprs.called_jaxpr(equation)
        if body is not None:
            return self.follow(body, operands)
        if name == "cond":
            branches = [self.follow(branch, operands[1:]) for branch in options["branches"]]
            return list(map(_mix, zip(*branches, strict=True)))
        if name == "scan":
            constants, carry, scanned = jaxprs.split_scan(options, operands)
            slices = [value._replace(dimensions=value.dimensions[1:]) for value in scanned]
            body = options["jaxpr"]
        elif name == "while":
            _, constants, carry = jaxprs.split_while(options, operands)
            slices, body = [], options["body_jaxpr"]
        else:
            return None
        # The second turn shows that the last product of a layer goes on into the next layer.
        carry = self.follow(body, constants + carry + slices)[: len(carry)]
        return [_mix([result]) for result in self.follow(body, constants + carry + slices)]

    def _result(self, equation: JaxprEqn, operands: list[_Value], result: Any) -> _Value:
        name, mixed = equation.primitive.name, _mix(operands)
        views = [i for i, operand in enumerate(operands) if operand.weight is not None]
        if name in ("dot_general", "ragged_dot_general", "conv_general_dilated"):
            layers = {
                operands[i].weight for i in views if self._is_matrix(equation, i, operands[i])
            }
            if not layers:
                return mixed
            self.hidden |= mixed.layers
            return mixed._replace(layers=frozenset(x for x in layers if x is not None))
        if not views:
            return mixed
        if name == "optimization_barrier":
            return operands[[x.aval is result for x in equation.outvars].index(True)]

        # Of a weight and the scales that are computed from it, the weight has the most axes.
        index = max(views, key=lambda i: len(_NONE.union(*operands[i].dimensions)))
        view, shape = operands[index], _shape_of(equation.invars[index])
        assert view.weight is not None
        if name == "gather" and index == 0:
            dimensions = _after_gather(equation, view.dimensions, result.ndim)
            if len(view.dimensions) == 2 and mixed.has_examples:
                self.tables.add(view.weight)
                return mixed
            return mixed._replace(weight=view.weight, dimensions=dimensions)
        if name in _CUTS or name == "transpose":
            order = equation.params.get("permutation", range(len(shape)))
            if len(order) != result.ndim:
                return mixed
            dimensions = tuple(view.dimensions[i] for i in order)
        elif name in _RESHAPES and math.prod(shape) == result.size:
            dimensions = _after_reshape(view.dimensions, shape, result.shape)
        elif name == "broadcast_in_dim" or (mixed.has_examples and len(equation.invars) == 2):
            self.vectors.update(x.weight for x in operands if x.weight is not None)
            return mixed
        elif shape == result.shape and not mixed.has_examples:
            dimensions = view.dimensions
        else:
            return mixed
        # An axis that is cut to one position, as by an index, is no side of a matrix.
        dimensions = (x if n > 1 else _NONE for x, n in zip(dimensions, result.shape, strict=True))
        return view._replace(dimensions=tuple(dimensions), layers=mixed.layers)

    def _is_matrix(self, equation: JaxprEqn, index: int, view: _Value) -> bool:
        """Notes how a product uses one of its operands, and tells whether as a matrix."""
        assert view.weight is not None
        reduction, output = (
            _NONE.union(*(view.dimensions[dimension] for dimension in side))
            for side in _find_sides(equation, index)
        )
        if not reduction or not output:
            self.vectors.add(view.weight)
            return False
        if not reduction & output:  # as it would for a matrix that is stored as a vector
            axes = MuonDimensionNumbers(tuple(sorted(reduction)), tuple(sorted(output)))
            self.matrices.setdefault(view.weight, axes)
        return True


def _shape_of(variable: Any) -> tuple[int, ...]:
    return variable.aval.shape


def _mix(values: Sequence[_Value]) -> _Value:
    """Returns what is known about an array that is computed from these, and is no view."""
    layers = _NONE.union(*(value.layers for value in values))
    return _Value(has_examples=any(value.has_examples for value in values), layers=layers)


def _find_sides(product: JaxprEqn, index: int) -> tuple[Sequence[int], Sequence[int]]:
    """Returns the dimensions of an operand that a product contracts, and those that it leaves."""
    name, options = product.primitive.name, product.params
    shape = _shape_of(product.invars[index])
    if name == "conv_general_dilated":
        outputs, inputs, *window = options["dimension_numbers"].rhs_spec
        is_depthwise = shape[inputs] == 1 and options["feature_group_count"] > 1
        return ((), ()) if index == 0 or is_depthwise else ((inputs, *window), (outputs,))
    numbers, groups = options.get("dimension_numbers"), ()
    if name == "ragged_dot_general":
        if index != 1:
            return (), ()
        ragged = options["ragged_dot_dimension_numbers"]
        numbers, groups = ragged.dot_dimension_numbers, ragged.rhs_group_dimensions
    assert numbers is not None
    contracted, batched = (pair[index] for pair in numbers)
    return contracted, [x for x in range(len(shape)) if x not in (*contracted, *batched, *groups)]


def _after_reshape(
    dimensions: tuple[Axes, ...], old: tuple[int, ...], new: tuple[int, ...]
) -> tuple[Axes, ...]:
    """Gives each new dimension the axes of the old ones with which it shares digits of an index."""

    def spans(shape: tuple[int, ...]) -> list[tuple[int, int]]:
        return list(itertools.pairwise(itertools.accumulate(shape, operator.mul, initial=1)))

    def along(start: int, end: int) -> Axes:
        pairs = zip(dimensions, spans(old), strict=True)
        return _NONE.union(*(axes for axes, (a, b) in pairs if max(a, start) < min(b, end)))

    return tuple(along(*span) for span in spans(new))


def _after_gather(gather: JaxprEqn, dimensions: tuple[Axes, ...], ndim: int) -> tuple[Axes, ...]:
    """Returns the axes along the dimensions of a gather's result; its indices bring none."""
    numbers = gather.params["dimension_numbers"]
    dropped = *numbers.collapsed_slice_dims, *numbers.operand_batching_dims
    kept = (axes for dimension, axes in enumerate(dimensions) if dimension not in dropped)
    along = dict(zip(numbers.offset_dims, kept, strict=True))
    return tuple(along.get(dimension, _NONE) for dimension in range(ndim))
