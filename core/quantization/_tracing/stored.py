"""A quantized weight: its matmuls, and the dequantized values of any view of it.

"Codes" are the quantized integer values, and "clips" are learned clipping thresholds.

With smoothing factors s and a block-diagonal Hadamard matrix H, the codes are in another basis,

    W = diag(s) H (codes * scale),      x W = ((x * s) H) (codes * scale),

in which neither the weight nor its inputs have outliers.

Terms:

    view      a rearranged or sliced parameter, as indices into its flattened elements: `start`,
              plus static `offsets` for each axis, plus picks
    pick      a dynamic index of a view, such as the layer of a scan, the tokens of a lookup or the
              position of a device
    layout    the arrangement of a parameter as a stack of matrices; `Layout.matrices` is their
              shape ``[..., in, out]``
    numbers   `Stored.numbers`, a dequantized copy that carries a packed weight's gradients in
              training
    steps     integer multipliers of the scale, one for each group of 32 inputs, in a `Stepped`
              quantizer (that of the `low_bits` policy)
    edition   the quantization rules of one release, which models trained under it keep
    rounding  the pair (input quantizer, its clipping thresholds) of one matmul
    packed    held as `PackedCodes`, the bit-packed form that the native kernels read
    rows      of a weight, its inputs; of activations, examples or tokens
    columns   of a weight, its outputs, or the embeddings of a table
    mark      the name scope that labels a matmul with its bit widths, for `audit`
"""

import dataclasses
import functools
import math
from typing import Any, NamedTuple, cast

import jax
import jax.numpy as jnp
import numpy as np
from jax.tree_util import Partial

from ...jax_tools.jaxprs import WEIGHT_BASIS
from ...jax_tools.lasting_derivatives import lasting_jvp
from ...kernels import library
from ..formats._runtime_format import RuntimeFormat
from ..formats._stepped import Stepped
from ..granularity import CHANNEL
from ..native import few_rows
from ..native.operands import Source
from ..native.packed_codes import GROUP, PackedCodes
from ..precision import choose_by_dtype, in_model_dtype
from ..quantizer import Params, Quantizer, with_gradients_of
from ..quantizers import max_abs
from ..tensor import Quantized, Tensor, dequantize, mark, unmarked_matmul
from .editions import CURRENT_EDITION, Edition
from .layouts import Layout, elements, moving_axes
from .views import View, fill

BY_ROW = max_abs(8, CHANNEL)  # the usual input quantizer; see `is_fused`
UNUSED_HALVINGS = 30  # an input with all-zero weights is scaled by 2^-30; 2^30 overflows no weight
_STATIC = {"static": True}


@dataclasses.dataclass(frozen=True)
class MergedAdapter:
    """The LoRA adapter in a weight W + s A B, by paths below the three matrices' common parent."""

    base: str
    down: str
    up: str
    scale: float


@jax.tree_util.register_dataclass
@dataclasses.dataclass(frozen=True)
class Stored:
    """A quantized weight, with the metadata needed to multiply it and to restore its shape."""

    codes: Quantized
    """``[..., in, out]`` as its matmuls use them; inputs may be padded to whole groups."""
    shape: tuple[int, ...] = dataclasses.field(metadata=_STATIC)
    """The shape of the original parameter."""
    dtype: Any = dataclasses.field(metadata=_STATIC)
    layout: Layout | None = dataclasses.field(default=None, metadata=_STATIC)
    """Maps the axes of the parameter to those of the codes; None infers it from the first use."""
    activation: Quantizer | None = dataclasses.field(default=None, metadata=_STATIC)
    """The input quantizer with which it was deployed."""
    site: str = dataclasses.field(default="", metadata=_STATIC)
    """The name under which the clips of `activation` are kept."""
    smoothing: jax.Array | None = None
    """``[..., in]``, the factors s by which inputs are multiplied."""
    rotation: int = dataclasses.field(default=1, metadata=_STATIC)
    """The block size of the Hadamard transform that follows the smoothing."""
    numbers: jax.Array | None = None
    """In training, the packed codes dequantized, unrotated and unsmoothed, for all gradients."""
    convolution: str = dataclasses.field(default="", metadata=_STATIC)
    """How convolutions take it: "pixels", "patches" or "float"; if empty, XLA gathers patches."""
    edition: Edition = dataclasses.field(default=CURRENT_EDITION.in_files, metadata=_STATIC)
    """The rules by which it was trained, which determine the matmuls with quantized inputs."""
    adapter: MergedAdapter | None = dataclasses.field(default=None, metadata=_STATIC)
    """The LoRA adapter that was merged into it when it was packed; see `lora_packed`."""


@jax.tree_util.register_dataclass
@dataclasses.dataclass(frozen=True)
class StoredWithClips(Stored):
    """A stored weight that carries the learned clips of its inputs."""

    clips: Params = dataclasses.field(default_factory=dict)
    """The parameters of `activation`."""


@jax.tree_util.register_dataclass
@dataclasses.dataclass(frozen=True)
class StoredInFormat(Stored):
    """A stored weight whose codes and scales another runtime can store exactly."""

    quantizer: RuntimeFormat = dataclasses.field(kw_only=True, metadata=_STATIC)
    """The runtime's format."""


def attach_clips(stored: Stored, clips: Params) -> Stored:
    """Returns a weight that carries the clipping thresholds of its inputs, if there are any."""
    fields: dict[str, Any] = {**vars(stored), "clips": clips}
    return StoredWithClips(**fields) if clips else stored


def input_clips(stored: Stored) -> Params:
    """Returns the input clipping thresholds that `attach_clips` stored; empty if none."""
    return stored.clips if isinstance(stored, StoredWithClips) else {}


def is_fused(quantizer: Quantizer | None) -> bool:
    """Whether the native matmul kernels can apply this activation quantizer themselves."""
    return quantizer == BY_ROW or (isinstance(quantizer, Stepped) and quantizer.blocks == CHANNEL)


def count_stepped_bits(quantizer: Quantizer | None) -> int:
    """Returns `Inputs.stepped_bits` of calls.h: a `Stepped` quantizer's bit width, else 0."""
    return quantizer.bits if isinstance(quantizer, Stepped) else 0


class _Matrix(NamedTuple):
    """One matrix of a `Stored`; arrays have an extra leading axis under `vmap`."""

    codes: Quantized
    smoothing: jax.Array | None
    numbers: jax.Array | None
    source: Source | None = None  # of one whole packed matrix of a stack


def hadamard(size: int) -> np.ndarray:
    """Sylvester's symmetric matrix of ones and minus ones; `size` is a power of two."""
    factors = [np.array([[1, 1], [1, -1]], np.float32)] * (size.bit_length() - 1)
    return functools.reduce(np.kron, factors, np.ones((1, 1), np.float32))


def rotate(x: jax.Array, size: int) -> jax.Array:
    """The unnormalized Hadamard transform of blocks of `size` elements along the last axis."""
    if size == 1:
        return x
    blocks = x.reshape(*x.shape[:-1], x.shape[-1] // size, size)  # each axis keeps its sharding
    return jnp.matmul(blocks, hadamard(size).astype(x.dtype), precision="highest").reshape(x.shape)


def rotate_as_kernel(x: jax.Array, smoothing: jax.Array, size: int) -> jax.Array:
    """Computes (x * s) H with the additions of the native kernel, in its order; see rows.h."""
    # The barrier keeps the compiler from fusing the product into the first sum.
    x = jax.lax.optimization_barrier(x.astype(smoothing.dtype) * smoothing[..., None, :])
    # The fast Hadamard transform: each stage adds and subtracts elements 2^stage apart.
    for stage in range(size.bit_length() - 1):
        pairs = x.reshape(*x.shape[:-1], -1, 2, 2**stage)
        low, high = pairs[..., 0, :], pairs[..., 1, :]
        x = jnp.stack([low + high, low - high], axis=-2).reshape(x.shape)
    return x


def basis_blocks(smoothing: jax.Array, rotation: int) -> jax.Array:
    """The blocks on the diagonal of diag(s) H, ``[..., in / rotation, rotation, rotation]``."""
    factors = smoothing.reshape(*smoothing.shape[:-1], -1, rotation, 1)
    return factors * jax.lax.broadcast_to_rank(hadamard(rotation), factors.ndim)


def to_code_basis(matrices: jax.Array, smoothing: jax.Array | None, rotation: int) -> jax.Array:
    """Smooths and rotates matrices ``[..., in, out]`` for quantizing: H diag(1 / s) W / size."""
    if smoothing is None:
        return matrices
    smoothed = matrices * (1 / (smoothing * rotation))[..., None]
    # Multiplied from the left, the matrices need no transposition.
    # The stack keeps its axes: merging them with the inputs would gather a sharded weight.
    blocks = smoothed.reshape(*matrices.shape[:-2], -1, rotation, matrices.shape[-1])
    hadamards = jnp.broadcast_to(hadamard(rotation), (*blocks.shape[:-1], rotation))
    with jax.named_scope(WEIGHT_BASIS):
        return jnp.matmul(hadamards, blocks, precision="highest").reshape(matrices.shape)


def from_code_basis(matrices: jax.Array, smoothing: jax.Array | None, rotation: int) -> jax.Array:
    """Undoes `to_code_basis`."""
    if smoothing is None:
        return matrices
    return rotate(matrices.mT, rotation).mT * smoothing[..., None]


def find_unused_inputs(smoothing: jax.Array) -> jax.Array:
    """Returns a mask ``[..., in]`` of the inputs whose weights were all zero.

    Such an input's smoothing factor is 2^-`UNUSED_HALVINGS` times the largest one.
    """
    magnitudes = jnp.abs(smoothing)
    margin = 4  # powers of two, for factors that fine-tuning has changed since
    return magnitudes < magnitudes.max(-1, keepdims=True) * 2.0 ** (margin - UNUSED_HALVINGS)


def show_non_finite(codes: Quantized, floats: jax.Array) -> Quantized:
    """Sets the scale to NaN for each output whose `floats` ``[..., rows, out]`` are not finite.

    Integers cannot hold NaN, and a CPU's maximum, from which a scale comes, may skip it.
    """
    is_finite = jnp.isfinite(floats).all(-2, keepdims=True)
    # A scale that several outputs or matrices share is NaN if any of them is not finite.
    shape = (1,) * (is_finite.ndim - codes.scale.ndim) + codes.scale.shape
    shared = tuple(axis for axis, size in enumerate(shape) if size == 1)
    is_finite = is_finite.all(shared, keepdims=True)
    scale = jnp.where(is_finite, codes.scale.reshape(shape), jnp.nan)
    return codes.replace(codes.codes, scale.reshape(codes.scale.shape))


def round_rows(quantizer: Quantizer, clips: Params, x: jax.Array) -> Quantized:
    """Quantizes activations ``[..., rows, in]``; `CHANNEL` granularity gives each row a scale."""
    if quantizer.blocks != CHANNEL:
        return quantizer.codes(clips, x)
    # Quantizers expect channels on the last axis, so transpose there and back.
    by_column = quantizer.codes(clips, x.mT)
    return by_column.replace(
        by_column.codes.mT, by_column.scale.mT if by_column.scale.ndim else None
    )


def widen(x: jax.Array, rows: np.ndarray, inputs: int) -> jax.Array:
    """Scatters inputs ``[..., len(rows)]`` into zeros ``[..., inputs]``.

    `rows` are the indices of the weight's rows that a matmul uses. With zeros for the others, it
    can multiply the full matrix.
    """
    if np.array_equal(rows, np.arange(inputs)):
        return x
    if np.array_equal(rows, rows[0] + np.arange(len(rows))):
        return jnp.pad(x, [(0, 0)] * (x.ndim - 1) + [(rows[0], inputs - 1 - rows[-1])])
    return jnp.zeros((*x.shape[:-1], inputs), x.dtype).at[..., rows].set(x, unique_indices=True)


def multiply(
    stored: Stored,
    x: jax.Array,
    places: tuple[Any, np.ndarray, np.ndarray],
    rounding: tuple[Quantizer | None, Params],
    name: str,
    dtype: Any,
) -> jax.Array:
    """Multiplies inputs by a submatrix of a quantized weight; `name` labels it for the audit.

    `x` is ``[rows, in]``, or ``[number, rows, in]`` for as many matrices. `places` are the indices
    of the matrices, ``[]`` or ``[number]``, and of their rows and columns. `dtype` is the one in
    which the float model multiplies.
    """
    (matrices, rows, columns), (quantizer, clips) = places, rounding
    # The matmul runs on all stored rows: the inputs are zero for those that this use leaves out.
    matrix, columns = _narrow(_choose(stored, matrices), columns)
    x = widen(x, rows, stored.codes.shape[-2])
    # `Quantized(x, x, bits)` only tells the label the inputs' bit width.
    with mark(name, stored.codes, x if quantizer is None else Quantized(x, x, quantizer.bits)):
        y = _multiply(matrix, x, clips, quantizer, stored.rotation, dtype)
    return y if np.array_equal(columns, np.arange(y.shape[-1])) else y[..., columns]


def fake_quantize_inputs(
    stored: Stored,
    x: jax.Array,
    places: tuple[Any, np.ndarray, np.ndarray],
    rounding: tuple[Quantizer, Params],
    dtype: Any,
) -> jax.Array:
    """Returns `x` with the quantization error that `multiply` would give it, as floats.

    The inputs are rotated, quantized and rotated back, so they can multiply a dequantized weight.
    """
    (matrices, rows, _), (quantizer, clips) = places, rounding
    smoothing, rotation = _choose(stored, matrices).smoothing, stored.rotation
    padded = widen(x, rows, stored.codes.shape[-2])
    rotated = smooth_and_rotate(padded, smoothing, rotation, dtype)
    if quantizer.blocks == CHANNEL:  # A channel is a row, as in `round_rows`.
        quantized = quantizer.apply(clips, rotated.mT).mT
    else:
        quantized = quantizer.apply(clips, rotated)
    if smoothing is not None:
        # Undo the rotation and the smoothing; H H is `rotation` times the identity. Inputs whose
        # weights were all zero keep their exact values.
        quantized = rotate(quantized, rotation) / (rotation * smoothing[..., None, :])
        # Their tiny factors would blow up the quantization errors, and so the gradients of their
        # weights.
        quantized = jnp.where(find_unused_inputs(smoothing)[..., None, :], padded, quantized)
    if not np.array_equal(rows, np.arange(quantized.shape[-1])):
        quantized = quantized[..., rows]
    # As in `multiply`, a quantizer that the kernel applies has straight-through gradients.
    return with_gradients_of(quantized, x) if is_fused(quantizer) else quantized


def read(view: View, stored: Stored, name: str, *, for_gradients: bool = False) -> jax.Array:
    """Dequantizes a view; a lookup unpacks only its rows.

    Values that only multiply gradients are taken from `Stored.numbers`, which need no unpacking.
    """
    return fill(_read_elements(view, stored, name, for_gradients), view)


def _read_elements(view: View, stored: Stored, name: str, for_gradients: bool) -> jax.Array:
    """Dequantizes the elements of a view; `read` then fills those that are out of bounds.

    A view of whole columns, such as an embedding lookup, dequantizes only these columns. Any other
    view dequantizes the full weight, and indexes it.
    """
    assert stored.layout is not None
    # `locate` gives three views: the matrix, row and column index of each element. `elements`
    # evaluates such a view along some axes, and `moving_axes` are those along which it varies.
    axes, indices = range(len(view.shape)), stored.layout.locate(view)
    if indices is None or not _takes_whole_columns(*indices):
        with mark(name, stored.codes, None):
            return stored.layout.restore(all_numbers(stored)).ravel()[elements(view, axes)]
    matrix_index, row_index, column_index = indices
    row_axes = sorted(moving_axes(row_index))  # the view's axes that run along a column
    other_axes = [axis for axis in axes if axis not in row_axes]
    matrices, column_numbers = (
        elements(matrix_index, other_axes),
        elements(column_index, other_axes),
    )
    if for_gradients and stored.numbers is not None:
        columns = _take(stored.numbers, matrices, column_numbers)
    else:
        columns = _restore_columns(stored, matrices, column_numbers, name)
    rows = elements(row_index, row_axes)
    is_prefix = np.array_equal(rows, np.arange(np.size(rows)))  # all rows but those of padding
    columns = columns[..., : len(rows)] if is_prefix else columns[..., rows]
    return columns.transpose(np.argsort([*other_axes, *row_axes]))


def all_numbers(stored: Stored) -> jax.Array:
    """The dequantized weight ``[..., in, out]``, with smoothing and rotation undone."""
    assert stored.layout is not None
    numbers = from_code_basis(dequantize(stored.codes), stored.smoothing, stored.rotation)
    if stored.numbers is not None:
        # In training, packed values carry no gradients; `Stored.numbers` does.
        numbers = with_gradients_of(numbers, stored.numbers)
    # Drop the rows that pad the last group.
    return numbers[..., : stored.layout.matrices[-2], :]


def _takes_whole_columns(matrices: View, rows: View, columns: View) -> bool:
    """Whether a view takes the same rows of each column that it selects."""
    return not rows.picks and not (moving_axes(matrices) | moving_axes(columns)) & moving_axes(rows)


def _restore_columns(stored: Stored, matrices: Any, indices: Any, name: str) -> jax.Array:
    """Dequantizes selected columns ``[..., in]``, and undoes their smoothing and rotation."""
    with mark(name, stored.codes, None):
        columns = _columns(stored, matrices, indices)
    if stored.smoothing is not None:
        factors = stored.smoothing.reshape(-1, columns.shape[-1])[matrices]
        columns = rotate(columns, stored.rotation) * factors
    if stored.numbers is None:
        return columns
    # In training, packed values carry no gradients; `Stored.numbers` does.
    return with_gradients_of(columns, _take(stored.numbers, matrices, indices))


def _columns(stored: Stored, matrices: Any, columns: Any) -> jax.Array:
    """Dequantizes selected columns ``[..., in]``, which stay in the rotated basis."""
    codes = stored.codes.codes
    is_packed = isinstance(codes, PackedCodes)
    taken = codes.columns(matrices, columns) if is_packed else _take(codes, matrices, columns)
    scale = _take(_full_scale(stored.codes), matrices, columns)
    # Each group's scale is repeated for all of its inputs.
    return taken * jnp.repeat(scale, taken.shape[-1] // scale.shape[-1], axis=-1)


def _take(stack: jax.Array, matrices: Any, columns: Any) -> jax.Array:
    """Returns ``stack[matrices, :, columns]``; by a transpose if that selects all in order."""
    stack = jnp.asarray(stack).reshape(-1, *stack.shape[-2:])
    number, inputs, outputs = stack.shape
    flat = matrices * outputs + columns
    if not isinstance(flat, jax.Array) and np.array_equal(np.ravel(flat), range(number * outputs)):
        # The gradient of a gather is slow. XLA cancels transpositions only of the same rank.
        by_column = stack[0].T if number == 1 else stack.mT
        return by_column.reshape(*np.shape(flat), inputs)
    return stack[matrices, :, columns]


def _full_scale(codes: Quantized) -> jax.Array:
    """Returns the scales, broadcast to ``[..., groups, out]``."""
    groups = codes.scale.shape[-2] if codes.scale.ndim > 1 else 1
    return jnp.broadcast_to(codes.scale, (*codes.shape[:-2], groups, codes.shape[-1]))


def _choose(stored: Stored, matrices: Any) -> _Matrix:
    """Selects matrices of a stacked weight by flat index, with their scales and smoothing."""
    stack = stored.codes.shape[:-2]
    is_all = isinstance(matrices, np.ndarray) and np.array_equal(matrices, range(math.prod(stack)))

    def select_matrices(array: jax.Array) -> jax.Array:
        if not stack and not jnp.ndim(matrices):
            return array
        array = jnp.asarray(array).reshape(-1, *array.shape[len(stack) :])
        return array if is_all else array[matrices]

    codes = stored.codes.codes
    if isinstance(codes, PackedCodes):
        # The static shape becomes that of one matrix, since `select_matrices` maps only the arrays.
        codes = cast(jax.Array, dataclasses.replace(codes, shape=codes.shape[-2:]))
    quantized = stored.codes.replace(codes, _full_scale(stored.codes))
    matrix = jax.tree.map(select_matrices, _Matrix(quantized, stored.smoothing, stored.numbers))
    if isinstance(codes, PackedCodes) and stack and not jnp.ndim(matrices):
        # For a single matrix, also pass the whole stack and the index: a kernel can read it in
        # place.
        return matrix._replace(source=Source(codes.lines, codes.steps, matrices))
    return matrix


def _narrow(matrix: _Matrix, columns: np.ndarray) -> tuple[_Matrix, np.ndarray]:
    """Slices a matrix to the output range that covers `columns`, to skip unused outputs.

    Packed codes can only be sliced in whole blocks. Also returns `columns` as indices into the
    slice.
    """
    codes, outputs = matrix.codes.codes, matrix.codes.shape[-1]
    # The outputs of one packed block: 16 at 8 bits, and 32 at 4 bits.
    block_width = 8 // codes.bits * library.WIDE if isinstance(codes, PackedCodes) else 1
    blocks = slice(int(columns.min()) // block_width, int(columns.max()) // block_width + 1)
    output_range = slice(blocks.start * block_width, min(blocks.stop * block_width, outputs))
    if output_range == slice(0, outputs):
        return matrix, columns
    if isinstance(codes, PackedCodes):
        codes = cast(jax.Array, codes.take_blocks(blocks, output_range))
    else:
        codes = codes[..., output_range]
    numbers = None if matrix.numbers is None else matrix.numbers[..., output_range]
    narrow = matrix.codes.replace(codes, matrix.codes.scale[..., output_range])
    return _Matrix(narrow, matrix.smoothing, numbers), columns - output_range.start


@functools.partial(jax.jit, static_argnums=(3, 4, 5))  # layers of one shape are traced once
def _multiply(
    matrix: _Matrix,
    x: jax.Array,
    clips: Params,
    quantizer: Quantizer | None,
    rotation: int,
    dtype: Any,
) -> jax.Array:
    """Smooths, rotates and quantizes the inputs, and multiplies them by one matrix or a stack."""
    is_packed = isinstance(matrix.codes.codes, PackedCodes)
    # `BY_ROW` (8 bits, one scale per row) takes any width; `Stepped` inputs need whole groups of
    # 32.
    has_groups = quantizer == BY_ROW or x.shape[-1] % GROUP == 0
    if is_packed and (quantizer is None or (is_fused(quantizer) and has_groups)):
        # The native kernel prepares the inputs itself.
        matmul, inputs = functools.partial(_deployed, quantizer, rotation, dtype), x
    else:
        # Prepare the inputs here, and move the gradients' floats to the same rotated basis.
        inputs = smooth_and_rotate(x, matrix.smoothing, rotation, dtype)
        inputs = inputs if quantizer is None else round_rows(quantizer, clips, inputs)
        if matrix.numbers is not None:
            numbers = to_code_basis(matrix.numbers, matrix.smoothing, rotation)
            matrix = matrix._replace(numbers=numbers)
        matrix = matrix._replace(smoothing=None)
        multiply_codes = functools.partial(_deployed, None, 1) if is_packed else _unpacked
        matmul = functools.partial(multiply_codes, dtype)
    if x.ndim == 2:
        return matmul(inputs, matrix)
    if isinstance(inputs, Quantized):
        # `vmap` maps the scales too, so each matrix and row needs its own.
        inputs = inputs.replace(inputs.codes, jnp.broadcast_to(inputs.scale, (*x.shape[:2], 1)))
    return jax.vmap(matmul)(inputs, matrix)


def smooth_and_rotate(
    x: jax.Array, smoothing: jax.Array | None, rotation: int, dtype: Any = None
) -> jax.Array:
    """Computes (x * s) H for inputs ``[..., rows, in]`` of a model that multiplies in `dtype`."""
    if smoothing is None:
        return x

    def in_full_precision(x: jax.Array, smoothing: jax.Array) -> jax.Array:
        return rotate(x * smoothing[..., None, :], rotation)

    def on_tensor_cores(x: jax.Array, smoothing: jax.Array) -> jax.Array:
        # The default precision keeps all digits of inputs in bfloat16, and at least as many of s.
        blocks = x.reshape(*x.shape[:-1], -1, rotation).swapaxes(-2, -3)  # [..., blocks, rows, in]
        return (blocks @ basis_blocks(smoothing, rotation)).swapaxes(-2, -3).reshape(x.shape)

    fast = on_tensor_cores if rotation > 1 else in_full_precision
    transform = choose_by_dtype(dtype, precise=in_full_precision, fast=fast)
    with mark("", x, x):  # no matmul with the weight
        return transform(x.astype(smoothing.dtype), smoothing)


def round_inputs(
    x: jax.Array, smoothing: jax.Array | None, rotation: int
) -> tuple[jax.Array, jax.Array]:
    """Smooths, rotates and quantizes inputs ``[..., rows, in]`` to 8 bits, with per-row scales."""
    rotated = smooth_and_rotate(x, smoothing, rotation)
    quantized = round_rows(BY_ROW, {}, rotated.reshape(-1, x.shape[-1]))
    return quantized.codes.reshape(x.shape), quantized.scale.reshape(*x.shape[:-1], 1)


def _unpacked(dtype: Any, x: Tensor, matrix: _Matrix) -> jax.Array:
    """Multiplies by a matrix whose codes are not bit-packed; the counterpart of `_deployed`."""
    return unmarked_matmul(x, matrix.codes, dtype)


@functools.partial(lasting_jvp, nondiff_argnums=(0, 1, 2))
def _deployed(
    quantizer: Quantizer | None, rotation: int, dtype: Any, x: Any, matrix: _Matrix
) -> jax.Array:
    """Smooths, rotates and quantizes inputs, and multiplies them by a packed matrix.

    A native kernel does all of this in one call where it can; `matmul_in_xla` is the XLA fallback.
    """
    weight = matrix.codes
    if quantizer is None:
        rotated = smooth_and_rotate(x, matrix.smoothing, rotation, dtype)
        return unmarked_matmul(rotated, weight, dtype)

    def matmul_in_xla(weight: Quantized, smoothing: jax.Array | None, x: jax.Array) -> jax.Array:
        """Does the kernel's work in plain JAX: unpacks, rotates, quantizes and multiplies."""
        unpacked = cast(PackedCodes, weight.codes).unpack_for_product(x)
        x = x.astype(weight.scale.dtype)
        by_matmul = functools.partial(smooth_and_rotate, x, smoothing, rotation, dtype)
        if smoothing is not None and x.size and jax.typeof(x).sharding.mesh.size > 1:
            # Several CPU devices must quantize as a single one does in the kernel. Rows of a
            # quantized embedding often lie exactly between two codes, where the order of the
            # additions decides.
            as_kernel = functools.partial(rotate_as_kernel, x, smoothing, rotation)
            rotated = jax.lax.platform_dependent(cpu=as_kernel, default=by_matmul)
        else:
            rotated = by_matmul()
        return unmarked_matmul(round_rows(quantizer, {}, rotated), weight.replace(unpacked))

    codes, scale, smoothing = cast(PackedCodes, weight.codes), weight.scale, matrix.smoothing
    branches = {}
    if quantizer == BY_ROW:
        source = matrix.source
        # Kernels for GPUs and TPUs, by platform, for matmuls with few rows.
        branches = few_rows.branches(x, codes, scale, smoothing, rotation, round_inputs, source)
    # `ROUNDED_INPUTS` tells the CPU kernel to smooth, rotate and quantize `x` itself, with these.
    input_options = smoothing, rotation, count_stepped_bits(quantizer)
    fallback = Partial(matmul_in_xla, weight, smoothing)
    return codes.project(x, scale, library.ROUNDED_INPUTS, fallback, *input_options, **branches)


@_deployed.defjvp
def _deployed_jvp(
    quantizer: Quantizer | None, rotation: int, dtype: Any, primals: Any, tangents: Any
) -> tuple[jax.Array, jax.Array]:
    """Differentiates `_deployed` as the float matmul with the dequantized weight."""
    # Straight-through estimator for every quantizer.
    y, weight = _deployed(quantizer, rotation, dtype, *primals), primals[1].codes
    # The gradient of a scale for each output needs no matmul of its own.
    has_output_scales = primals[1].numbers is None and len(weight.scale) == 1
    matmul = in_model_dtype(jnp.matmul, dtype)

    def float_matmul(x: Tensor, matrix: _Matrix) -> jax.Array:
        """The unquantized matmul whose tangent stands in for that of the packed one."""
        if matrix.numbers is not None:
            # In training, `numbers` are in the basis of the inputs, which then need no rotation.
            return matmul(dequantize(x), matrix.numbers).astype(y.dtype)
        rotated = smooth_and_rotate(dequantize(x), matrix.smoothing, rotation, dtype)
        if has_output_scales:
            return matmul(rotated, weight.codes.astype(y.dtype)) * weight.scale
        return matmul(rotated, dequantize(matrix.codes)).astype(y.dtype)

    tangent = jax.jvp(float_matmul, primals, tangents)[1]
    if has_output_scales:
        # `float_matmul` held the weight constant. y is proportional to the scale s: dy = y ds / s.
        tangent += y * (tangents[1].codes.scale / weight.scale)
    return y, tangent
