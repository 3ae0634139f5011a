"""Expresses matmuls, ragged matmuls and convolutions of a jaxpr as ``rows @ matrices``.

`rows` are the activations, flattened to ``[rows, in]``, or to ``[matrices, rows, in]`` if several
matrices of a stacked weight each have their own.

Terms:

    product    a matmul, ragged matmul or convolution
    view       a rearranged or sliced parameter, as indices into its flattened elements: `start`,
               plus static `offsets` for each axis, plus picks
    pick       a dynamic index of a view, such as the layer of a scan, the tokens of a lookup or the
               position of a device
    layout     the arrangement of a parameter as a stack of matrices; `Layout.matrices` is their
               shape ``[..., in, out]``
    use        one place where a jaxpr reads a weight; `Use.axes` is set only for a matmul or
               convolution, and names its stack, input and output axes
    stored     a quantized weight with its metadata, as a `Stored`
    codes      quantized integer values; a `Quantized` holds them as `codes`, with their `scale`
    clips      clipping thresholds, which calibration sets and training may learn
    rounding   the pair (input quantizer, its clipping thresholds) of one matmul
    smoothing  factors ``[..., in]`` that multiply a weight's inputs and divide its rows
    numbers    `Stored.numbers`, a dequantized copy that carries a packed weight's gradients in
               training
    edition    the quantization rules of one release, which models trained under it keep
    fills      the picks that flag the elements of an out-of-bounds gather, with its fill value
    method     how a quantized convolution runs: "pixels" quantizes each input pixel once, "patches"
               each patch, and "float" dequantizes the weight
"""

import functools
import math
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
from jax.extend.core import JaxprEqn

from ...guards import user_warnings
from ...jax_tools.jaxprs import bind
from ...kernels import depthwise
from ..convolution import convolve_by
from ..granularity import CHANNEL
from ..native.packed_codes import PackedCodes
from ..quantizer import Params, Quantizer
from ..tensor import Quantized, Tensor, mark, unmarked_matmul
from . import convolutions
from .layouts import Axes, elements
from .stored import BY_ROW, Stored, fake_quantize_inputs, is_fused, multiply, read, round_rows
from .views import View

KINDS = ("dot_general", "ragged_dot_general", *depthwise.CONVOLUTIONS)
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


def arrange(
    equation: JaxprEqn,
    operands: Sequence[Any],
    place: int,
    name: str,
    view: View,
    masked: jax.Array | None = None,
) -> Product | None:
    """Describes a matmul or convolution whose operand `place` is a weight; None if unsupported.

    Under DropConnect, `masked` are the values that are multiplied in place of the weight's codes.
    """
    kind, x = equation.primitive.name, jnp.asarray(operands[1 - place])
    dtype = _dtype(equation)
    if not jnp.issubdtype(x.dtype, jnp.floating):
        x = x.astype(dtype)
    if kind == "dot_general":
        dimensions = equation.params["dimension_numbers"]
        product = _dot(dimensions, x, name, view, dtype, masked, is_first=place == 0)
    # Convolutions and ragged matmuls need the weight as their second operand and no DropConnect. If
    # it was gathered, it must be in or out of bounds as a whole; see `_fill_result`.
    elif place == 0 or masked is not None or any(mark.indices.size > 1 for mark in view.fills):
        return None
    elif kind in depthwise.CONVOLUTIONS:
        product = _convolution(equation.params, x, name, view, dtype)
    else:
        # The third operand holds the number of rows in each group.
        product = _ragged(equation.params, x, name, view, dtype, operands[2])

    def run(stored: Stored, rounding: Rounding) -> jax.Array:
        """Computes the equation's result from the quantized weight, in the equation's dtype."""
        assert product is not None
        if not x.size:
            return jnp.zeros(getattr(equation.outvars[0].aval, "shape"), dtype)  # noqa: B009
        y = product.run(stored, rounding).astype(dtype)
        return y if kind == "dot_general" else _fill_result(y, equation, operands, view)

    return product and Product(product.use, run)


def _fill_result(
    y: jax.Array, equation: JaxprEqn, operands: Sequence[Any], view: View
) -> jax.Array:
    """Corrects a convolution or ragged matmul whose weight came from an out-of-bounds gather.

    Such a gather returns its fill value, so `y` becomes the result for a weight of that value.
    """
    x, _, *others = operands
    for pick in view.fills:
        is_outside, filled = pick.indices.reshape(()), jnp.asarray(pick.fill_value, y.dtype)
        if pick.fill_value and math.isfinite(pick.fill_value):  # for 0 and NaN, y is that value
            (filled,) = bind(equation, [x, jnp.full(view.shape, filled, x.dtype), *others])
        y = jnp.where(is_outside, filled, y)
    return y


def _fill_matrices(y: jax.Array, rows: jax.Array, view: View, stack: Sequence[int]) -> jax.Array:
    """Corrects the results ``[matrices, rows, out]`` of matrices gathered out of bounds.

    Such a matrix holds only the gather's fill value, so each output is that value times the row
    sum.
    """
    for pick in view.fills:
        # A view whose flat index is the pick's flag alone, so that `elements` gives it for each
        # matrix.
        only_pick = View(tuple(0 * axis for axis in view.offsets), 0, (pick._replace(stride=1),))
        is_outside = elements(only_pick, stack).reshape(*y.shape[:-2], 1, 1)
        # Zero elsewhere, so that a fill value of NaN stays out of the other rows' gradients.
        values = jnp.where(is_outside, jnp.asarray(pick.fill_value, y.dtype), 0)
        y = jnp.where(is_outside, values * rows.sum(-1, keepdims=True, dtype=y.dtype), y)
    return y


def _dtype(equation: JaxprEqn) -> Any:
    """The dtype of the first result."""
    return getattr(equation.outvars[0].aval, "dtype")  # noqa: B009, not of every abstract value


def places(stored_layout: Any, use: Use) -> tuple[Any, np.ndarray, np.ndarray] | None:
    """Returns the indices of the stored matrices, rows and columns that a matmul uses.

    Returns None if the matmul does not fit the layout in which the weight was quantized.
    """
    located = use.axes and stored_layout.find(use.view, use.axes)
    if not located or use.axes is None:
        return None
    matrices, rows, columns = map(elements, located, use.axes)
    return matrices.ravel() if use.axes.stack else matrices, rows.ravel(), columns.ravel()


def _place_shard_of_outputs(stored_layout: Any, use: Use) -> tuple[Any, np.ndarray, Any] | None:
    """Like `places`, for a tensor-parallel matmul, in which each device has its own columns."""
    # `located[2]` is the column index. All its dynamic parts (picks) must be device positions.
    located = stored_layout.locate(use.view)
    picks = located[2].picks if located else ()
    if not picks or not all(pick.mesh_axes for pick in picks):
        return None
    # Without these picks, the view is that of the first device; each device then adds its offset.
    mesh_axes = [pick.mesh_axes for pick in picks]
    others = tuple(pick for pick in use.view.picks if pick.mesh_axes not in mesh_axes)
    if not (
        on_first_device := places(stored_layout, use._replace(view=use.view._replace(picks=others)))
    ):
        return None
    matrices, rows, columns = on_first_device
    return matrices, rows, columns + sum(pick.indices * pick.stride for pick in picks)


def _multiply(use: Use, stored: Stored, rounding: Rounding, dtype: Any) -> jax.Array:
    """Multiplies a use's input rows by its quantized matrices.

    `rounding` holds the inputs' quantizer and clipping thresholds, and `dtype` is the float model's
    matmul dtype.
    """
    assert use.rows is not None and use.axes is not None  # noqa: PT018
    x: Tensor = use.rows()
    # The usual case: the use is a submatrix of the stored layout, so it multiplies quantized
    # values.
    if submatrix := places(stored.layout, use):
        return multiply(stored, x, submatrix, rounding, use.name, dtype)
    if stored.edition.splits_products and (shard := _place_shard_of_outputs(stored.layout, use)):
        # Packed columns cannot be chosen by a traced index, so a device multiplies them all.
        matrices, rows, columns = shard
        all_columns = matrices, rows, np.arange(stored.codes.shape[-1])
        return multiply(stored, x, all_columns, rounding, use.name, dtype)[..., columns]
    # The codes are laid out for another matmul of this weight, so this one dequantizes them.
    # Inputs of a smoothed and rotated weight can be quantized only in that basis, so they stay in
    # float here. `rounding[0]` is their quantizer.
    is_shard = any(pick.mesh_axes for pick in use.view.picks)
    if is_shard and rounding[0] is not None and stored.smoothing is not None:
        user_warnings.warn(
            f"{use.name} was not rounded in these shards: it is now sharded differently than when "
            "it was quantized. Its matmuls fall back to dequantized weights and unquantized "
            "activations, which is slower and gives different outputs than in training. Shard the "
            "weight as in training, or gather the full weight with `all_gather`."
        )
    dequantized = read(use.view.transpose(sum(use.axes, ())), stored, use.name)
    if rounding[0] is not None and stored.smoothing is None:
        x = round_rows(rounding[0], rounding[1], x)
    # `mark` labels the matmul with the bit widths of its operands, for `audit`.
    with mark(use.name, dequantized, x):
        return unmarked_matmul(x, dequantized.reshape(*x.shape[:-2], x.shape[-1], -1), dtype)


def _multiply_masked(
    use: Use, stored: Stored, rounding: Rounding, dtype: Any, masked: jax.Array
) -> jax.Array:
    """Like `_multiply`, with the values of the weight's view after DropConnect."""
    assert use.rows is not None and use.axes is not None  # noqa: PT018
    x, (quantizer, clips) = use.rows(), rounding
    matrices = masked.transpose(sum(use.axes, ())).reshape(*x.shape[:-2], x.shape[-1], -1)
    submatrix = places(stored.layout, use)
    if quantizer is None or not submatrix:
        with mark(use.name, stored.codes, x):
            return unmarked_matmul(x, matrices, dtype)
    # The inputs stay floats, with their quantization error. `Quantized(x, x, bits)` only tells
    # `mark`, which labels the matmul for `audit`, their bit width.
    x = fake_quantize_inputs(stored, x, submatrix, (quantizer, clips), dtype)
    with mark(use.name, stored.codes, Quantized(x, x, quantizer.bits)):
        return unmarked_matmul(x, matrices, dtype)


def _dot(
    dimensions: Any,
    x: jax.Array,
    name: str,
    view: View,
    dtype: Any,
    masked: jax.Array | None,
    *,
    is_first: bool,
) -> Product:
    """A `dot_general`, as rows ``[matrices, rows, in]`` times matrices ``[in, out]``.

    Axes have integer labels, as in an einsum: the weight's axes are labeled by their positions, and
    the free axes of `x` by higher numbers. `is_first` means that the weight is the left operand.
    `masked` holds the weight's values after DropConnect, if any.
    """
    contracted, batch = dimensions
    # This slice puts a (left, right) pair in the order (x, w).
    order = slice(None, None, -1 if is_first else 1)
    (contracted_x, contracted_w), (batch_x, batch_w) = contracted[order], batch[order]
    weight_axis_of = dict(zip((*contracted_x, *batch_x), (*contracted_w, *batch_w), strict=True))
    labels = [weight_axis_of.get(axis, len(view.shape) + axis) for axis in range(x.ndim)]
    sizes = dict(enumerate(view.shape)) | dict(zip(labels, x.shape, strict=True))
    free_x = [label for label in labels if label >= len(view.shape)]
    free_w = [axis for axis in range(len(view.shape)) if axis not in labels]
    # Each dynamically indexed matrix has its own matmul.
    stack = (*batch_w, *sorted(view.picked_axes - {*batch_w}))
    inputs, outputs = (tuple(n for n in role if n not in stack) for role in (contracted_w, free_w))

    def total_size(axes: Sequence[int]) -> int:
        return math.prod(sizes[axis] for axis in axes)

    # Repeat x along the stack axes that only the weight has, so that each matrix gets its rows.
    missing = [axis for axis in stack if axis not in labels]
    repeated = jax.lax.broadcast(x, [sizes[axis] for axis in missing]) if missing else x
    rows = repeated.transpose([[*missing, *labels].index(n) for n in (*stack, *free_x, *inputs)])
    stack_shape = [total_size(stack)] if stack else []
    rows = rows.reshape(*stack_shape, total_size(free_x), total_size(inputs))
    use = Use(
        name, view, Axes(stack, inputs, outputs), rows, lambda: rows, contraction=(x, contracted_x)
    )

    def run(stored: Stored, rounding: Rounding) -> jax.Array:
        """Multiplies the rows by the quantized weight, and restores the result's axes."""
        # Start again if the contracted axes are not in the order of the stored rows.
        if (stored_order := _order_as_stored(stored, view, contracted_w)) != [
            *range(len(contracted_w))
        ]:
            # Transposing the inputs keeps their sharding, unlike permuting their elements.
            reordered = [tuple(axes[n] for n in stored_order) for axes in contracted]
            product = _dot((reordered, batch), x, name, view, dtype, masked, is_first=is_first)
            return product.run(stored, rounding)
        order_of_y = [*stack, *free_x, *outputs]
        if masked is None:
            y = _fill_matrices(_multiply(use, stored, rounding, dtype), rows, view, stack)
        else:
            y = _multiply_masked(use, stored, rounding, dtype, masked)
        y = y.reshape([sizes[label] for label in order_of_y])
        # `dot_general` returns the batch axes, then the left operand's free axes, then the right
        # one's.
        first, second = (free_x, free_w)[order]
        # A contracted axis that is indexed dynamically has joined the stack, and is summed here.
        to_sum = [label for label in order_of_y if label in contracted_w]
        y = y.transpose([order_of_y.index(label) for label in (*to_sum, *batch_w, *first, *second)])
        return y.sum(range(len(to_sum))) if to_sum else y

    return Product(use, run)


def _order_as_stored(stored: Stored, view: View, axes: Sequence[int]) -> list[int]:
    """Returns the permutation that sorts a view's contracted axes as the stored rows have them."""
    located = stored.layout.locate(view) if stored.layout and len(axes) > 1 else None
    # The range of stored rows (`located[1]`) that each axis covers; the outermost covers the most.
    spans = [np.ptp(located[1].offsets[axis]) if located else 0 for axis in axes]
    return sorted(range(len(axes)), key=lambda n: -spans[n])


def _ragged(
    options: Any, x: jax.Array, name: str, view: View, dtype: Any, sizes: Any
) -> Product | None:
    """Describes a mixture of experts' ragged matmul as a batched one; None for unusual axes.

    Each group of rows is padded to whole tiles of one length, and each tile picks the matrix of its
    group. Shapes stay static, and padding adds at most half the rows.
    """
    dimensions = options["ragged_dot_dimension_numbers"]
    contracted, batch = dimensions.dot_dimension_numbers
    ranks_and_axes = x.ndim, len(view.shape), *contracted[0], *dimensions.rhs_group_dimensions
    # x is [rows, in] and contracts its axis 1; the weight has three axes, with its groups first.
    is_usual = ranks_and_axes == (2, 3, 1, 0)
    if not is_usual or [*dimensions.lhs_ragged_dimensions, *batch[0]] != [0] or not x.size:
        return None
    # `sizes` has the number of rows of each group. A tile is half as long as the mean group, and
    # each group may need one more tile for its remainder.
    num_groups, tile_rows = len(sizes), max(1, len(x) // (2 * len(sizes)))
    num_tiles = len(x) // tile_rows + (min(num_groups, len(x)) if tile_rows > 1 else 0)
    ends, tiles_of_group = jnp.cumsum(sizes), -(-sizes // tile_rows)
    starts, first_tiles = ends - sizes, jnp.cumsum(tiles_of_group) - tiles_of_group
    row = jnp.arange(len(x))
    group = jnp.searchsorted(ends, row, side="right")  # out of range for rows in no group
    # The position of each row among the padded tiles; rows in no group are dropped.
    slots = jnp.where(
        group < num_groups,
        first_tiles[group] * tile_rows + row - starts[group],
        num_tiles * tile_rows,
    )
    rows = jnp.zeros((num_tiles * tile_rows, x.shape[1]), x.dtype).at[slots].set(x, mode="drop")
    rows = rows.reshape(num_tiles, tile_rows, -1)
    group_of_tile = jnp.searchsorted(
        first_tiles + tiles_of_group, jnp.arange(num_tiles), side="right"
    )
    # View the weight as one matrix for each tile: repeat it, and index its group axis by the tile.
    tiled = view.broadcast((num_tiles, *view.shape), (1, 2, 3))
    tiled = tiled.pick({1: group_of_tile.reshape(-1, 1, 1, 1)}, (num_tiles, 1, *view.shape[1:]))
    tiled = tiled and tiled.reshape((num_tiles, *view.shape[1:]))
    if tiled is None or options["group_offset"] is not None:
        return None
    # The weight contracts its axis 1 or 2; the other of the two, `3 - inputs`, has the outputs.
    (inputs,) = contracted[1]
    use = Use(name, tiled, Axes((0,), (inputs,), (3 - inputs,)), rows, lambda: rows)

    def run(stored: Stored, rounding: Rounding) -> jax.Array:
        y = _multiply(use, stored, rounding, dtype).reshape(num_tiles * tile_rows, -1)
        return y.at[slots].get(mode="fill", fill_value=0)

    return Product(use, run)


def _convolution(options: Any, x: jax.Array, name: str, view: View, dtype: Any) -> Product:
    """Describes a convolution, computed with channels last and a kernel ``[..., in, out]``.

    A method of `convolutions` is used where one applies. Otherwise, inputs with one scale per patch
    become a matmul of patches (im2col), and all others go to XLA's convolution of quantized values.
    """
    options = dict(options)
    # Each lists axis numbers: (batch, channels, *spatial), and for the kernel (out, in, *spatial).
    images, kernel, results = options["dimension_numbers"]
    options["dimension_numbers"] = convolutions.channels_last(x.ndim)
    x = x.transpose(images[0], *images[2:], images[1])
    view = view.transpose((*kernel[2:], kernel[1], kernel[0]))
    groups = options["feature_group_count"]
    window = convolutions.Window.of(options, view.shape[:-2])
    patches = functools.partial(convolutions.gather_patches, x, window)
    # Only an ungrouped convolution is one matmul of patches.
    is_ungrouped = groups == options["batch_group_count"] == 1

    def rows() -> jax.Array:
        return patches().reshape(-1, math.prod(view.shape[:-1]))

    axes = Axes((), tuple(range(x.ndim - 1)), (x.ndim - 1,))
    use = Use(name, view, axes, x, rows if is_ungrouped else None, is_convolved=True)

    def by_method(stored: Stored, rounding: Rounding) -> jax.Array:
        """Convolves by the weight's method of `convolutions`, or else by `without_method`."""
        (quantizer, clips), y = rounding, None
        method = _find_method(stored, use, quantizer)
        if method and quantizer and (submatrix := places(stored.layout, use)):
            y = convolutions.convolve(
                x, stored, method, submatrix, window, (quantizer, clips), name, dtype
            )
        if y is not None:
            return y
        # If a weight's recorded method cannot run here, its inputs stay in float.
        has_float_inputs = stored.convolution == convolutions.FLOAT or (
            stored.convolution and is_fused(quantizer)
        )
        return without_method(stored, (None, {}) if has_float_inputs else rounding)

    def without_method(stored: Stored, rounding: Rounding) -> jax.Array:
        """Convolves as a matmul of patches, or by XLA's convolution."""
        quantizer, clips = rounding
        # For activations, `CHANNEL` means one scale for each row, which is a patch here.
        if quantizer is not None and quantizer.blocks == CHANNEL:
            if not is_ungrouped:
                raise ValueError(
                    f"{name} is the kernel of a grouped convolution, which does not support "
                    "`CHANNEL` scales for its input activations. Use an activation quantizer with "
                    "one scale per tensor (`TENSOR`)."
                )
            y = _multiply(use, stored, rounding, dtype).reshape(
                *jax.eval_shape(patches).shape[:-2], -1
            )
        else:
            inputs = x if quantizer is None else quantizer.codes(clips, x)

            def convolve(x: jax.Array, kernel: jax.Array) -> jax.Array:
                in_kernel_dtype = options | {"preferred_element_type": None}
                return depthwise.bind(x.astype(kernel.dtype), kernel, in_kernel_dtype)

            y = convolve_by(
                convolve, inputs, _kernel(stored, use), groups=groups, name=name, dtype=dtype
            )
        return y

    def run(stored: Stored, rounding: Rounding) -> jax.Array:
        # The result has its channels last, and goes back to the equation's order of axes.
        y = by_method(stored, rounding)
        return y.transpose(np.argsort((results[0], *results[2:], results[1])))

    return Product(use, run)


def _find_method(stored: Stored, use: Use, quantizer: Quantizer | None) -> str:
    """Returns the method of `convolutions` that suits a weight and its input quantizer, or ""."""
    assert stored.layout is not None and use.axes is not None  # noqa: PT018
    # A grouped convolution has no rows of patches, and no method.
    if use.rows is None:
        return ""
    # The method that was chosen with the weight's recipe needs an input quantizer that the native
    # kernel applies itself (`is_fused`).
    if stored.convolution:
        return stored.convolution if is_fused(quantizer) else ""
    codes = stored.codes
    # Otherwise the native kernel needs packed values without smoothing, and at most one scale per
    # output.
    is_plain = stored.smoothing is None and codes.scale.shape[-2:-1] <= (1,)
    is_packed = isinstance(codes.codes, PackedCodes)
    if not (is_plain and is_packed and convolutions.fits_kernel(codes, quantizer)):
        return ""
    method = convolutions.choose_method(stored.layout, use.view, use.axes)
    # `BY_ROW` has one scale for each row of the matmul, which is a whole patch.
    return convolutions.PATCHES if quantizer == BY_ROW and method != convolutions.FLOAT else method


def _kernel(stored: Stored, use: Use) -> Tensor:
    """Returns a convolution kernel: quantized if each output has one scale, else floats.

    Its shape is ``[..., in, out]``.
    """
    codes, submatrix = stored.codes, places(stored.layout, use)
    # Dequantize a weight that is smoothed, that gets its gradients through `numbers`, that has a
    # scale for each group of inputs, or whose stored layout does not fit this use.
    is_plain = stored.smoothing is None and stored.numbers is None
    if not submatrix or not is_plain or codes.scale.shape[-2:-1] > (1,):
        return read(use.view, stored, use.name)
    # Select this use's matrix from the stack, then its rows and columns, each with its scale.
    (matrix, rows, columns), outputs = submatrix, codes.shape[-1]
    kernel = codes.codes.astype(jnp.float32).reshape(-1, *codes.shape[-2:])[matrix]
    scale = jnp.broadcast_to(codes.scale, (*codes.shape[:-2], 1, outputs)).reshape(-1, outputs)
    scale = scale[matrix][columns].reshape(*[1] * (len(use.view.shape) - 1), -1)
    if not np.array_equal(rows, range(len(kernel))) or not np.array_equal(columns, range(outputs)):
        kernel = kernel[rows][:, columns]
    return codes.replace(kernel.reshape(use.view.shape), scale)
