"""Finds LoRA adapters in a program by what it computes, whatever their names are.

    x @ W + s * (x @ A @ B)        x @ W + s * (x @ (A @ B))        x @ (W + s * (A @ B))

The search watches the reader's equations. It describes an array as a sum of terms, each a matmul's
result that was only scaled, cast or rearranged, and pairs the terms that meet in an addition.
Dropout of a matmul's inputs counts as a scale; see `lora_dropout`.

W is the base weight, and the factors A and B are called `down` and `up`. Merging an adapter
replaces W by W + s A B.

Terms:

    reader    `Reader`, the jaxpr interpreter that tracks each weight from its parameter to its uses
    tracked   represented by a `WeightView` (a weight's name and view) or a `Concatenation` of
              these, instead of an array
    view      a rearranged or sliced parameter, as indices into its flattened elements: `start`,
              plus static `offsets` for each axis, plus picks
    pick      a dynamic index of a view, such as the layer of a scan, the tokens of a lookup or the
              position of a device
    layout    the arrangement of a parameter as a stack of matrices; `Layout.matrices` is their
              shape ``[..., in, out]``
    origin    the matmul, weight or other array that a term was derived from
    moves     the reshapes, transposes and casts applied to an origin
    branch    the adapter's term of a sum, beside the base term x W or W
    update    the matrix s A B
    rows      a matmul's activation operand; `matrix` is its weight operand
    sizes     an operand's total (batch, contracted, free) sizes
    obstacle  a string with the reason why an adapter cannot be merged
"""

import collections
import dataclasses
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
        """Returns the term as a view of its origin; None for a weight or a symbolic shape."""
        is_matmul = isinstance(self.origin, _Matmul)
        if is_tracked(self.origin):
            return None
        if any(type(size) is not int for size in self.origin.shape):  # symbolic, for an export
            return None
        # Start from the origin's elements, and replay each reshape, transpose and cast.
        view = self.origin.view() if is_matmul else View.whole(self.origin.shape)
        for equation in self.moves:
            view = view and views.follow(view, equation, ())[0]
        return view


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
    def sizes(self) -> tuple[int, ...]:
        """The total sizes of its batch axes, its contracted axes and its free axes."""
        return tuple(math.prod(self.shape[axis] for axis in role) for role in self.axes)

    def as_rows(self) -> View | None:
        """Returns its view with the axes ``[matrices, rows, contracted]``."""
        view, (matrices, contracted, rows) = self.term.view(), self.sizes
        order = *self.axes.stack, *self.axes.outputs, *self.axes.inputs
        return view and view.transpose(order).reshape((matrices, rows, contracted))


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
        """Returns where the result's elements lie in the order ``[matrices, rows, outputs]``."""
        order = [*range(len(self.shape))]
        if self.is_matrix_first:
            # A `dot_general` puts the left operand's free axes first, so outputs precede rows here.
            start = len(self.matrix.axes.stack)
            end = start + len(self.matrix.axes.outputs)
            order = order[:start] + order[end:] + order[start:end]
        return View.whole([self.shape[n] for n in order]).transpose(np.argsort(order).tolist())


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
        """Returns the adapter of the weight `name`, or the reason why it cannot be merged."""
        if obstacles := [reason for base, reason in self._obstacles.values() if base == name]:
            return obstacles[0]
        matches = self._matches[name]
        # Each match is one use of the adapter, and all uses must describe the same one.
        adapter, *others = (_lay_out(match, shapes) for match in matches)
        if adapter is None or any(other != adapter for other in others):
            return _OTHER_SHAPES
        # Merging is safe only if W, A, B and their matmuls' results have no use outside the
        # adapter. Uses that only hand the weight back do not count; see `note_return`.
        num_uses -= self._num_returns[name]
        counts = num_uses, self._num_matmuls[adapter.down], self._num_matmuls[adapter.up]
        is_shared = any(self._num_consumers[x] != 1 for match in matches for x in match.matmuls)
        return _OTHER_USES if is_shared or {*counts} != {len(matches)} else adapter

    def add_equation(
        self, equation: JaxprEqn, operands: Sequence[Any], results: Sequence[Any]
    ) -> None:
        """Updates the description of an equation's result, and pairs the terms of an addition."""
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
            self._record_derived(operands[0], results[0], (equation,), 1.0)
        elif scaling := self._find_scaling(name, operands):
            self._record_derived(scaling[0], results[0], (), scaling[1])
        else:
            self.consume(operands)

    def consume(self, arrays: Sequence[Any]) -> None:
        """Counts a use of each matmul result that these arrays sum, other than a LoRA addition."""
        self._num_consumers.update(term.origin for x in arrays for term in self._terms(x))

    def note_return(self, name: str) -> None:
        """Notes that a use of a weight only hands it back, as the transforms of NNX do."""
        self._num_returns[name] += 1

    def find_origin(self, array: Any) -> Any:
        """Returns what an array is a cast, reshaped or scaled copy of; else the array."""
        return self._alias(array).origin

    def _terms(self, array: Any) -> list[_Term]:
        """Returns the matmul results that an array is a sum of."""
        return self._sums.get(id(array), (None, []))[1]

    def _alias(self, array: Any) -> _Term:
        """Returns the term that an array is a copy of; by default, the array itself."""
        return self._aliases.get(id(array), (None, _Term(array)))[1]

    def _record_derived(
        self, array: Any, result: Any, moves: tuple[JaxprEqn, ...], scale: float
    ) -> None:
        """Records that `result` is `array` after the rearrangements `moves`, times `scale`."""

        def change(term: _Term) -> _Term:
            # A call without `moves` stands for a multiplication or a division.
            is_scaled = term.is_scaled or not moves
            return _Term(term.origin, term.moves + moves, term.scale * scale, is_scaled, term.masks)

        if result is not array and not isinstance(result, WeightView):
            self._aliases[id(result)] = result, change(self._alias(array))
            self._sums[id(result)] = result, [*map(change, self._terms(array))]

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
        """Returns the array that an equation multiplies by a scalar, and that scalar."""
        orders = {"mul": [operands, operands[::-1]], "div": [operands]}
        for array, factor in orders.get(name, ()):
            if isinstance(factor, int | float) or getattr(factor, "shape", None) == ():
                # The factor may itself be a cast or scaled constant. NaN stands for a value that is
                # unknown while tracing, and for a division by zero.
                origin, _, scale, *_ = self._alias(factor)
                if isinstance(origin, int | float | np.ndarray | np.generic):
                    value = float(np.ravel(origin)[0].real) * scale
                elif (value := self._dropout.find_constant(factor)) is None:
                    value = math.nan
                return array, value if name == "mul" else 1 / (value or math.nan)
        return None

    def _describe_matmul(self, equation: JaxprEqn, arrays: Sequence[Any]) -> _Matmul:
        """Describes a `dot_general`; the operand that is more like a weight is its matrix."""

        def likeness_to_weight(term: _Term) -> int:
            # 2 for a weight, 1 for a matmul of two weights such as A @ B, and 0 for an activation.
            is_update = isinstance(term.origin, _Matmul) and term.origin.is_of_weights
            return 2 if isinstance(term.origin, WeightView) else int(is_update)

        terms = [*map(self._alias, arrays)]
        self._num_matmuls.update(x.origin.name for x in terms if isinstance(x.origin, WeightView))
        is_matrix_first = likeness_to_weight(terms[0]) > likeness_to_weight(terms[1])
        contracted, batch_axes = equation.params["dimension_numbers"]
        # In the order of the rows' axes, since an einsum's letters may give any other.
        order = np.argsort(contracted[is_matrix_first])
        types: list[Any] = [x.aval for x in (*equation.invars, *equation.outvars)]
        operands = []
        for term, like, contracted_axes, stack in zip(
            terms, types, contracted, batch_axes, strict=False
        ):
            free = tuple(n for n in range(like.ndim) if n not in (*contracted_axes, *stack))
            axes = Axes(tuple(stack), tuple(contracted_axes[n] for n in order), free)
            operands.append(_Operand(term, axes, like.shape))
        rows, matrix = operands[::-1] if is_matrix_first else operands
        return _Matmul(rows, matrix, is_matrix_first, types[-1].shape)

    def _add(self, left: Any, right: Any, result: Any) -> None:
        """Records ``left + right``, and tests each side for LoRA adapters of the other."""
        merged: set[_Matmul] = set()
        for first, second in (left, right), (right, left):
            # Candidates for (base, branch): W and s A B, or else any matmul results of the two
            # sides.
            if isinstance(first, WeightView):
                pairs = [(_Term(first), self._alias(second))]
            else:
                pairs = [(x, y) for x in self._terms(first) for y in self._terms(second)]
            for base, branch in pairs:
                match = _match(base, branch)
                if match is None or branch.origin in merged:
                    continue
                # A bottleneck after an earlier layer of a residual stream is not its adapter.
                if match == _OTHER_INPUTS and self._num_consumers[base.origin]:
                    continue
                weight = first if isinstance(first, WeightView) else base.origin.matrix.weight
                if isinstance(match, str):
                    # The reason why it cannot be merged; a match with another base withdraws it.
                    self._obstacles[branch.origin] = weight.name, match
                    continue
                self._obstacles.pop(branch.origin, None)
                self._matches[weight.name].append(match)
                merged |= {x.origin for x in (base, branch) if isinstance(x.origin, _Matmul)}
        # The sum keeps its last unmatched terms, for later additions. Each matched or dropped term
        # counts as one use of its matmul's result, which `describe` checks.
        terms = [x for x in (*self._terms(left), *self._terms(right)) if x.origin not in merged]
        self._num_consumers.update([*merged, *(x.origin for x in terms[:-_MAX_TERMS])])
        self._sums[id(result)] = result, terms[-_MAX_TERMS:]


def _match(base: _Term, branch: _Term) -> _Match | str | None:
    """Matches `branch` as the LoRA adapter of `base`, two terms of one sum.

    Returns a `_Match`, the reason why the adapter cannot be merged, or None if it is no adapter.
    """
    last_matmul = branch.origin
    if not isinstance(last_matmul, _Matmul):
        return None
    # The form W + s A B. In the other forms, `dense` is the matmul x W, with an unscaled weight.
    if isinstance(base.origin, WeightView):
        return _match_update(base.origin, branch, ())
    dense: _Matmul = base.origin
    if dense.matrix.weight is None or dense.is_of_weights or dense.matrix.term.is_scaled:
        return None
    # The branch is x (A B), whose last matmul reads x, or else (x A) B, whose first matmul does.
    multiplies_update = (
        last_matmul.matrix.matmul is not None and last_matmul.matrix.matmul.is_of_weights
    )
    first_matmul = last_matmul if multiplies_update else last_matmul.rows.matmul
    # It must have the input shape and the number of outputs (`sizes[2]`) of x W.
    if first_matmul is None or first_matmul.rows.sizes != dense.rows.sizes:
        return None
    if last_matmul.matrix.sizes[2] != dense.matrix.sizes[2]:
        return None
    match = _match_branches(base, branch, first_matmul)
    # At a high rank, two matmuls in a row are too common to be named as an adapter that fails.
    is_likely_adapter = multiplies_update or is_low_rank(
        first_matmul.matrix.sizes[2], dense.matrix.sizes[1:]
    )
    return match if is_likely_adapter or isinstance(match, _Match) else None


def _match_branches(base: _Term, branch: _Term, first: _Matmul) -> _Match | str | None:
    """Matches x W with the branch (x A) B or x (A B); `first` is the branch's matmul with x.

    Returns the same kinds of results as `_match`.
    """
    dense, last_matmul = base.origin, branch.origin
    multiplies_update = first is last_matmul
    has_same_inputs = _is_same_array(first.rows.term.origin, dense.rows.term.origin)
    down, up = first.matrix.weight, last_matmul.matrix.weight
    if not multiplies_update and not (down and up):
        return _NO_PARAMETER if has_same_inputs else None
    if not has_same_inputs:
        return _OTHER_INPUTS
    same_rows = _are_equal(first.rows.as_rows(), dense.rows.as_rows())
    if not same_rows or not _are_equal(base.view(), branch.view()):
        return _OTHER_SHAPES
    # The scale s of the branch relative to x W, including the scales of their inputs; NaN if it is
    # unknown or if x W is scaled by zero.
    scale = branch.scale * first.rows.term.scale / (base.scale * dense.rows.term.scale or math.nan)
    has_dropout = first.rows.term.masks != dense.rows.term.masks
    if multiplies_update:
        if last_matmul.matrix.axes != dense.matrix.axes:
            return _OTHER_SHAPES
        update = last_matmul.matrix.term._replace(scale=scale * last_matmul.matrix.term.scale)
        match = _match_update(dense.matrix.weight, update, (dense, last_matmul))
        return match._replace(has_dropout=has_dropout) if isinstance(match, _Match) else match

    assert down and up  # noqa: PT018
    # The form (x A) B: the result of x A must reach B with its elements in order.
    hidden = last_matmul.rows.as_rows()
    if not hidden or not _are_equal(hidden, View.whole(hidden.shape)):
        return _OTHER_SHAPES
    if first.matrix.term.is_scaled or last_matmul.matrix.term.is_scaled:
        return _SCALED_FACTOR
    if math.isnan(scale := scale * last_matmul.rows.term.scale):
        return _VARYING_SCALE
    axes = dense.matrix.axes, first.matrix.axes, last_matmul.matrix.axes
    has_dropout |= bool(last_matmul.rows.term.masks)
    weights = dense.matrix.weight, down, up
    return _Match(weights, axes, scale, False, (dense, first, last_matmul), has_dropout)


def _match_update(
    base: WeightView, update: _Term, branches: tuple[_Matmul, ...]
) -> _Match | str | None:
    """Matches a weight W with a term s A B of the same shape; returns as `_match` does.

    `branches` holds the matmuls x W and x (A B), and is empty if the model computes W + s A B.
    """
    product: _Matmul = update.origin
    rows, columns = product.rows.sizes[2], product.matrix.sizes[2]
    down, up = product.rows.weight, product.matrix.weight
    if not (down and up):
        return None
    if (view := update.view()) is None or view.shape != base.view.shape:
        return _OTHER_SHAPES
    # An axis of the weight has the role of the axis of the product along which it steps.
    # The product is [matrices, rows, columns]; `bounds` has the range of strides of each role.
    strides = {n: int(offsets[1]) for n, offsets in enumerate(view.offsets) if len(offsets) > 1}
    order = sorted(strides, key=lambda axis: -strides[axis])
    bounds = (rows * columns, math.inf), (columns, rows * columns), (1, columns)
    axes = Axes(*(tuple(n for n in order if low <= strides[n] < high) for low, high in bounds))
    # Sorted by stride, the axes must run through all elements of the product in order.
    ordered = View(tuple(view.offsets[axis] for axis in order))
    if not _are_equal(ordered, View.whole(ordered.shape)):
        return _OTHER_SHAPES
    if product.matrix.term.is_scaled:
        return _SCALED_FACTOR
    if math.isnan(scale := update.scale * product.rows.term.scale):
        return _VARYING_SCALE
    # A is the left operand of A B, so its free axes are its inputs, and it contracts its outputs.
    stack, contracted, free = product.rows.axes
    all_axes = axes, Axes(stack, free, contracted), product.matrix.axes
    return _Match((base, down, up), all_axes, scale, not branches, (*branches, product))


def _lay_out(match: _Match, shapes: Mapping[str, tuple[int, ...]]) -> Adapter | None:
    """Converts a match of views to an `Adapter` of full parameters.

    Returns None unless W, A and B are used as whole matrices, at equal positions in their stacks.
    """
    layouts, positions = [], []
    for weight, axes in zip(match.weights, match.axes, strict=True):
        layout = Layout.of_product(shapes[weight.name], weight.view, axes)
        if layout is None or (indices := layout.find(weight.view, axes)) is None:
            return None
        # `indices` has the matrix, row and column indices. All rows and columns must be used, in
        # order.
        for index, role, size in zip(indices[1:], axes[1:], layout.matrices[-2:], strict=True):
            if not np.array_equal(elements(index, role).ravel(), range(size)):
                return None
        # Which matrices of the stack are used: static indices, and the form of dynamic ones.
        static = elements(indices[0]._replace(picks=()), axes.stack).ravel().tolist()
        dynamic = [pick._replace(indices=None) for pick in indices[0].picks]
        positions.append((layout.matrices[:-2], static, dynamic))
        layouts.append(layout)
    base_layout, down_layout, up_layout = layouts
    fits = base_layout.matrices[-2:] == (down_layout.matrices[-2], up_layout.matrices[-1])
    if not fits or any(position != positions[0] for position in positions):
        return None
    _, down, up = match.weights
    all_layouts = base_layout, down_layout, up_layout
    form = match.is_added_to_weight, match.has_dropout
    return Adapter(down.name, up.name, match.scale, all_layouts, *form)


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
