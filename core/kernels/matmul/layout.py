"""The layout of weights that stay packed in JAX programs, and their unpacking in XLA.

The outputs of a matrix are split into "blocks" of 16 (`WIDE`) at 8 bits, or of 32 at 4 bits. A
block is stored as "lines" of 64 bytes, each with 4 consecutive inputs for 16 outputs. At 4 bits,
the low and the high nibbles are the two "halves" of a block's outputs. A "step" is an integer
multiplier of the codes, shared by a group of 32 inputs.
"""

from dataclasses import dataclass, field, replace
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from jax.typing import DTypeLike

from ...jax_tools.accelerators import unfused
from ..cpp.lines import WIDE, pack_lines

GROUP = 32  # inputs that share a step


@jax.tree_util.register_dataclass
@dataclass(frozen=True)
class PackedCodes:
    """Codes ``[..., in, out]`` of 4 or 8 bits; in place of the codes of a `Quantized` weight.

    With `steps`, each value is a 4-bit code times its group's integer step, which fits int8:
    per-group scales that keep the product an integer product.
    """

    lines: jax.Array
    """``[..., blocks, lines, 64]`` uint8, see `pack_lines`."""
    shape: tuple[int, ...] = field(metadata={"static": True})
    """The shape of the unpacked codes."""
    bits: int = field(metadata={"static": True})
    """4 or 8."""
    steps: jax.Array | None = None
    """``[..., blocks, in / 32, 32]`` int8 from -15 to 15, for the 32 outputs of each block."""

    @classmethod
    def of(cls, codes: Any, bits: int, steps: Any = None) -> "PackedCodes":
        """Packs integers ``[..., in, out]``, and `steps` ``[..., in / 32, out]``.

        Codes of fewer than 4 bits take 4. At that width, codes [64, 40] need two blocks of 32
        outputs: they become lines [2, 16, 64], and their steps [2, 40] become [2, 2, 32].
        """
        bits = 4 if bits <= 4 else 8
        if steps is not None:
            block_width = 2 * WIDE
            missing_outputs = -steps.shape[-1] % block_width
            padding = [(0, 0)] * (steps.ndim - 1) + [(0, missing_outputs)]
            steps = jnp.pad(jnp.asarray(steps, jnp.int8), padding)
            steps = steps.reshape(*steps.shape[:-1], -1, block_width)  # [..., groups, blocks, 32]
            steps = steps.swapaxes(-2, -3)
        if isinstance(codes, np.ndarray):  # needs no compiling
            return cls(jnp.asarray(pack_lines(codes, bits, np)), codes.shape, bits, steps)
        return cls(_lines(codes, bits, jnp), codes.shape, bits, steps)

    @property
    def ndim(self) -> int:
        """Number of axes of the codes."""
        return len(self.shape)

    def __getitem__(self, index: Any) -> Any:
        """Indexes the first axis: a stack gives a packed matrix, and a matrix unpacked rows.

        Rows are int8 ``[*index.shape, out]``, as for an embedding lookup, and the rest of the
        matrix stays packed. Row 6, for example, is the third input of line 1, in every block.
        """
        if self.ndim > 2:
            return jax.tree.map(lambda stack: stack[index], replace(self, shape=self.shape[1:]))
        lines = jnp.moveaxis(self.lines, 1, 0)[index // 4]  # [..., blocks, 64]
        lines = lines.reshape(*lines.shape[:-1], WIDE, 4)  # [..., blocks, 16 outputs, 4 inputs]
        input_in_line = jnp.reshape(index % 4, (*jnp.shape(index), 1, 1, 1))
        row_bytes = jnp.take_along_axis(lines, input_in_line, axis=-1)[..., 0]
        codes = self._unpack_bytes(row_bytes)  # [..., blocks, outputs of a block]
        if self.steps is not None:
            codes *= jnp.moveaxis(self.steps, 1, 0)[index // GROUP]
        return codes.reshape(*jnp.shape(index), -1)[..., : self.shape[-1]]

    def take_blocks(self, blocks: slice, columns: slice) -> "PackedCodes":
        """Slices a range of output `blocks`; `columns` is the same range, counted in outputs."""
        lines, steps = jax.tree.map(lambda x: x[..., blocks, :, :], (self.lines, self.steps))
        shape = (*self.shape[:-1], columns.stop - columns.start)
        return PackedCodes(lines, shape, self.bits, steps)

    def with_copy(self, unpacked: jax.Array) -> "PackedWithCopy":
        """The same codes, together with the result of `unpack`."""
        return PackedWithCopy(self.lines, self.shape, self.bits, self.steps, unpacked=unpacked)

    def for_training(self, values: jax.Array) -> "PackedWithCopy":
        """Keeps the `values` that were just packed, times their steps, so that none is unpacked."""
        # A GPU's int8 matmul needs the inputs of an output side by side. Behind the barrier, the
        # copy is written so, and the matmul does not transpose each tile that it reads.
        return self.with_copy(unfused(values.astype(jnp.int8)))

    def unpack_steps(self) -> jax.Array | None:
        """The steps ``[..., in / 32, out]``, as `of` takes them."""
        if self.steps is None:
            return None
        by_group = self.steps.swapaxes(-2, -3)
        return by_group.reshape(*by_group.shape[:-2], -1)[..., : self.shape[-1]]

    def astype(self, dtype: DTypeLike) -> jax.Array:
        """Unpacks the values to an array ``[..., in, out]`` of `dtype`, times their steps."""
        *leading, inputs, outputs = self.shape
        # Read the four inputs of an output as one uint32, which XLA moves faster than bytes.
        by_four_inputs = self.lines.reshape(-1, *self.lines.shape[-3:-1], WIDE, 4)
        words = jax.lax.bitcast_convert_type(by_four_inputs, jnp.uint32)
        words = words.swapaxes(1, 2)  # [matrices, lines, blocks, 16]

        # Where each value starts in its word: input 2 of the high half starts at bit 16 + 4.
        input_shifts = 8 * np.arange(4).reshape(1, 1, 4, 1, 1, 1)
        half_shifts = np.arange(0, 8, self.bits).reshape(1, 1, 1, 1, -1, 1)  # 0, and 4 at 4 bits
        shifts = (input_shifts + half_shifts).astype(np.uint32)
        # [matrices, lines, 4 inputs, blocks, halves, 16], which is the order of [..., in, out].
        unsigned = (words[:, :, None, :, None] >> shifts) & (2**self.bits - 1)
        # Values are stored with an offset of half their range.
        codes = unsigned.astype(jnp.int32) - 2 ** (self.bits - 1)

        if self.steps is not None:
            steps = self.steps.reshape(-1, *self.steps.shape[-3:]).swapaxes(1, 2)
            matrices, groups, blocks, block_width = steps.shape
            codes = codes.reshape(matrices, groups, GROUP, blocks, block_width) * steps[:, :, None]
        codes = codes.astype(dtype).reshape(*leading, 4 * self.lines.shape[-2], -1)
        return codes[..., :inputs, :outputs]

    def unpack_in_order(self) -> jax.Array:
        """Unpacks to int8, times the steps, without transposing and without removing the padding.

        The axes are ``[matrices, blocks, groups, lines, halves, 16 outputs, 4 inputs]``, where
        `lines` counts those of one group. Without steps there is one group, and with 8 bits one
        half. A 4-bit matrix [64, 32] with steps gives [1, 1, 2, 8, 2, 16, 4].
        """
        blocks, lines, _ = self.lines.shape[-3:]
        groups = 1 if self.steps is None else self.steps.shape[-2]
        packed = self.lines.reshape(-1, blocks, groups, lines // groups, 1, WIDE, 4)
        # Shifts of 0 and 4 extract the two nibbles of each byte; at 8 bits there is only the 0.
        shifts = np.arange(0, 8, self.bits, dtype=np.uint8).reshape(1, 1, 1, 1, -1, 1, 1)
        unsigned = (packed >> shifts) & (2**self.bits - 1)
        # Values are stored with an offset of half their range.
        codes = (unsigned.astype(jnp.int16) - 2 ** (self.bits - 1)).astype(jnp.int8)
        if self.steps is None:
            return codes
        return codes * self.steps.reshape(-1, blocks, groups, 1, 2, WIDE, 1)

    def unpack_for_product(self, x: jax.Array) -> jax.Array:
        """Unpacks to int8 ``[..., in, out]``, by the faster method for a matmul with `x`.

        `astype` and `unpack` give the same values. On a GPU, `astype` costs a second pass over the
        matrix, unless `x` ``[..., in]`` is a single row.
        """
        is_single_row = x.size == self.shape[-2]
        return self.astype(jnp.int8) if is_single_row else self.unpack()

    def unpack(self) -> jax.Array:
        """Unpacks to int8 ``[..., in, out]``, in the way that suits a matmul of several rows."""
        *leading, inputs, outputs = self.shape

        def by_bytes() -> jax.Array:
            # To [matrices, groups, lines, 4 inputs, blocks, halves, 16 outputs].
            inputs_first = self.unpack_in_order().transpose(0, 2, 3, 6, 1, 4, 5)
            padded = inputs_first.reshape(*leading, 4 * self.lines.shape[-2], -1)
            return padded[..., :inputs, :outputs]

        return jax.lax.platform_dependent(cuda=by_bytes, default=lambda: self.astype(jnp.int8))

    def columns(self, matrices: Any, columns: Any) -> jax.Array:
        """Unpacks ``W[matrices, :, columns]`` to int8 ``[..., in]``; the rest stays packed.

        `matrices` index the flattened stack, and broadcast with `columns`. At 4 bits, column 50 is
        output 18 of block 1, and so lies in the high nibbles of that block's output 2.
        """
        num_blocks, num_lines, _ = self.lines.shape[-3:]
        block_width = 8 // self.bits * WIDE  # 16 outputs at 8 bits, and 32 at 4 bits
        block = matrices * num_blocks + columns // block_width  # counted through all matrices
        by_block = self.lines.reshape(-1, num_lines, WIDE, 4)
        packed = by_block[block, :, columns % WIDE]  # [..., lines, 4 inputs]
        packed = packed.reshape(*jnp.shape(block), 4 * num_lines)[..., : self.shape[-2]]
        if self.bits == 8:
            return self._unpack_bytes(packed)

        is_high = jnp.broadcast_to(columns % block_width >= WIDE, jnp.shape(block))[..., None]
        nibbles = jnp.where(is_high, packed >> 4, packed & 15)
        codes = nibbles.astype(jnp.int8) - 8  # They are stored with an offset of 8.
        if self.steps is None:
            return codes
        steps_by_block = self.steps.reshape(-1, *self.steps.shape[-2:])
        steps = steps_by_block[block, :, columns % block_width]  # [..., groups]
        return codes * jnp.repeat(steps, GROUP, axis=-1)

    def _unpack_bytes(self, lines: jax.Array) -> jax.Array:
        """Unpacks bytes ``[..., blocks, 16]`` to codes ``[..., blocks, outputs of a block]``.

        Codes are stored unsigned, with an offset of 128 at 8 bits, and of 8 at 4 bits.
        """
        if self.bits == 8:
            return (lines.astype(jnp.int16) - 128).astype(jnp.int8)
        return jnp.concatenate([lines & 15, lines >> 4], axis=-1).astype(jnp.int8) - 8


@jax.tree_util.register_dataclass
@dataclass(frozen=True)
class PackedWithCopy(PackedCodes):
    """Packed codes in training, with the codes from which they were packed.

    Kernels read the packed ones, and XLA the others. The compiler drops those that nothing reads.
    """

    unpacked: jax.Array = field(kw_only=True)
    """``[..., in, out]`` int8."""

    def without_copy(self) -> PackedCodes:
        """The packed codes alone."""
        return PackedCodes(self.lines, self.shape, self.bits, self.steps)

    def take_blocks(self, blocks: slice, columns: slice) -> PackedCodes:
        """See `PackedCodes.take_blocks`."""
        return super().take_blocks(blocks, columns).with_copy(self.unpacked[..., columns])

    def astype(self, dtype: DTypeLike) -> jax.Array:
        """See `PackedCodes.astype`."""
        return self.unpacked.astype(dtype)

    def unpack(self) -> jax.Array:
        """See `PackedCodes.unpack`."""
        return self.unpacked


_lines = jax.jit(pack_lines, static_argnums=(1, 2))
