"""Expresses the matmuls and ragged matmuls of a jaxpr as ``rows @ matrices``.

`rows` are the activations, flattened to ``[rows, in]``, or to ``[matrices, rows, in]`` if several
matrices of a stacked weight each have their own.

Terms:

    fills  the picks that flag the elements of an out-of-bounds gather, with its fill value
"""

import dataclasses
import math
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np

from ...guards import user_warnings
from ...jax_tools.jaxprs import CONVOLUTIONS
from ..quantizer import Params, Quantizer
from ..tensor import Quantized, Tensor, mark, unmarked_matmul
from .layouts import Axes, elements
from .stored import (
    BY_ROW,
    Stored,
    fake_quantize_inputs,
    multiply,
    multiply_floats,
    quantize_activations,
    read,
)
from .views import View

KINDS = ("dot_general", "ragged_dot_general", *CONVOLUTIONS)
Rounding = tuple[Quantizer | None, Params]


class Use(NamedTuple):
    """One use of a weight in a jaxpr."""

    name: str
    view: View
    axes: Axes | None = None  # of the view in a product; None where it is dequantized
    x: Any = None  # the other operand: rows, or images with channels last
    rows: Callable[[], jax.Array] | None = None  # [rows, in] or [matrices, rows, in], if any
    is_looked_up: bool = False
    is_convolved: bool = False
    contraction: tuple[Any, tuple[int, ...]] | None = None  # of a dot: its operand and summed axes


class Product(NamedTuple):
    """An equation that multiplies a weight."""

    use: Use
    run: Callable[[Stored, Rounding], jax.Array]  # computes its result


def _fill_matrices(y: jax.Array, rows: jax.Array, view: View, stack: Sequence[int]) -> jax.Array:
    """Corrects ``y = rows @ matrices`` for matrices that were gathered with invalid indices.

    Of four experts, ``jnp.take(experts, jnp.array([0, 9]), axis=0)`` returns the first, and a
    matrix that holds only the fill value. `y` was computed with the nearest valid expert instead.
    With the filled matrix, each output is the fill value times the sum of its input row.

    `y` is ``[matrices, rows, out]``, and `stack` are the axes of `view` that index the matrices.
    """
    for flag in view.fills:
        # `elements` evaluates a view's flat index for each matrix. With no offsets and a stride of
        # 1, that index is the flag itself: 1 if out of bounds, else 0.
        no_offsets = tuple(0 * offsets for offsets in view.offsets)
        flag_view = View(no_offsets, start=0, picks=(flag._replace(stride=1),))
        is_outside = elements(flag_view, stack).reshape(*y.shape[:-2], 1, 1)
        # Zero elsewhere, so that a fill value of NaN stays out of the other rows' gradients.
        fill_values = jnp.where(is_outside, jnp.asarray(flag.fill_value, y.dtype), 0)
        row_sums = rows.sum(-1, keepdims=True, dtype=y.dtype)
        y = jnp.where(is_outside, fill_values * row_sums, y)
    return y


def places(stored_layout: Any, use: Use) -> tuple[Any, np.ndarray, np.ndarray] | None:
    """Returns the indices of the stored matrices, rows and columns that a matmul uses.

    For a weight stored as [4, 8, 16], ``x @ w[2, :, :3]`` uses matrix 2, rows 0 to 7 and columns 0
    to 2. A batched matmul has a vector of matrices. Returns None if the matmul uses no such
    submatrices, as when it contracts the axis that was stored as the outputs.
    """
    if use.axes is None:
        return None
    located = stored_layout.find(use.view, use.axes)
    if not located:
        return None
    # Each is a view of indices, which `elements` evaluates along the axes on which it varies.
    matrix_index, row_index, column_index = located
    matrices = elements(matrix_index, use.axes.stack)
    rows = elements(row_index, use.axes.inputs)
    columns = elements(column_index, use.axes.outputs)
    if use.axes.stack:
        matrices = matrices.ravel()
    return matrices, rows.ravel(), columns.ravel()


def _place_shard_of_outputs(stored_layout: Any, use: Use) -> tuple[Any, np.ndarray, Any] | None:
    """Returns the stored matrices, rows and columns that this device uses in a sharded matmul.

    If 16 outputs are split over four devices, device d has the columns ``[0, 1, 2, 3] + 4 * d``.
    Since d is traced, `places` cannot express these. Returns None unless the columns depend on the
    device's position, and on no other dynamic index.
    """
    located = stored_layout.locate(use.view)
    if not located:
        return None
    _, _, column_index = located
    device_picks = column_index.picks
    # Only a pick that is a device's position has `mesh_axes`.
    if not device_picks or not all(pick.mesh_axes for pick in device_picks):
        return None
    # Without these picks, the view is that of the first device.
    mesh_axes = [pick.mesh_axes for pick in device_picks]
    other_picks = tuple(pick for pick in use.view.picks if pick.mesh_axes not in mesh_axes)
    first_device_view = use.view._replace(picks=other_picks)
    on_first_device = places(stored_layout, use._replace(view=first_device_view))
    if on_first_device is None:
        return None
    matrices, rows, columns = on_first_device
    device_offset = sum(pick.indices * pick.stride for pick in device_picks)
    return matrices, rows, columns + device_offset


def multiply_rows(use: Use, stored: Stored, rounding: Rounding, dtype: Any) -> jax.Array:
    """Multiplies a use's input rows by its quantized matrices.

    `rounding` holds the inputs' quantizer and clipping thresholds, and `dtype` is the float model's
    matmul dtype.
    """
    assert use.rows is not None and use.axes is not None  # noqa: PT018
    x = use.rows()
    # The usual case: the use is a submatrix of the stored weight, whose integers are multiplied.
    if submatrix := places(stored.layout, use):
        return multiply(stored, x, submatrix, rounding, use.name, dtype)
    if stored.edition.splits_products and (shard := _place_shard_of_outputs(stored.layout, use)):
        # Packed columns cannot be chosen by a traced index, so a device multiplies them all.
        matrices, rows, columns = shard
        all_columns = matrices, rows, np.arange(stored.codes.shape[-1])
        return multiply(stored, x, all_columns, rounding, use.name, dtype)[..., columns]
    return _multiply_dequantized(use, x, stored, rounding, dtype)


def _multiply_dequantized(
    use: Use, rows: jax.Array, stored: Stored, rounding: Rounding, dtype: Any
) -> jax.Array:
    """Multiplies `rows` by a dequantized weight, for a matmul that does not fit its stored layout.

    An example is ``x @ w.T`` for a weight that was quantized for ``x @ w``. The inputs are still
    quantized, unless the weight has smoothing: their quantizer then applies only to smoothed and
    rotated inputs, so they stay in float.
    """
    assert use.axes is not None
    quantizer, clips = rounding
    is_shard = any(pick.mesh_axes for pick in use.view.picks)
    if is_shard and quantizer is not None and stored.smoothing is not None:
        user_warnings.warn(
            f"{use.name} was not rounded in these shards: it is now sharded differently than when "
            "it was quantized. Its matmuls fall back to dequantized weights and unquantized "
            "activations, which is slower and gives different outputs than in training. Shard the "
            "weight as in training, or gather the full weight with `all_gather`."
        )
    axis_order = (*use.axes.stack, *use.axes.inputs, *use.axes.outputs)
    dequantized = read(use.view.transpose(axis_order), stored, use.name)
    x: Tensor = rows
    if quantizer is not None and stored.smoothing is None:
        x = quantize_activations(quantizer, clips, rows)
    # `mark` labels the matmul with the bit widths of its operands, for `audit`.
    with mark(use.name, dequantized, x):
        return unmarked_matmul(x, dequantized.reshape(*x.shape[:-2], x.shape[-1], -1), dtype)


def _multiply_masked(
    use: Use, stored: Stored, rounding: Rounding, dtype: Any, masked: jax.Array
) -> jax.Array:
    """Multiplies a use's input rows by `masked`, the float values of a weight after DropConnect.

    DropConnect zeroes random weights in training, which cannot be done to rotated, quantized
    values. So the matmul runs in float, on inputs with the quantization error that they will have
    when deployed. They stay exact if they have no quantizer, or if the use fits no stored matrix.
    """
    assert use.rows is not None and use.axes is not None  # noqa: PT018
    x, (quantizer, clips) = use.rows(), rounding
    axis_order = (*use.axes.stack, *use.axes.inputs, *use.axes.outputs)
    matrices = masked.transpose(axis_order).reshape(*x.shape[:-2], x.shape[-1], -1)
    submatrix = places(stored.layout, use)
    if quantizer is None or not submatrix:
        with mark(use.name, stored.codes, x):
            return unmarked_matmul(x, matrices, dtype)
    # `mark` labels the matmul for `audit`, and reads only the bit width of this `Quantized`.
    label = mark(use.name, stored.codes, Quantized(x, x, quantizer.bits))
    if quantizer == BY_ROW:
        with label:
            return multiply_floats(stored, x, matrices, submatrix, dtype)
    x = fake_quantize_inputs(stored, x, submatrix, (quantizer, clips), dtype)
    with label:
        return unmarked_matmul(x, matrices, dtype)


@dataclasses.dataclass(frozen=True)
class _DotLabels:
    """The axes of a `dot_general` of activations x and a weight w, labeled as in an einsum.

    The labels are integers. The weight's axes are labeled by their positions, which the matching
    axes of x share, and the other axes of x by higher numbers.
    """

    of_x: list[int]  # the label of each axis of x
    sizes: dict[int, int]  # by label
    batch: tuple[int, ...]
    contracted: tuple[int, ...]
    free_x: list[int]  # the axes that only x has
    free_w: list[int]  # the axes that only w has
    roles: Axes  # which axes of w index its matrices, their inputs and their outputs


def _label_axes(dimensions: Any, x_shape: Sequence[int], view: View, is_first: bool) -> _DotLabels:
    """Gives each axis of a `dot_general` of activations x and a weight an integer einsum label.

    For x [batch, time, in] times a weight [in, out], the weight's axes are 0 and 1, and those of x
    are 2, 3 and 0. `dimensions` are the equation's dimension numbers, `view` is the weight's, and
    `is_first` means that the weight is the left operand.
    """
    contracted, batch = dimensions  # each is a pair (left, right)
    x_side, w_side = (1, 0) if is_first else (0, 1)
    contracted_w, batch_w = contracted[w_side], batch[w_side]
    paired_x, paired_w = (*contracted[x_side], *batch[x_side]), (*contracted_w, *batch_w)
    weight_axis_of = dict(zip(paired_x, paired_w, strict=True))

    weight_rank = len(view.shape)
    of_x = [weight_axis_of.get(axis, weight_rank + axis) for axis in range(len(x_shape))]
    sizes = dict(enumerate(view.shape)) | dict(zip(of_x, x_shape, strict=True))
    free_x = [label for label in of_x if label >= weight_rank]
    free_w = [axis for axis in range(weight_rank) if axis not in of_x]

    # Along an axis with dynamic indices, as in `experts[ids]`, each matrix has its own matmul too.
    stack = (*batch_w, *sorted(view.picked_axes - {*batch_w}))
    inputs = tuple(axis for axis in contracted_w if axis not in stack)
    outputs = tuple(axis for axis in free_w if axis not in stack)
    roles = Axes(stack, inputs, outputs)
    return _DotLabels(of_x, sizes, batch_w, contracted_w, free_x, free_w, roles)


def _flatten_to_rows(x: jax.Array, labels: _DotLabels) -> jax.Array:
    """Rearranges the activations of a `dot_general` to ``[matrices, rows, in]``.

    If the weight is a single matrix, the first axis is left out: [2, 5, 8] becomes [10, 8] for a
    weight [8, 16]. `labels` identifies the axes by integers, as an einsum does by letters.
    """

    def total_size(axes: Sequence[int]) -> int:
        return math.prod(labels.sizes[axis] for axis in axes)

    stack, inputs, _ = labels.roles
    # Repeat x along the stack axes that only the weight has, so that each matrix gets its rows.
    missing = [axis for axis in stack if axis not in labels.of_x]
    if missing:
        x = jax.lax.broadcast(x, [labels.sizes[axis] for axis in missing])
    current_order = [*missing, *labels.of_x]
    wanted_order = [*stack, *labels.free_x, *inputs]
    x = x.transpose([current_order.index(label) for label in wanted_order])
    stack_shape = [total_size(stack)] if stack else []
    return x.reshape(*stack_shape, total_size(labels.free_x), total_size(inputs))


def _unflatten_result(y: jax.Array, labels: _DotLabels, is_first: bool) -> jax.Array:
    """Gives the result ``[matrices, rows, out]`` of a matmul the axes that `dot_general` returns.

    These are the batch axes, then the left operand's free axes, then the right one's: [10, 16]
    becomes [2, 5, 16] for x [2, 5, 8] times a weight [8, 16]. `labels` identifies the axes by
    integers, as an einsum does by letters. `is_first` means that the weight is the left operand.
    """
    current_order = [*labels.roles.stack, *labels.free_x, *labels.roles.outputs]
    y = y.reshape([labels.sizes[label] for label in current_order])
    free = [*labels.free_w, *labels.free_x] if is_first else [*labels.free_x, *labels.free_w]
    # A contracted axis with dynamic indices was treated as a stack axis, and is still to be summed.
    to_sum = [label for label in current_order if label in labels.contracted]
    wanted_order = [*to_sum, *labels.batch, *free]
    y = y.transpose([current_order.index(label) for label in wanted_order])
    return y.sum(range(len(to_sum))) if to_sum else y


def restate_dot(
    dimensions: Any,
    x: jax.Array,
    name: str,
    view: View,
    dtype: Any,
    masked: jax.Array | None,
    *,
    is_first: bool,
) -> Product:
    """Restates a `dot_general` of activations `x` and a weight as ``rows @ matrices``.

    The quantized matmul accepts only that form. For example, ``einsum("bthd,hdo->bto", x, w)``
    becomes rows [b * t, h * d] times a matrix [h * d, o], and its result is reshaped to [b, t, o].

    `dimensions` are the equation's dimension numbers, and `is_first` means that the weight is the
    left operand. `masked` holds the weight's values after DropConnect, if any.
    """
    contracted, batch = dimensions  # each is a pair (left, right)
    contracted_x = contracted[1] if is_first else contracted[0]
    labels = _label_axes(dimensions, x.shape, view, is_first)
    rows = _flatten_to_rows(x, labels)
    use = Use(name, view, labels.roles, x=rows, rows=lambda: rows, contraction=(x, contracted_x))

    def run(stored: Stored, rounding: Rounding) -> jax.Array:
        """Multiplies the rows by the quantized weight, and restores the result's axes."""
        stored_order = _order_as_stored(stored, view, labels.contracted)
        if stored_order != sorted(stored_order):
            # The matmul flattens its inputs in another order than the weight did, such as (d, h)
            # for (h, d). Start again in the weight's order: transposing the inputs keeps their
            # sharding, unlike permuting their elements.
            reordered = [tuple(axes[n] for n in stored_order) for axes in contracted]
            product = restate_dot(
                (reordered, batch), x, name, view, dtype, masked, is_first=is_first
            )
            return product.run(stored, rounding)
        if masked is None:
            y = multiply_rows(use, stored, rounding, dtype)
            y = _fill_matrices(y, rows, view, labels.roles.stack)
        else:
            y = _multiply_masked(use, stored, rounding, dtype, masked)
        return _unflatten_result(y, labels, is_first)

    return Product(use, run)


def _order_as_stored(stored: Stored, view: View, axes: Sequence[int]) -> list[int]:
    """Returns the permutation that puts a view's contracted `axes` in the order of the stored rows.

    If a weight [heads, size, out] is stored as [heads * size, out], the axes (1, 0) give [1, 0],
    and (0, 1) give [0, 1]. Where the order cannot be found, it is the identity.
    """
    positions = range(len(axes))
    located = stored.layout.locate(view) if stored.layout and len(axes) > 1 else None
    if not located:
        return [*positions]
    _, row_index, _ = located
    # The further out an axis is, the wider is the range of stored rows that it spans.
    spans = [np.ptp(row_index.offsets[axis]) for axis in axes]
    return sorted(positions, key=lambda position: -spans[position])


def restate_ragged(
    options: Any, x: jax.Array, name: str, view: View, dtype: Any, group_sizes: Any
) -> Product | None:
    """Restates a mixture of experts' ragged matmul as a batched one; None for unusual axes.

    The rows of `x` ``[rows, in]`` come in consecutive groups of `group_sizes`, one for each matrix
    of the weight. These sizes are traced, but shapes must be static. So each group is padded to
    whole tiles of one length, and each tile is multiplied by the matrix of its group. `options` are
    the equation's params.
    """
    dimensions = options["ragged_dot_dimension_numbers"]
    (contracted_x, contracted_w), (batch_x, _) = dimensions.dot_dimension_numbers
    has_usual_ranks = x.ndim == 2 and len(view.shape) == 3
    # x contracts its axis 1, and the weight has its groups on axis 0.
    has_usual_axes = list(contracted_x) == [1] and list(dimensions.rhs_group_dimensions) == [0]
    has_only_ragged_rows = list(dimensions.lhs_ragged_dimensions) == [0] and not batch_x
    if not (has_usual_ranks and has_usual_axes and has_only_ragged_rows and x.size):
        return None
    rows, slots, group_of_tile = _pad_to_tiles(x, group_sizes)
    num_tiles, tile_rows, _ = rows.shape
    tiled = _view_by_tile(view, group_of_tile)
    if tiled is None or options["group_offset"] is not None:
        return None
    (input_axis,) = contracted_w
    output_axis = 2 if input_axis == 1 else 1
    axes = Axes(stack=(0,), inputs=(input_axis,), outputs=(output_axis,))
    use = Use(name, tiled, axes, x=rows, rows=lambda: rows)

    def run(stored: Stored, rounding: Rounding) -> jax.Array:
        y = multiply_rows(use, stored, rounding, dtype).reshape(num_tiles * tile_rows, -1)
        # Drop the padding. A row in no group has its slot out of bounds, and gets zeros.
        return y.at[slots].get(mode="fill", fill_value=0)

    return Product(use, run)


def _pad_to_tiles(x: jax.Array, group_sizes: Any) -> tuple[jax.Array, jax.Array, jax.Array]:
    """Pads consecutive groups of rows with zeros, so that each fills whole tiles of one length.

    Groups of 3 and 5 rows get tiles of 2 rows. The first group fills slots 0 to 2 of two tiles, and
    the second slots 4 to 8 of the next three.

    Returns:
        The tiles ``[tiles, tile_rows, in]``; the slot of each row of `x` among their rows; and the
        group of each tile, which for a spare tile is the number of groups.
    """
    num_rows, num_groups = len(x), len(group_sizes)
    # With tiles half as long as the mean group, padding adds at most half the rows.
    tile_rows = max(1, num_rows // (2 * num_groups))
    # The number of tiles is static, so it allows for a partial one in each nonempty group.
    max_partial_tiles = min(num_groups, num_rows) if tile_rows > 1 else 0
    num_tiles = num_rows // tile_rows + max_partial_tiles
    num_slots = num_tiles * tile_rows

    group_ends = jnp.cumsum(group_sizes)
    tiles_per_group = -(-group_sizes // tile_rows)  # rounded up
    group_starts = group_ends - group_sizes
    first_tiles = jnp.cumsum(tiles_per_group) - tiles_per_group

    row = jnp.arange(num_rows)
    group = jnp.searchsorted(group_ends, row, side="right")
    is_in_group = group < num_groups  # the groups may end before the last row
    slots = first_tiles[group] * tile_rows + row - group_starts[group]
    slots = jnp.where(is_in_group, slots, num_slots)  # out of bounds, and so dropped
    padded = jnp.zeros((num_slots, x.shape[1]), x.dtype).at[slots].set(x, mode="drop")
    tiles = padded.reshape(num_tiles, tile_rows, -1)

    tile_ends = first_tiles + tiles_per_group
    group_of_tile = jnp.searchsorted(tile_ends, jnp.arange(num_tiles), side="right")
    return tiles, slots, group_of_tile


def _view_by_tile(view: View, group_of_tile: jax.Array) -> View | None:
    """Returns the view ``weight[group_of_tile]`` of a stack of matrices; None if there is none."""
    num_tiles, matrix_shape = len(group_of_tile), view.shape[1:]
    repeated = view.broadcast((num_tiles, *view.shape), (1, 2, 3))  # [tiles, groups, *matrix]
    # A dynamic slice of length 1 along the groups, which starts at each tile's own group.
    picked = repeated.pick({1: group_of_tile.reshape(-1, 1, 1, 1)}, (num_tiles, 1, *matrix_shape))
    if picked is None:
        return None
    return picked.reshape((num_tiles, *matrix_shape))
