"""Finds the matrices in a model's weights from the products that the model takes with them.

Each weight is followed through the traced model, by casts, transposes, reshapes, slices and scans,
until it meets a product. The axes that the product contracts and those that it leaves are the sides
of a matrix. Along the others matrices are stacked: a scan or an index has taken them away, as with
layers, or the product is batched over them, as with experts. A weight that is quantized cannot be
followed through its rounding, so the quantizer marks the matrices that it has found.
"""

import enum
import itertools
import math
import operator
from collections.abc import Collection, Sequence
from typing import Any, NamedTuple

from jax.extend.core import JaxprEqn, Literal, Primitive
from optax.contrib import MuonDimensionNumbers

from ..jax_tools import jaxprs

Axes = frozenset[int]  # of a weight
_NONE: frozenset[int] = frozenset()
_RESHAPES = {"reshape", "squeeze", "broadcast_in_dim"}
# Besides elementwise operations, these leave each dimension what it was, if not as long.
_CUTS = {"slice", "dynamic_slice", "split", "pad", "all_gather"}
_IDENTITIES = {"optimization_barrier", "device_put"}  # each result is its operand
_PRODUCTS = {"dot_general", "ragged_dot_general", "conv_general_dilated"}
_KERNELS = {"pallas_call", "ffi_call", jaxprs.KERNEL_CHOICE}  # which may hide a product


class Role(enum.Enum):
    """What a model uses a weight as; the values are for messages."""

    HIDDEN = "a hidden matrix"
    OUTPUT = "the output layer"
    TABLE = "an embedding table"
    VECTOR = "a stack of vectors"  # or filters of single channels


class Use(NamedTuple):
    """How a model uses one weight."""

    role: Role
    axes: MuonDimensionNumbers | None  # of its matrices, if it is multiplied
    # Whether nothing else would look alike. The last product may be that of a hidden layer, unless
    # a softmax follows; and a matrix that is masked elementwise looks like a vector.
    is_certain: bool


class _Value(NamedTuple):
    """What is known about an array of the traced model."""

    weight: int | None = None  # the position of the weight of which it is a view, if any
    dimensions: tuple[Axes, ...] = ()  # the weight's axes that lie along each of its own
    has_examples: bool = False
    layers: frozenset[int] = _NONE  # the weights of the latest products that it comes from
    logits_of: frozenset[int] = _NONE  # those of them after which there was no product at all
    rounded: frozenset[int] = _NONE  # the weights of which it holds codes or scales


class Reader:
    """Walks through a jaxpr, and collects the uses of weights.

    Args:
        jaxpr: a traced model or training step.
        weights: the positions of its arguments that are weights.
        examples: the positions of those that are examples, or make them.
        update: for a training step, the primitive of its optimizer's update. The step's backward
            passes are then ignored, since they multiply by transposed matrices.
    """

    def __init__(
        self,
        jaxpr: Any,
        weights: Collection[int],
        examples: Collection[int],
        update: Primitive | None = None,
    ):
        self._update = update
        self.updates: list[tuple[JaxprEqn, list[int | None]]] = []
        """Each update, and for each of its operands the position of the weight that it is."""
        self._matrices: dict[int, MuonDimensionNumbers] = {}  # by the first product of each
        self._without_examples: dict[int, MuonDimensionNumbers] = {}  # as of LoRA, or a penalty
        self._hidden: set[int] = set()  # whose product goes on into another
        self._before_softmax: set[int] = set()
        self._before_product: set[int] = set()  # even one that has no weight, or an unknown kernel
        self._tables: set[int] = set()
        self._vectors: set[int] = set()
        self._per_channel: set[int] = set()  # the vectors that are broadcast over examples

        variables = jaxpr.invars
        self._ranks = {position: variables[position].aval.ndim for position in weights}
        inputs = [_Value(has_examples=position in examples) for position in range(len(variables))]
        for position, rank in self._ranks.items():
            inputs[position] = _Value(position, tuple(frozenset([axis]) for axis in range(rank)))
        self._follow(jaxpr, inputs)

    def list_uses(self) -> dict[int, Use]:
        """Returns the use of each weight that is understood, by its position."""
        uses = {x: Use(Role.VECTOR, None, x in self._per_channel) for x in self._vectors}
        for weight, axes in (self._without_examples | self._matrices).items():
            if weight in self._hidden:
                uses[weight] = Use(Role.HIDDEN, axes, is_certain=True)
            else:
                gives_logits = weight in self._before_softmax - self._before_product
                uses[weight] = Use(Role.OUTPUT, axes, gives_logits)
        return uses | dict.fromkeys(self._tables, Use(Role.TABLE, None, is_certain=True))

    def _follow(self, jaxpr: Any, inputs: Sequence[_Value]) -> list[_Value]:
        """Returns what is known about the results of a jaxpr."""
        values = dict(zip(jaxpr.invars, inputs, strict=True))

        def read(variable: Any) -> _Value:
            return _Value() if isinstance(variable, Literal) else values.get(variable, _Value())

        for equation in jaxpr.eqns:
            if self._update and "transpose(" in str(equation.source_info.name_stack):
                continue
            operands = list(map(read, equation.invars))
            if equation.primitive is self._update:
                self.updates.append((equation, list(map(_find_whole_weight, operands))))
                continue
            is_identity = equation.primitive.name in _IDENTITIES
            results = operands if is_identity else self._follow_bodies(equation, operands)
            if results is None:
                results = [self._result(equation, operands, x.aval) for x in equation.outvars]
            values.update(zip(equation.outvars, results, strict=True))
        return list(map(read, jaxpr.outvars))

    def _follow_bodies(self, equation: JaxprEqn, operands: list[_Value]) -> list[_Value] | None:
        """Returns the results of a call, a branch or a loop; None for other equations."""
        name, options = equation.primitive.name, equation.params
        body = options["jaxpr"] if name == "shard_map" else jaxprs.called_jaxpr(equation)
        if body is not None:
            return self._follow(body, operands)
        if name == "cond":
            branches = [self._follow(branch, operands[1:]) for branch in options["branches"]]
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
        carry = self._follow(body, constants + carry + slices)[: len(carry)]
        return [_mix([result]) for result in self._follow(body, constants + carry + slices)]

    def _result(self, equation: JaxprEqn, operands: list[_Value], result: Any) -> _Value:
        name, mixed = equation.primitive.name, _mix(operands)
        views = [i for i, operand in enumerate(operands) if operand.weight is not None]
        if name in _PRODUCTS or name in _KERNELS:
            self._before_product |= mixed.logits_of
            mixed = mixed._replace(logits_of=_NONE)
        if name == "exp":
            self._before_softmax |= mixed.logits_of
        if mixed.rounded and mixed.has_examples:
            return self._use_rounded(equation, operands, mixed)
        if name in _PRODUCTS:
            layers = _NONE.union(*(self._multiply(equation, i, operands) for i in views))
            if not layers:
                return mixed
            self._hidden |= mixed.layers
            return mixed._replace(layers=layers, logits_of=layers)
        if not views:
            return mixed
        if name == "copy" and jaxprs.WEIGHT_MATRICES in str(equation.source_info.name_stack):
            return self._round(operands[0])

        # Of a weight and the scales that are computed from it, the weight has the most axes.
        index = max(views, key=lambda i: len(_NONE.union(*operands[i].dimensions)))
        view, shape = operands[index], _shape_of(equation.invars[index])
        assert view.weight is not None
        if name == "gather" and index == 0:
            dimensions = _after_gather(equation, view.dimensions, result.ndim)
            if len(view.dimensions) == 2 and mixed.has_examples:
                self._tables.add(view.weight)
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
            self._vectors.update(x.weight for x in operands if x.weight is not None)
            is_one_vector = len(_NONE.union(*view.dimensions)) == 1
            if is_one_vector and mixed.has_examples and math.prod(shape) < result.size:
                self._per_channel.add(view.weight)
            return mixed
        elif shape == result.shape and not mixed.has_examples:
            dimensions = view.dimensions
        else:
            return mixed
        # An axis that is cut to one position, as by an index, is no side of a matrix.
        dimensions = (x if n > 1 else _NONE for x, n in zip(dimensions, result.shape, strict=True))
        return view._replace(dimensions=tuple(dimensions), layers=mixed.layers)

    def _multiply(self, product: JaxprEqn, index: int, operands: list[_Value]) -> frozenset[int]:
        """Notes how a product uses a view; returns its weight if as a matrix, and else nothing."""
        view = operands[index]
        assert view.weight is not None
        reduction, output = (
            _NONE.union(*(view.dimensions[dimension] for dimension in side))
            for side in _find_sides(product, index)
        )
        has_examples = any(x.has_examples for x in operands)
        if not reduction or not output:
            self._vectors.add(view.weight)
            if has_examples and len(_NONE.union(*view.dimensions)) == 1:
                self._per_channel.add(view.weight)
            return _NONE
        found = self._matrices if has_examples else self._without_examples
        _note_sides(found, view.weight, reduction, output)
        return frozenset([view.weight])

    def _round(self, matrices: _Value) -> _Value:
        """Notes the matrices [..., in, out] that a quantizer is about to round."""
        assert matrices.weight is not None
        reduction, output = matrices.dimensions[-2:]
        if reduction and output:
            _note_sides(self._matrices, matrices.weight, reduction, output)
        return _Value(rounded=frozenset([matrices.weight]))

    def _use_rounded(self, equation: JaxprEqn, operands: list[_Value], mixed: _Value) -> _Value:
        """Notes where codes or scales meet examples, which stands for a product or a lookup."""
        weights, result = mixed.rounded, mixed._replace(rounded=_NONE)
        if equation.primitive.name == "gather":
            tables = {x for x in operands[0].rounded if self._ranks[x] == 2}
            self._tables |= tables
            weights -= tables
        if not weights:
            return result
        self._hidden |= mixed.layers - weights  # A weight's scales meet its own product.
        return result._replace(layers=weights, logits_of=weights)


def _note_sides(
    found: dict[int, MuonDimensionNumbers], weight: int, reduction: Axes, output: Axes
) -> None:
    """Keeps the first matrices that a weight is used as."""
    if not reduction & output:  # as it would for a matrix that is stored as a vector
        axes = MuonDimensionNumbers(tuple(sorted(reduction)), tuple(sorted(output)))
        found.setdefault(weight, axes)


def _find_whole_weight(value: _Value) -> int | None:
    """Returns the weight of which an array is a view with the axes in their own order, if any."""
    is_in_order = all(axes <= {dimension} for dimension, axes in enumerate(value.dimensions))
    return value.weight if is_in_order else None


def _shape_of(variable: Any) -> tuple[int, ...]:
    return variable.aval.shape


def _mix(values: Sequence[_Value]) -> _Value:
    """Returns what is known about an array that is computed from these, and is no view."""
    return _Value(
        has_examples=any(value.has_examples for value in values),
        layers=_NONE.union(*(value.layers for value in values)),
        logits_of=_NONE.union(*(value.logits_of for value in values)),
        rounded=_NONE.union(*(value.rounded for value in values)),
    )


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
