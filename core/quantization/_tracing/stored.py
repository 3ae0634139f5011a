"""A quantized weight: its matmuls, and the dequantized values of any view of it.

With smoothing factors s and a block-diagonal Hadamard matrix H, the codes are in another basis,

    W = diag(s) H (codes * scale),      x W = ((x * s) H) (codes * scale),

in which neither the weight nor its inputs have outliers. For a matrix with zeros, H is the
identity; see `rotation`.

Terms:

    rows     of a weight, its inputs; of activations, examples or tokens
    columns  of a weight, its outputs, or the embeddings of a table
    mark     the name scope that labels a matmul with its bit widths, for `audit`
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
from ...kernels import integers
from ...kernels.cpp.lines import WIDE
from ...kernels.matmul import packed
from ...kernels.matmul.layout import GROUP, PackedCodes
from ...kernels.matmul.operands import Source
from ...kernels.matmul.smoothing import Smoothing, factors_of, split, with_factors
from ..formats._runtime_format import RuntimeFormat
from ..formats._stepped import Stepped
from ..granularity import CHANNEL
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
    smoothing: Smoothing | None = None
    """``[..., in]``, the factors s by which inputs are multiplied, and any switch of H."""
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
class StoredWithFloats(StoredWithClips):
    """In training, a weight that is used in float while it is a buffer; see `constants`."""

    floats: jax.Array = dataclasses.field(kw_only=True)
    """The original parameter."""
    is_buffer: jax.Array = dataclasses.field(kw_only=True)
    """``[]`` bool."""

    def read_floats(self, view: View) -> jax.Array:
        """Returns the elements of a view of the original parameter."""
        return fill(self.floats.ravel()[elements(view, range(len(view.shape)))], view)


@jax.tree_util.register_dataclass
@dataclasses.dataclass(frozen=True)
class StoredInFormat(Stored):
    """A stored weight whose codes and scales another runtime can store exactly."""

    quantizer: RuntimeFormat = dataclasses.field(kw_only=True, metadata=_STATIC)
    """The runtime's format."""


def is_stored(leaf: Any) -> bool:
    """Whether a node of a tree is a `Stored` weight, for ``is_leaf``."""
    return isinstance(leaf, Stored)


def attach_clips(stored: Stored, clips: Params) -> Stored:
    """Returns a weight that carries the clipping thresholds of its inputs, if there are any."""
    fields: dict[str, Any] = {**vars(stored), "clips": clips}
    kind = type(stored) if isinstance(stored, StoredWithClips) else StoredWithClips
    return kind(**fields) if clips else stored


def input_clips(stored: Stored) -> Params:
    """Returns the input clipping thresholds that `attach_clips` stored; empty if none."""
    return stored.clips if isinstance(stored, StoredWithClips) else {}


def is_fused(quantizer: Quantizer | None) -> bool:
    """Whether the native matmul kernels can apply this activation quantizer themselves."""
    return quantizer == BY_ROW or (isinstance(quantizer, Stepped) and quantizer.blocks == CHANNEL)


def count_stepped_bits(quantizer: Quantizer | None) -> int:
    """Returns the bit width of a `Stepped` input quantizer, or 0 for any other.

    The native matmul kernel receives this number as `Inputs.stepped_bits`; see calls.h.
    """
    return quantizer.bits if isinstance(quantizer, Stepped) else 0


class _Matrix(NamedTuple):
    """One matrix of a `Stored`; arrays have an extra leading axis under `vmap`."""

    codes: Quantized
    smoothing: Smoothing | None
    numbers: jax.Array | None
    source: Source | None = None  # of one whole packed matrix of a stack


def hadamard(size: int) -> np.ndarray:
    """Sylvester's symmetric matrix of ones and minus ones; `size` is a power of two."""
    factors = [np.array([[1, 1], [1, -1]], np.float32)] * (size.bit_length() - 1)
    return functools.reduce(np.kron, factors, np.ones((1, 1), np.float32))


def rotate(x: jax.Array, size: int, is_rotated: jax.Array | None = None) -> jax.Array:
    """The unnormalized Hadamard transform of blocks of `size` elements along the last axis.

    `is_rotated` ``[..., 1]`` has flags for the leading axes of `x`, which stays as it is for 0.
    """
    if size == 1:
        return x
    blocks = x.reshape(*x.shape[:-1], x.shape[-1] // size, size)  # each axis keeps its sharding
    rotated = jnp.matmul(blocks, hadamard(size).astype(x.dtype), precision="highest")
    return _switch(is_rotated, rotated.reshape(x.shape), x)


def _switch(is_rotated: jax.Array | None, rotated: Any, plain: Any) -> Any:
    """Selects by flags ``[..., 1]`` for the leading axes; without flags, all is rotated."""
    if is_rotated is None:
        return rotated
    new_axes = range(is_rotated.ndim, jnp.ndim(rotated))
    return jnp.where(jnp.expand_dims(is_rotated, new_axes), rotated, plain)


def rotate_as_kernel(x: jax.Array, smoothing: Smoothing, size: int) -> jax.Array:
    """Smooths and rotates inputs ``[..., rows, in]``, (x * s) H, exactly as the native kernel does.

    A matmul with H would add in another order than the kernel in rows.h, and so differ in the last
    bit. `smoothing` is s, ``[..., in]``, and `size` the block size of H.
    """
    factors, is_rotated = split(smoothing)
    # The barrier keeps the compiler from fusing the product into the first sum.
    x = smoothed = jax.lax.optimization_barrier(x.astype(factors.dtype) * factors[..., None, :])
    # The fast Hadamard transform: each stage adds and subtracts elements 2^stage apart.
    for stage in range(size.bit_length() - 1):
        pairs = x.reshape(*x.shape[:-1], -1, 2, 2**stage)
        low, high = pairs[..., 0, :], pairs[..., 1, :]
        x = jnp.stack([low + high, low - high], axis=-2).reshape(x.shape)
    return _switch(is_rotated, x, smoothed)


def _square_of_rotation(smoothing: Smoothing, rotation: int) -> Any:
    """Returns the number n with H H = n I; with a switch, ``[..., 1]``."""
    _, is_rotated = split(smoothing)
    return _switch(is_rotated, rotation, 1)


def basis_blocks(smoothing: Smoothing, rotation: int) -> jax.Array:
    """The blocks on the diagonal of diag(s) H, ``[..., in / rotation, rotation, rotation]``."""
    factors, is_rotated = split(smoothing)
    by_block = factors.reshape(*factors.shape[:-1], -1, rotation, 1)
    rotated, plain = (
        by_block * jax.lax.broadcast_to_rank(matrix, by_block.ndim)
        for matrix in (hadamard(rotation), np.eye(rotation, dtype=np.float32))
    )
    return _switch(is_rotated, rotated, plain)


def to_code_basis(matrices: jax.Array, smoothing: Smoothing | None, rotation: int) -> jax.Array:
    """Smooths and rotates matrices ``[..., in, out]`` for quantizing: H diag(1 / s) W / size."""
    if smoothing is None:
        return matrices
    divisors = factors_of(smoothing) * _square_of_rotation(smoothing, rotation)
    # The small blocks take the factors, which saves a pass over the matrices.
    inverse = basis_blocks(with_factors(smoothing, 1 / divisors), rotation).mT
    # Multiplied from the left, the matrices need no transposition.
    # The stack keeps its axes: merging them with the inputs would gather a sharded weight.
    blocks = matrices.reshape(*matrices.shape[:-2], -1, rotation, matrices.shape[-1])
    with jax.named_scope(WEIGHT_BASIS):
        return jnp.matmul(inverse, blocks, precision="highest").reshape(matrices.shape)


def from_code_basis(matrices: jax.Array, smoothing: Smoothing | None, rotation: int) -> jax.Array:
    """Undoes `to_code_basis`."""
    if smoothing is None:
        return matrices
    factors, is_rotated = split(smoothing)
    return rotate(matrices.mT, rotation, is_rotated).mT * factors[..., None]


def find_unused_inputs(smoothing: Smoothing) -> jax.Array:
    """Returns a mask ``[..., in]`` of the inputs whose weights were all zero.

    Such an input's smoothing factor is 2^-`UNUSED_HALVINGS` times the largest one.
    """
    magnitudes = jnp.abs(factors_of(smoothing))
    margin = 4  # powers of two, for factors that fine-tuning has changed since
    return magnitudes < magnitudes.max(-1, keepdims=True) * 2.0 ** (margin - UNUSED_HALVINGS)


def show_non_finite(codes: Quantized, floats: jax.Array) -> Quantized:
    """Sets the scale to NaN for each output whose `floats` ``[..., rows, out]`` are not finite.

    `codes` were quantized from `floats`. Integers cannot hold NaN, and the maximum from which a
    scale comes may skip it on a CPU. Without this, a diverged weight would give finite outputs.
    """
    is_finite = jnp.isfinite(floats).all(-2, keepdims=True)
    # A scale that several outputs or matrices share is NaN if any of them is not finite.
    full_rank_shape = (1,) * (is_finite.ndim - codes.scale.ndim) + codes.scale.shape
    shared_axes = tuple(axis for axis, size in enumerate(full_rank_shape) if size == 1)
    is_finite = is_finite.all(shared_axes, keepdims=True)
    scale = jnp.where(is_finite, codes.scale.reshape(full_rank_shape), jnp.nan)
    return codes.replace(codes.codes, scale.reshape(codes.scale.shape))


def quantize_activations(quantizer: Quantizer, clips: Params, x: jax.Array) -> Quantized:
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
    can multiply the full matrix: for rows [1, 2] of four, [a, b] becomes [0, a, b, 0].
    """
    if np.array_equal(rows, np.arange(inputs)):
        return x
    is_contiguous = np.array_equal(rows, rows[0] + np.arange(len(rows)))
    if is_contiguous:  # padding is cheaper than a scatter
        zeros_before, zeros_after = rows[0], inputs - 1 - rows[-1]
        return jnp.pad(x, [(0, 0)] * (x.ndim - 1) + [(zeros_before, zeros_after)])
    return jnp.zeros((*x.shape[:-1], inputs), x.dtype).at[..., rows].set(x, unique_indices=True)


def multiply(
    stored: Stored,
    x: jax.Array,
    places: tuple[Any, np.ndarray, np.ndarray],
    rounding: tuple[Quantizer | None, Params],
    name: str,
    dtype: Any,
) -> jax.Array:
    """Computes ``x @ weight[matrices][..., rows, :][..., columns]`` from the quantized weight.

    Args:
        stored: the quantized weight.
        x: ``[tokens, in]`` for one matrix, or ``[number, tokens, in]`` for that many.
        places: the indices of the matrices, ``[]`` or ``[number]``, and of their rows and columns.
        rounding: the quantizer of `x`, or None to leave it in float, and its clipping thresholds.
        name: the weight's path, which labels the matmul for `audit`.
        dtype: the dtype in which the float model multiplies.
    """
    matrices, rows, columns = places
    quantizer, clips = rounding
    # Packed codes can be sliced only to whole blocks of columns; the exact ones are selected last.
    matrix, columns = _narrow(_choose(stored, matrices), columns)
    # The rotation mixes the rows, so all are multiplied, with zero inputs for those not wanted.
    x = widen(x, rows, stored.codes.shape[-2])
    # `mark` reads only the bit width of this `Quantized`.
    inputs_for_label = x if quantizer is None else Quantized(x, x, quantizer.bits)
    with mark(name, stored.codes, inputs_for_label):
        y = _multiply(matrix, x, clips, quantizer, stored.rotation, dtype)
    has_all_columns = np.array_equal(columns, np.arange(y.shape[-1]))
    return y if has_all_columns else y[..., columns]


def multiply_floats(
    stored: Stored,
    x: jax.Array,
    floats: jax.Array,
    places: tuple[Any, np.ndarray, np.ndarray],
    dtype: Any,
) -> jax.Array:
    """Computes ``x @ floats``, with `x` quantized `BY_ROW` as `multiply` would quantize it.

    `floats` ``[..., rows, columns]`` stand for the submatrix of `stored` at `places`. They are
    rotated, where `fake_quantize_inputs` rotates `x` back: a loop can do that once for all steps.
    The gradients are those of the float matmul, as in `multiply`.
    """
    matrices, rows, _ = places
    matrix, num_inputs = _choose(stored, matrices), stored.codes.shape[-2]
    padded_x, padded = widen(x, rows, num_inputs), widen(floats.mT, rows, num_inputs).mT
    padded_x, padded, matrix = jax.lax.stop_gradient((padded_x, padded, matrix))
    with mark("", x, x):  # The empty name keeps `audit` from counting it as the weight's matmul.
        rotated = to_code_basis(padded, matrix.smoothing, stored.rotation)
    rotated = rotated.astype(dtype if dtype == jnp.bfloat16 else matrix.codes.scale.dtype)
    multiply_matrix = functools.partial(_multiply_rotated_floats, stored.rotation)
    multiply_all = multiply_matrix if x.ndim == 2 else jax.vmap(multiply_matrix)
    y = multiply_all(padded_x, rotated, matrix.codes, matrix.smoothing)
    return _with_gradients_of_matmul(dtype, y, x, floats)


@functools.partial(lasting_jvp, nondiff_argnums=(0,))
def _with_gradients_of_matmul(dtype: Any, y: jax.Array, x: jax.Array, floats: jax.Array) -> Any:
    """Returns `y`, with the derivatives of ``x @ floats`` in the model's `dtype`."""
    del dtype, x, floats
    return y


@_with_gradients_of_matmul.defjvp
def _with_gradients_of_matmul_jvp(dtype: Any, primals: Any, tangents: Any) -> Any:
    def attach(y: jax.Array, x: jax.Array, floats: jax.Array) -> jax.Array:
        return with_gradients_of(y, in_model_dtype(jnp.matmul, dtype)(x, floats).astype(y.dtype))

    return jax.jvp(attach, primals, tangents)


def _multiply_rotated_floats(
    rotation: int, x: jax.Array, floats: jax.Array, weight: Quantized, smoothing: Smoothing | None
) -> jax.Array:
    """Quantizes `x` ``[rows, in]``, and multiplies it by `floats` in the basis of `weight`."""
    return packed.round_and_multiply_floats(
        x,
        floats,
        weight.codes,
        weight.scale,
        smoothing=smoothing,
        rotation=rotation,
        rounding=quantize_inputs,
    )


def fake_quantize_inputs(
    stored: Stored,
    x: jax.Array,
    places: tuple[Any, np.ndarray, np.ndarray],
    rounding: tuple[Quantizer, Params],
    dtype: Any,
) -> jax.Array:
    """Returns `x` with the quantization error that `multiply` would give it, as floats.

    The inputs are rotated, quantized and rotated back, so they can multiply a dequantized weight.
    `places` are the indices of the stored matrices, rows and columns that `x` is to multiply.
    """
    matrices, rows, _ = places
    quantizer, clips = rounding
    smoothing, rotation = _choose(stored, matrices).smoothing, stored.rotation
    padded = widen(x, rows, stored.codes.shape[-2])
    rotated = smooth_and_rotate(padded, smoothing, rotation, dtype)
    if quantizer.blocks == CHANNEL:
        # Such a quantizer has a scale for each column. Inputs need one for each token, or row.
        quantized = quantizer.apply(clips, rotated.mT).mT
    else:
        quantized = quantizer.apply(clips, rotated)
    if smoothing is not None:  # Without it, the inputs were not rotated either.
        # Undo the rotation and the smoothing.
        factors, is_rotated = split(smoothing)
        divisors = factors * _square_of_rotation(smoothing, rotation)
        quantized = rotate(quantized, rotation, is_rotated) / divisors[..., None, :]
        # Inputs whose weights were all zero keep their exact values. Dividing by their tiny
        # smoothing factors would blow up their errors, and so the gradients of their weights.
        quantized = jnp.where(find_unused_inputs(smoothing)[..., None, :], padded, quantized)
    if not np.array_equal(rows, np.arange(quantized.shape[-1])):
        quantized = quantized[..., rows]
    # As in `multiply`, a quantizer that the kernel applies has straight-through gradients.
    return with_gradients_of(quantized, x) if is_fused(quantizer) else quantized


def read(view: View, stored: Stored, name: str, *, for_gradients: bool = False) -> jax.Array:
    """Returns the dequantized elements of a view of a weight; a lookup unpacks only what it needs.

    Elements that a gather took out of bounds get its fill value. `name` labels the read for
    `audit`. With `for_gradients`, only a backward pass needs the values, so they may come from
    `Stored.numbers`, which need no unpacking.
    """
    values = fill(_read_elements(view, stored, name, for_gradients), view)
    if isinstance(stored, StoredWithFloats):
        return jnp.where(stored.is_buffer, stored.read_floats(view), values)
    return values


def _read_elements(view: View, stored: Stored, name: str, for_gradients: bool) -> jax.Array:
    """Dequantizes the elements of a view, without the fill values of out-of-bounds gathers.

    An embedding table is stored as [width, vocabulary], so ``table[tokens]`` selects whole columns,
    and only these are dequantized. A view that is not made of columns dequantizes the full weight,
    and indexes it. With `for_gradients`, columns come from `Stored.numbers` if there are any.
    """
    assert stored.layout is not None
    axes = range(len(view.shape))
    # Three views of indices: the stored matrix, row and column of each element.
    located = stored.layout.locate(view)
    if located is None or not _takes_whole_columns(*located):
        with mark(name, stored.codes, None):
            flat_parameter = stored.layout.restore(dequantize_all(stored)).ravel()
            return flat_parameter[elements(view, axes)]

    matrix_index, row_index, column_index = located
    # In the lookup, `row_axes` is the embedding's axis, and `column_axes` are those of the tokens.
    row_axes = sorted(moving_axes(row_index))
    column_axes = [axis for axis in axes if axis not in row_axes]
    # `elements` evaluates a view of indices along the given axes.
    matrices = elements(matrix_index, column_axes)
    columns = elements(column_index, column_axes)
    if for_gradients and stored.numbers is not None:
        values = _take(stored.numbers, matrices, columns)  # [*column_axes, in]
    else:
        values = _restore_columns(stored, matrices, columns, name)

    rows = elements(row_index, row_axes)
    is_prefix = np.array_equal(rows, np.arange(np.size(rows)))  # then a slice replaces the gather
    values = values[..., : len(rows)] if is_prefix else values[..., rows]
    return values.transpose(np.argsort([*column_axes, *row_axes]))  # to the view's order of axes


def dequantize_all(stored: Stored) -> jax.Array:
    """The dequantized weight ``[..., in, out]``, with smoothing and rotation undone."""
    assert stored.layout is not None
    numbers = from_code_basis(dequantize(stored.codes), stored.smoothing, stored.rotation)
    if stored.numbers is not None:
        # In training, packed values carry no gradients; `Stored.numbers` does.
        numbers = with_gradients_of(numbers, stored.numbers)
    # Drop the rows that pad the last group.
    return numbers[..., : stored.layout.matrices[-2], :]


def _takes_whole_columns(matrices: View, rows: View, columns: View) -> bool:
    """Whether a view takes the same static rows of each column that it selects, as a lookup does.

    The arguments hold the stored matrix, row and column index of each of the view's elements.
    """
    if rows.picks:
        return False
    # No axis of the view may step through rows and through columns or matrices at once.
    axes_selecting_columns = moving_axes(matrices) | moving_axes(columns)
    return axes_selecting_columns.isdisjoint(moving_axes(rows))


def _restore_columns(stored: Stored, matrices: Any, indices: Any, name: str) -> jax.Array:
    """Dequantizes some columns of a weight, and undoes their smoothing and rotation.

    `matrices` and `indices` hold the matrix and column index of each. For a table whose columns are
    embeddings, the tokens ``[batch, time]`` as `indices` give ``[batch, time, in]``.
    """
    with mark(name, stored.codes, None):
        columns = _columns(stored, matrices, indices)
    if stored.smoothing is not None:
        by_column = jax.tree.map(lambda x: x.reshape(-1, x.shape[-1])[matrices], stored.smoothing)
        factors, is_rotated = split(by_column)
        columns = rotate(columns, stored.rotation, is_rotated) * factors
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
    """Returns the columns ``stack[matrices, :, columns]`` of a stack ``[..., in, out]``.

    The stack's leading axes count as one. The result is ``[*shape of the indices, in]``.
    """
    stack = jnp.asarray(stack).reshape(-1, *stack.shape[-2:])
    num_matrices, num_inputs, num_outputs = stack.shape
    flat_columns = matrices * num_outputs + columns
    is_static = not isinstance(flat_columns, jax.Array)
    if is_static and np.array_equal(np.ravel(flat_columns), range(num_matrices * num_outputs)):
        # All columns in order: transpose, since the gradient of a gather is slow. A single matrix
        # drops its stack axis first, because XLA cancels only transposes of the same rank.
        by_column = stack[0].T if num_matrices == 1 else stack.mT
        return by_column.reshape(*np.shape(flat_columns), num_inputs)
    return stack[matrices, :, columns]


def _full_scale(codes: Quantized) -> jax.Array:
    """Returns the scales, broadcast to ``[..., groups, out]``."""
    groups = codes.scale.shape[-2] if codes.scale.ndim > 1 else 1
    return jnp.broadcast_to(codes.scale, (*codes.shape[:-2], groups, codes.shape[-1]))


def _choose(stored: Stored, matrices: Any) -> _Matrix:
    """Selects matrices of a stacked weight, with their scales, smoothing and `numbers`.

    `matrices` index the flattened stack. Of codes [2, 3, in, out], the scalar 4 selects the matrix
    at [1, 1], and a vector of n indices gives arrays with a leading axis of n.
    """
    stack_shape = stored.codes.shape[:-2]
    is_single = jnp.ndim(matrices) == 0
    all_in_order = range(math.prod(stack_shape))
    is_all = isinstance(matrices, np.ndarray) and np.array_equal(matrices, all_in_order)

    def select_matrices(array: jax.Array) -> jax.Array:
        if is_single and not stack_shape:
            return array
        flat_stack = jnp.asarray(array).reshape(-1, *array.shape[len(stack_shape) :])
        return flat_stack if is_all else flat_stack[matrices]

    codes = stored.codes.codes
    if isinstance(codes, PackedCodes):
        # The static shape becomes that of one matrix, since `select_matrices` maps only the arrays.
        codes = cast(jax.Array, dataclasses.replace(codes, shape=codes.shape[-2:]))
    quantized = stored.codes.replace(codes, _full_scale(stored.codes))
    matrix = jax.tree.map(select_matrices, _Matrix(quantized, stored.smoothing, stored.numbers))
    if isinstance(codes, PackedCodes) and stack_shape and is_single:
        # Given the whole stack and the index, a kernel can read the matrix without copying it.
        return matrix._replace(source=Source(codes.lines, codes.steps, matrices))
    return matrix


def _narrow(matrix: _Matrix, columns: np.ndarray) -> tuple[_Matrix, np.ndarray]:
    """Slices a matrix to the output range that covers `columns`, to skip unused outputs.

    Packed codes can only be sliced in whole blocks. Also returns `columns` as indices into the
    slice: with blocks of 32, columns 40 to 49 give the outputs 32 to 63, and the indices 8 to 17.
    """
    codes, outputs = matrix.codes.codes, matrix.codes.shape[-1]
    # The outputs of one packed block: 16 at 8 bits, and 32 at 4 bits.
    block_width = 8 // codes.bits * WIDE if isinstance(codes, PackedCodes) else 1
    first_block, last_block = int(columns.min()) // block_width, int(columns.max()) // block_width
    blocks = slice(first_block, last_block + 1)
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
    """Smooths, rotates and quantizes the inputs, and multiplies them by one matrix or a stack.

    `x` is ``[rows, in]``, or ``[matrices, rows, in]`` for a stack. `quantizer` and `clips` are for
    `x`, `rotation` is the block size of H, and `dtype` the one in which the float model multiplies.
    """
    is_packed = isinstance(matrix.codes.codes, PackedCodes)
    # The native kernel applies `BY_ROW` at any width, but `Stepped` only to whole groups of 32.
    width_fits = quantizer == BY_ROW or x.shape[-1] % GROUP == 0
    if is_packed and (quantizer is None or (is_fused(quantizer) and width_fits)):
        # `_deployed`, the packed matmul, smooths, rotates and quantizes the inputs itself.
        inputs = x
        matmul = functools.partial(_deployed, quantizer, rotation, dtype)
    else:
        inputs = smooth_and_rotate(x, matrix.smoothing, rotation, dtype)
        if quantizer is not None:
            inputs = quantize_activations(quantizer, clips, inputs)
        if matrix.numbers is not None:
            # The backward pass multiplies by `numbers`, which must match the rotated inputs.
            numbers = to_code_basis(matrix.numbers, matrix.smoothing, rotation)
            matrix = matrix._replace(numbers=numbers)
        # The inputs are ready, so the matmul must not smooth, rotate or quantize them again.
        matrix = matrix._replace(smoothing=None)
        if is_packed:
            no_quantizer, no_rotation = None, 1
            matmul = functools.partial(_deployed, no_quantizer, no_rotation, dtype)
        else:
            matmul = functools.partial(_unpacked, dtype)
    if x.ndim == 2:
        return matmul(inputs, matrix)
    if isinstance(inputs, Quantized):
        # `vmap` maps the scales too, so each matrix and row needs its own.
        inputs = inputs.replace(inputs.codes, jnp.broadcast_to(inputs.scale, (*x.shape[:2], 1)))
    return jax.vmap(matmul)(inputs, matrix)


def smooth_and_rotate(
    x: jax.Array, smoothing: Smoothing | None, rotation: int, dtype: Any = None
) -> jax.Array:
    """Computes (x * s) H, which moves inputs ``[..., rows, in]`` to the basis of a weight's codes.

    `smoothing` is s, ``[..., in]``, or None for a weight that is not rotated. `rotation` is the
    block size of H. `dtype` is the one in which the model multiplies; if that has low precision
    anyway, a faster matmul at the default precision may be used.
    """
    if smoothing is None:
        return x

    def in_full_precision(x: jax.Array, smoothing: Any) -> jax.Array:
        factors, is_rotated = split(smoothing)
        return rotate(x * factors[..., None, :], rotation, is_rotated)

    def on_tensor_cores(x: jax.Array, smoothing: Any) -> jax.Array:
        # The default precision keeps all digits of inputs in bfloat16, and at least as many of s.
        blocks = x.reshape(*x.shape[:-1], -1, rotation).swapaxes(-2, -3)  # [..., blocks, rows, in]
        return (blocks @ basis_blocks(smoothing, rotation)).swapaxes(-2, -3).reshape(x.shape)

    fast = on_tensor_cores if rotation > 1 else in_full_precision
    transform = choose_by_dtype(dtype, precise=in_full_precision, fast=fast)
    with mark("", x, x):  # The empty name keeps `audit` from counting it as the weight's matmul.
        return transform(x.astype(factors_of(smoothing).dtype), cast(jax.Array, smoothing))


def quantize_inputs(
    x: jax.Array, smoothing: Smoothing | None, rotation: int
) -> tuple[jax.Array, jax.Array]:
    """Smooths, rotates and quantizes inputs ``[..., rows, in]`` to 8 bits, with per-row scales."""
    rotated = smooth_and_rotate(x, smoothing, rotation)
    quantized = quantize_activations(BY_ROW, {}, rotated.reshape(-1, x.shape[-1]))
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
    `quantizer` is that of the inputs `x` ``[rows, in]``; None multiplies them as they are after the
    rotation. `rotation` is the block size of H, and `dtype` the float model's matmul dtype.
    """
    weight = matrix.codes
    if quantizer is None:
        rotated = smooth_and_rotate(x, matrix.smoothing, rotation, dtype)
        return unmarked_matmul(rotated, weight, dtype)

    def matmul_in_xla(weight: Quantized, smoothing: Smoothing | None, x: jax.Array) -> jax.Array:
        """Does the kernel's work in plain JAX: unpacks, rotates, quantizes and multiplies."""
        unpacked = cast(PackedCodes, weight.codes).unpack_for_product(x)
        x = x.astype(weight.scale.dtype)
        by_matmul = functools.partial(smooth_and_rotate, x, smoothing, rotation, dtype)
        if smoothing is not None and x.size and jax.typeof(x).sharding.mesh.size > 1:
            # Several CPU devices use this fallback, and must get the same codes as one device gets
            # in the kernel. Inputs from a quantized embedding often lie halfway between two codes,
            # where the last bit decides, so the rotation must add in the kernel's order.
            as_kernel = functools.partial(rotate_as_kernel, x, smoothing, rotation)
            rotated = jax.lax.platform_dependent(cpu=as_kernel, default=by_matmul)
        else:
            rotated = by_matmul()
        rows, weight = quantize_activations(quantizer, {}, rotated), weight.replace(unpacked)
        return integers.skip_nan_search(
            lambda codes: unmarked_matmul(rows.replace(codes), weight), rows.codes
        )

    return packed.round_and_multiply(
        x,
        cast(PackedCodes, weight.codes),
        weight.scale,
        Partial(matmul_in_xla, weight, matrix.smoothing),
        smoothing=matrix.smoothing,
        rotation=rotation,
        stepped_bits=count_stepped_bits(quantizer),
        rounding=quantize_inputs if quantizer == BY_ROW else None,
        source=matrix.source,
    )


@_deployed.defjvp
def _deployed_jvp(
    quantizer: Quantizer | None, rotation: int, dtype: Any, primals: Any, tangents: Any
) -> tuple[jax.Array, jax.Array]:
    """Differentiates the packed matmul `_deployed` as a float matmul with the dequantized weight.

    This is the straight-through estimator: quantizing the inputs counts as the identity. `primals`
    are the inputs and the `_Matrix`, and `tangents` their tangents.
    """
    x, matrix = primals
    _, matrix_tangent = tangents
    y = _deployed(quantizer, rotation, dtype, x, matrix)
    weight = matrix.codes
    # Scales [1, out] multiply whole outputs, so their derivative needs no matmul; see below.
    has_output_scales = matrix.numbers is None and len(weight.scale) == 1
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

    _, tangent = jax.jvp(float_matmul, primals, tangents)
    if has_output_scales:
        # `float_matmul` held the weight constant. y is proportional to the scale s: dy = y ds / s.
        tangent += y * (matrix_tangent.codes.scale / weight.scale)
    return y, tangent
