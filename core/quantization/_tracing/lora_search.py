"""Finds LoRA adapters in a program by what it computes, whatever their names are.

    x @ W + s * (x @ A @ B)        x @ W + s * (x @ (A @ B))        x @ (W + s * (A @ B))

The search watches the reader's equations. It describes an array as a sum of terms, each a matmul's
result that was only scaled, cast or rearranged, and pairs the terms that meet in an addition.
Dropout of a matmul's inputs counts as a scale; see `lora_dropout`.

W is the base weight, and the factors A and B are called `down` and `up`. Merging an adapter
replaces W by W + s A B.

Terms:

    origin    the matmul, weight or other array that a term was derived from
    moves     the reshapes, transposes and casts applied to an origin
    branch    the adapter's term of a sum, beside the base term x W or W
    update    the matrix s A B
    rows      a matmul's activation operand; `matrix` is its weight operand
    obstacle  a string with the reason why an adapter cannot be merged
"""

import collections
import dataclasses
import itertools
import math
from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

import numpy as np
from jax.extend.core import JaxprEqn

from ...jax_tools.jaxprs import CALLS, CHECKPOINTS
from . import views
from .layouts import Axes, Layout, elements
from .lora import Adapter, is_low_rank
from .lora_dropout import DropoutSearch, Masking
from .operands import WeightView, is_tracked
from .views import View

_MOVES = (*views.IDENTITIES, "convert_element_type", "reshape", "squeeze", "transpose")
# A residual stream is a sum of all earlier layers; an adapter meets its base among the last few.
_MAX_TERMS = 8

# Why an adapter cannot be merged, as users read it.
_OTHER_INPUTS = "the adapter's inputs differ from those of its base layer by more than dropout"
_NO_PARAMETER = "the adapter's matrices are not among the parameters"
_VARYING_SCALE = "the adapter's scale is an array instead of a Python number"
_SCALED_FACTOR = "one of the adapter's matrices is scaled before its matmul"
_OTHER_SHAPES = "the adapter's matrices are not stacked, sliced or sharded like the base weight"
_OTHER_USES = "the base weight or an adapter matrix is also used elsewhere in the model"


class _Term(NamedTuple):
    """An array, described as its origin and the scaling and rearranging applied since."""

    origin: Any  # a `_Matmul`, a `WeightView` or any other array
    moves: tuple[JaxprEqn, ...] = ()  # the reshapes, transposes and casts, in order
    scale: float = 1.0  # NaN if it is not known while tracing
    is_scaled: bool = False  # even by 1, after which the reader sees an array instead of a weight
    masks: tuple[int, ...] = ()  # the ids of the dropout masks that it has passed

    def view(self) -> View | None:
        """Returns where each element of the term lies in its origin, as a view.

        Two terms with equal views have their elements in the same order, whichever reshapes and
        transposes led there. Returns None for a weight, and for a symbolic shape.
        """
        if is_tracked(self.origin):
            return None
        if any(type(size) is not int for size in self.origin.shape):  # symbolic, for an export
            return None
        is_matmul = isinstance(self.origin, _Matmul)
        view = self.origin.view() if is_matmul else View.whole(self.origin.shape)
        for equation in self.moves:
            (view,) = views.follow(view, equation, ())
            if view is None:
                return None
        return view


class _Sizes(NamedTuple):
    """The total sizes of a matmul operand's axes, by role."""

    batch: int
    contracted: int
    free: int  # the rows of an activation, or the outputs of a weight


class _Operand(NamedTuple):
    """An operand of a matmul; `axes.inputs` are its contracted axes."""

    term: _Term
    axes: Axes
    shape: tuple[int, ...]

    @property
    def weight(self) -> WeightView | None:
        """The weight that this operand is, possibly scaled; None if it is anything else."""
        origin = self.term.origin
        return origin if isinstance(origin, WeightView) and not self.term.moves else None

    @property
    def matmul(self) -> "_Matmul | None":
        """The matmul whose result this operand is, if any."""
        return self.term.origin if isinstance(self.term.origin, _Matmul) else None

    @property
    def sizes(self) -> _Sizes:
        """The total sizes of its batch axes, its contracted axes and its free axes."""
        return _Sizes(*(math.prod(self.shape[axis] for axis in role) for role in self.axes))

    def as_rows(self) -> View | None:
        """Returns the operand's view in the form ``[batch, free, contracted]``, if it has one.

        In this form, the inputs of two matmuls can be compared whatever their dimension numbers.
        """
        view, sizes = self.term.view(), self.sizes
        if view is None:
            return None
        batch_axes, contracted_axes, free_axes = self.axes
        transposed = view.transpose((*batch_axes, *free_axes, *contracted_axes))
        return transposed.reshape((sizes.batch, sizes.free, sizes.contracted))


@dataclasses.dataclass(frozen=True, eq=False)
class _Matmul:
    """A `dot_general`, as rows times a matrix."""

    rows: _Operand
    matrix: _Operand
    is_matrix_first: bool
    shape: tuple[int, ...]  # of its result

    @property
    def is_of_weights(self) -> bool:
        """Whether both operands are weights, as in LoRA's ``A @ B``."""
        return bool(self.rows.weight and self.matrix.weight)

    def view(self) -> View:
        """Returns the result as a view of the same product in the form ``[batch, rows, outputs]``.

        ``x @ W`` gives the identity view, and ``W.T @ x.T`` a transposed one. So results can be
        compared whichever operand came first.
        """
        order = [*range(len(self.shape))]
        if self.is_matrix_first:
            # A `dot_general` puts the left operand's free axes first, so outputs precede rows here.
            first_output = len(self.matrix.axes.stack)
            first_row = first_output + len(self.matrix.axes.outputs)
            batch_axes = order[:first_output]
            output_axes = order[first_output:first_row]
            row_axes = order[first_row:]
            order = batch_axes + row_axes + output_axes
        standard_shape = [self.shape[axis] for axis in order]
        inverse_order = np.argsort(order).tolist()
        return View.whole(standard_shape).transpose(inverse_order)


class _Match(NamedTuple):
    """One use of an adapter, with the axes that make W, A and B matrices of equal roles."""

    weights: tuple[WeightView, WeightView, WeightView]
    axes: tuple[Axes, Axes, Axes]
    scale: float
    is_added_to_weight: bool
    matmuls: tuple[_Matmul, ...]  # whose results must have no other use
    has_dropout: bool = False


class AdapterSearch:
    """Finds the LoRA adapters among the equations of one pass of the `Reader`."""

    def __init__(self) -> None:
        """Starts with no equations seen."""
        # By the id of an array, which is kept so that no other array gets the id.
        self._sums: dict[int, tuple[Any, list[_Term]]] = {}  # the matmul results that it sums
        self._aliases: dict[int, tuple[Any, _Term]] = {}  # what it is a rearranged copy of
        self._dropout = DropoutSearch()
        self._matches: dict[str, list[_Match]] = collections.defaultdict(list)
        self._obstacles: dict[_Matmul, tuple[str, str]] = {}  # a base weight and the reason
        self._num_consumers: collections.Counter[_Matmul] = collections.Counter()
        self._num_matmuls: collections.Counter[str] = collections.Counter()  # by weight
        self._num_returns: collections.Counter[str] = collections.Counter()  # by weight

    def list_adapted(self) -> list[str]:
        """Lists the weights that have an adapter, whether or not it can be merged."""
        return sorted({*self._matches, *(name for name, _ in self._obstacles.values())})

    def describe(
        self, name: str, shapes: Mapping[str, tuple[int, ...]], num_uses: int
    ) -> Adapter | str:
        """Returns the adapter of the weight `name`, or the reason why it cannot be merged.

        `shapes` are those of the parameters by name, and `num_uses` is how often the program reads
        this weight in any way.
        """
        if obstacles := [reason for base, reason in self._obstacles.values() if base == name]:
            return obstacles[0]
        matches = self._matches[name]
        # Each match is one use of the adapter, and all uses must describe the same one.
        adapter, *others = (_lay_out(match, shapes) for match in matches)
        if adapter is None or any(other != adapter for other in others):
            return _OTHER_SHAPES

        # Merging changes W and zeroes B, so W, A and B must be used once in each match and nowhere
        # else. Uses that only return the weight do not count.
        num_base_uses = num_uses - self._num_returns[name]
        use_counts = num_base_uses, self._num_matmuls[adapter.down], self._num_matmuls[adapter.up]
        if any(count != len(matches) for count in use_counts):
            return _OTHER_USES
        # Merging also changes intermediate results such as x W, so only the adapter may read them.
        for match in matches:
            if any(self._num_consumers[matmul] != 1 for matmul in match.matmuls):
                return _OTHER_USES
        return adapter

    def add_equation(
        self, equation: JaxprEqn, operands: Sequence[Any], results: Sequence[Any]
    ) -> None:
        """Records how an equation's result derives from earlier arrays; call it for each in order.

        A matmul starts a new term. Scaling, rearranging and dropout modify a term, and an addition
        is searched for adapters. Any other operation counts as a use of its operands outside an
        adapter, which prevents merging.
        """
        name = equation.primitive.name
        if name in CALLS - CHECKPOINTS and any(map(is_tracked, operands)):
            return  # the reader has entered it, and shown its equations
        if results:
            self._dropout.add_equation(equation, operands, results[0])
        if masking := self._dropout.find_masking(equation, operands):
            self._mask(masking, results[0])
        elif name == "dot_general":
            self.consume(operands)
            # The result starts a new term: it is its own origin, and a sum of that one term.
            term = _Term(self._describe_matmul(equation, operands))
            self._aliases[id(results[0])] = results[0], term
            self._sums[id(results[0])] = results[0], [term]
        elif name == "add":
            self._add(operands[0], operands[1], results[0])
        elif name in _MOVES and name != "stop_gradient" and len(results) == 1:
            self._record_derived(operands[0], results[0], moves=(equation,), scale=1.0)
        elif scaling := self._find_scaling(name, operands):
            array, scale = scaling
            self._record_derived(array, results[0], moves=(), scale=scale)
        else:
            self.consume(operands)

    def consume(self, arrays: Sequence[Any]) -> None:
        """Counts one use of each matmul result that is a term of these arrays.

        Merging changes the values of x W and (x A) B, and keeps only their sum. So an adapter
        cannot be merged if its matmuls' results have further uses.
        """
        for array in arrays:
            self._num_consumers.update(term.origin for term in self._terms(array))

    def note_return(self, name: str) -> None:
        """Notes that a use of a weight only hands it back, as the transforms of NNX do."""
        self._num_returns[name] += 1

    def find_origin(self, array: Any) -> Any:
        """Returns what an array is a cast, reshaped or scaled copy of; else the array."""
        return self._alias(array).origin

    def _terms(self, array: Any) -> list[_Term]:
        """Returns the matmul results that an array is a sum of."""
        _, terms = self._sums.get(id(array), (None, []))
        return terms

    def _alias(self, array: Any) -> _Term:
        """Returns the term that an array is a copy of; by default, the array itself."""
        _, term = self._aliases.get(id(array), (None, _Term(array)))
        return term

    def _record_derived(
        self, array: Any, result: Any, moves: tuple[JaxprEqn, ...], scale: float
    ) -> None:
        """Records that `result` is `array` after the rearrangements `moves`, times `scale`.

        Empty `moves` stand for a multiplication or a division, even if `scale` is 1.
        """
        # A weight's own view records how it was rearranged.
        if result is array or isinstance(result, WeightView):
            return
        is_scaling = not moves

        def derive(term: _Term) -> _Term:
            is_scaled = term.is_scaled or is_scaling
            return _Term(term.origin, term.moves + moves, term.scale * scale, is_scaled, term.masks)

        self._aliases[id(result)] = result, derive(self._alias(array))
        self._sums[id(result)] = result, [derive(term) for term in self._terms(array)]

    def _mask(self, masking: Masking, result: Any) -> None:
        """Records dropout of an activation as a scaling by the mask's mean."""
        self.consume([masking.array])
        term = self._alias(masking.array)
        # A mask on a weight or on A @ B is no dropout of activations, nor is one that broadcasts.
        is_weight = is_tracked(term.origin) or (
            isinstance(term.origin, _Matmul) and term.origin.is_of_weights
        )
        if not is_weight and result.shape == masking.array.shape:
            masks = *term.masks, id(masking.mask)
            masked = term._replace(scale=term.scale * masking.mean, is_scaled=True, masks=masks)
            self._aliases[id(result)] = result, masked

    def _find_scaling(self, name: str, operands: Sequence[Any]) -> tuple[Any, float] | None:
        """Returns the array that the primitive `name` multiplies by a scalar, and that scalar.

        ``x / 4`` gives (x, 0.25). The scalar is NaN if it is unknown while tracing, and for a
        division by zero. Returns None for any other operation.
        """
        if name not in ("mul", "div"):
            return None
        left, right = operands
        if name == "div" and _is_scalar(right):
            divisor = self._find_scalar_value(right)
            return left, 1 / divisor if divisor else math.nan
        if name == "mul" and _is_scalar(right):
            return left, self._find_scalar_value(right)
        if name == "mul" and _is_scalar(left):
            return right, self._find_scalar_value(left)
        return None

    def _find_scalar_value(self, scalar: Any) -> float:
        """Returns the value of a constant, also after casts and arithmetic; NaN if not known."""
        term = self._alias(scalar)
        if isinstance(term.origin, int | float | np.ndarray | np.generic):
            return float(np.ravel(term.origin)[0].real) * term.scale
        value = self._dropout.find_constant(scalar)
        return math.nan if value is None else value

    def _describe_matmul(self, equation: JaxprEqn, arrays: Sequence[Any]) -> _Matmul:
        """Describes a `dot_general` as rows times a matrix, and counts its uses of weights.

        The matrix is the operand that is more like a weight, and the right one in a tie. So both
        ``x @ W`` and ``W.T @ x.T`` have the rows x and the matrix W.
        """
        terms = [*map(self._alias, arrays)]
        self._num_matmuls.update(x.origin.name for x in terms if isinstance(x.origin, WeightView))
        is_matrix_first = _likeness_to_weight(terms[0]) > _likeness_to_weight(terms[1])
        matrix_side, rows_side = (0, 1) if is_matrix_first else (1, 0)

        contracted, batch = equation.params["dimension_numbers"]
        # Contracted axes are listed in the order that they have in the rows, so that two einsums
        # compare equal whatever their letters are.
        order = np.argsort(contracted[rows_side])

        def describe_operand(side: int) -> _Operand:
            operand_type: Any = equation.invars[side].aval
            batch_axes = tuple(batch[side])
            contracted_axes = tuple(contracted[side][n] for n in order)
            paired_axes = (*batch_axes, *contracted_axes)
            free_axes = tuple(n for n in range(operand_type.ndim) if n not in paired_axes)
            axes = Axes(batch_axes, contracted_axes, free_axes)
            return _Operand(terms[side], axes, operand_type.shape)

        rows, matrix = describe_operand(rows_side), describe_operand(matrix_side)
        result_type: Any = equation.outvars[0].aval
        return _Matmul(rows, matrix, is_matrix_first, result_type.shape)

    def _add(self, left: Any, right: Any, result: Any) -> None:
        """Records ``result = left + right``, and tests each side for LoRA adapters of the other.

        Terms that find no partner stay in the sum, so that ``(x @ W + bias) + x @ A @ B`` is
        matched at its second addition.
        """
        matched: set[_Matmul] = set()
        self._match_addends(left, right, matched)
        self._match_addends(right, left, matched)
        all_terms = (*self._terms(left), *self._terms(right))
        unmatched = [term for term in all_terms if term.origin not in matched]
        dropped, kept = unmatched[:-_MAX_TERMS], unmatched[-_MAX_TERMS:]
        # A term that leaves the sum has been used by it, and later additions will not count it.
        self._num_consumers.update([*matched, *(term.origin for term in dropped)])
        self._sums[id(result)] = result, kept

    def _match_addends(self, base_side: Any, branch_side: Any, matched: set[_Matmul]) -> None:
        """Records the adapters whose base term is in one addend, and their branch in the other.

        `matched` has the matmuls that this addition has paired so far, and is extended in place.
        """
        is_weight_sum = isinstance(base_side, WeightView)  # the form W + s A B
        if is_weight_sum:
            bases, branches = [_Term(base_side)], [self._alias(branch_side)]
        else:
            bases, branches = self._terms(base_side), self._terms(branch_side)
        for base, branch in itertools.product(bases, branches):
            match = _match(base, branch)
            if match is None or branch.origin in matched:
                continue
            # In a residual stream, a low-rank MLP is added to an earlier layer's result, which it
            # has also read. It is no adapter of that layer.
            if match == _OTHER_INPUTS and self._num_consumers[base.origin]:
                continue
            weight = base.origin if is_weight_sum else base.origin.matrix.weight
            if isinstance(match, str):
                # The reason why it cannot be merged; a match with another base withdraws it.
                self._obstacles[branch.origin] = weight.name, match
                continue
            self._obstacles.pop(branch.origin, None)
            self._matches[weight.name].append(match)
            matched.update(x.origin for x in (base, branch) if isinstance(x.origin, _Matmul))


def _is_scalar(value: Any) -> bool:
    """Whether a value is a Python number or an array without axes."""
    return isinstance(value, int | float) or getattr(value, "shape", None) == ()


def _likeness_to_weight(term: _Term) -> int:
    """Ranks a term: 2 for a weight, 1 for a matmul of two weights such as A @ B, else 0."""
    if isinstance(term.origin, WeightView):
        return 2
    if isinstance(term.origin, _Matmul) and term.origin.is_of_weights:
        return 1
    return 0


def _match(base: _Term, branch: _Term) -> _Match | str | None:
    """Matches `branch` as the LoRA adapter of `base`, two terms of one sum.

    Returns a `_Match`, the reason why the adapter cannot be merged, or None if it is no adapter.
    """
    last_matmul = branch.origin
    if not isinstance(last_matmul, _Matmul):
        return None
    if isinstance(base.origin, WeightView):  # the form W + s A B
        return _match_update(base.origin, branch, ())

    # In the other forms, the base term must be x W: an activation times an unscaled weight.
    dense: _Matmul = base.origin
    if dense.matrix.weight is None or dense.is_of_weights or dense.matrix.term.is_scaled:
        return None
    # The matmul that reads x is the last one in x (A B), and the one before it in (x A) B.
    matrix_source = last_matmul.matrix.matmul
    multiplies_update = matrix_source is not None and matrix_source.is_of_weights
    first_matmul = last_matmul if multiplies_update else last_matmul.rows.matmul
    # The branch must have the input shape and the number of outputs of x W.
    if first_matmul is None or first_matmul.rows.sizes != dense.rows.sizes:
        return None
    base_sizes = dense.matrix.sizes
    if last_matmul.matrix.sizes.free != base_sizes.free:
        return None

    match = _match_branches(base, branch, first_matmul)
    if isinstance(match, _Match) or multiplies_update:
        return match
    # Two matmuls in a row are common, so only a low rank makes them an adapter worth reporting.
    rank = first_matmul.matrix.sizes.free
    return match if is_low_rank(rank, (base_sizes.contracted, base_sizes.free)) else None


def _match_branches(base: _Term, branch: _Term, first: _Matmul) -> _Match | str | None:
    """Matches the term `base`, x W, with the term `branch`, which is (x A) B or x (A B).

    `first` is the branch's matmul with x. Returns a `_Match`, the reason why the adapter cannot be
    merged, or None if it is no adapter.
    """
    dense, last_matmul = base.origin, branch.origin
    multiplies_update = first is last_matmul  # the form x (A B)
    has_same_inputs = _is_same_array(first.rows.term.origin, dense.rows.term.origin)
    if not multiplies_update and not (first.matrix.weight and last_matmul.matrix.weight):
        return _NO_PARAMETER if has_same_inputs else None
    if not has_same_inputs:
        return _OTHER_INPUTS
    # Both terms must read x, and arrange their results, in the same order of elements.
    same_rows = _are_equal(first.rows.as_rows(), dense.rows.as_rows())
    if not same_rows or not _are_equal(base.view(), branch.view()):
        return _OTHER_SHAPES

    # The scale s is relative to x W. Each term may be scaled before and after its matmuls.
    branch_scale = branch.scale * first.rows.term.scale
    base_scale = base.scale * dense.rows.term.scale
    scale = branch_scale / base_scale if base_scale else math.nan
    has_dropout = first.rows.term.masks != dense.rows.term.masks
    if not multiplies_update:
        return _match_chain(dense, first, last_matmul, scale, has_dropout=has_dropout)

    if last_matmul.matrix.axes != dense.matrix.axes:
        return _OTHER_SHAPES
    update = last_matmul.matrix.term._replace(scale=scale * last_matmul.matrix.term.scale)
    match = _match_update(dense.matrix.weight, update, (dense, last_matmul))
    return match._replace(has_dropout=has_dropout) if isinstance(match, _Match) else match


def _match_chain(
    dense: _Matmul, with_down: _Matmul, with_up: _Matmul, scale: float, *, has_dropout: bool
) -> _Match | str:
    """Checks the middle of a branch (x A) B; returns its `_Match`, or why it cannot be merged.

    Args:
        dense: the matmul x W.
        with_down: the matmul h = x A, whose input is known to be that of `dense`.
        with_up: the matmul h B.
        scale: the branch's scale relative to x W, apart from any scaling of h; NaN if unknown.
        has_dropout: whether x passes other dropout masks on its way to A than to W.
    """
    base, down, up = dense.matrix, with_down.matrix, with_up.matrix
    assert base.weight and down.weight and up.weight  # noqa: PT018
    hidden = with_up.rows
    # The branch equals x (A B) only if h reaches B with its elements in order.
    hidden_view = hidden.as_rows()
    if not hidden_view or not _are_equal(hidden_view, View.whole(hidden_view.shape)):
        return _OTHER_SHAPES
    if down.term.is_scaled or up.term.is_scaled:
        return _SCALED_FACTOR
    scale *= hidden.term.scale
    if math.isnan(scale):
        return _VARYING_SCALE
    return _Match(
        weights=(base.weight, down.weight, up.weight),
        axes=(base.axes, down.axes, up.axes),
        scale=scale,
        is_added_to_weight=False,
        matmuls=(dense, with_down, with_up),
        has_dropout=has_dropout or bool(hidden.term.masks),
    )


def _match_update(
    base: WeightView, update: _Term, branches: tuple[_Matmul, ...]
) -> _Match | str | None:
    """Matches a weight W with a term s A B, which may be reshaped or transposed to the shape of W.

    `branches` holds the matmuls x W and x (A B), and is empty if the model computes W + s A B.
    Returns a `_Match`, the reason why the adapter cannot be merged, or None if it is no adapter.
    """
    product: _Matmul = update.origin
    down, up = product.rows, product.matrix
    if not (down.weight and up.weight):
        return None
    view = update.view()
    if view is None or view.shape != base.view.shape:
        return _OTHER_SHAPES
    base_axes = _find_roles(view, num_inputs=down.sizes.free, num_outputs=up.sizes.free)
    if base_axes is None:
        return _OTHER_SHAPES
    if up.term.is_scaled:
        return _SCALED_FACTOR
    scale = update.scale * down.term.scale
    if math.isnan(scale):
        return _VARYING_SCALE
    # A is the left operand of A B, so its free axes are its inputs, and it contracts its outputs.
    stack, contracted, free = down.axes
    down_axes = Axes(stack, inputs=free, outputs=contracted)
    return _Match(
        weights=(base, down.weight, up.weight),
        axes=(base_axes, down_axes, up.axes),
        scale=scale,
        is_added_to_weight=not branches,
        matmuls=(*branches, product),
    )


def _find_roles(view: View, num_inputs: int, num_outputs: int) -> Axes | None:
    """Tells which axes of a rearranged product A B are its stack, its inputs and its outputs.

    `view` indexes the product as ``[matrices, num_inputs, num_outputs]``, so an axis's stride shows
    its role. A product [6, 8] that is reshaped to [6, 2, 4] has the strides 8, 4 and 1: axis 0 is
    the inputs, and axes 1 and 2 are the outputs. Returns None unless the view is a transpose of a
    reshape.
    """
    strides = {n: int(offsets[1]) for n, offsets in enumerate(view.offsets) if len(offsets) > 1}
    by_stride = sorted(strides, key=lambda axis: -strides[axis])
    untransposed = View(tuple(view.offsets[axis] for axis in by_stride))
    if not _are_equal(untransposed, View.whole(untransposed.shape)):
        return None
    matrix_size = num_inputs * num_outputs
    return Axes(
        stack=tuple(axis for axis in by_stride if strides[axis] >= matrix_size),
        inputs=tuple(axis for axis in by_stride if num_outputs <= strides[axis] < matrix_size),
        outputs=tuple(axis for axis in by_stride if 1 <= strides[axis] < num_outputs),
    )


def _lay_out(match: _Match, shapes: Mapping[str, tuple[int, ...]]) -> Adapter | None:
    """Converts a match, which is of views, to an `Adapter` of the parameters with these `shapes`.

    Merging adds s A B to the whole parameter W, matrix by matrix. So this returns None unless W, A
    and B are used as whole matrices, at equal positions in their stacks: W[3] with A[3] and B[3]
    qualifies, but neither W[3] with A[0] nor a slice of W's columns does.
    """
    layouts, positions = [], []
    for weight, axes in zip(match.weights, match.axes, strict=True):
        layout = Layout.of_product(shapes[weight.name], weight.view, axes)
        if layout is None or (located := layout.find(weight.view, axes)) is None:
            return None
        matrix_indices, rows, columns = located
        *stack_shape, num_rows, num_columns = layout.matrices
        if not np.array_equal(elements(rows, axes.inputs).ravel(), range(num_rows)):
            return None
        if not np.array_equal(elements(columns, axes.outputs).ravel(), range(num_columns)):
            return None
        static_indices = elements(matrix_indices._replace(picks=()), axes.stack).ravel().tolist()
        # The values of dynamic indices are traced, so only their strides and ranges are compared.
        dynamic_indices = [pick._replace(indices=None) for pick in matrix_indices.picks]  # pyright: ignore[reportArgumentType]
        positions.append((stack_shape, static_indices, dynamic_indices))
        layouts.append(layout)

    base_layout, down_layout, up_layout = layouts
    update_shape = down_layout.matrices[-2], up_layout.matrices[-1]
    if base_layout.matrices[-2:] != update_shape:
        return None
    if any(position != positions[0] for position in positions):
        return None
    _, down, up = match.weights
    return Adapter(
        down=down.name,
        up=up.name,
        scale=match.scale,
        layouts=(base_layout, down_layout, up_layout),
        is_added_to_weight=match.is_added_to_weight,
        has_dropout=match.has_dropout,
    )


def _is_same_array(first: Any, second: Any) -> bool:
    """Whether two values are the same object, or NumPy constants with equal contents."""
    # A NumPy input becomes a new constant of the program wherever a layer converts it.
    are_constants = isinstance(first, np.ndarray) and isinstance(second, np.ndarray)
    return first is second or (are_constants and np.array_equal(first, second, equal_nan=True))


def _are_equal(first: View | None, second: View | None) -> bool:
    """Whether two views have the same shape and offsets; False if either is None."""
    if first is None or second is None or first.shape != second.shape:
        return False
    return all(map(np.array_equal, first.offsets, second.offsets))
