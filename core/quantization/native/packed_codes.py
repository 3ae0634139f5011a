"""Weights that stay packed in JAX programs, and are multiplied by native kernels on a CPU.

On other platforms, without the kernels, and where `kernels.choice` rules them out, they are
unpacked for XLA's product, which gives the same sums; `few_rows` spares GPUs and TPUs that. The
choice is made when a program is compiled for a platform.

"Codes" are quantized integer values. A native kernel is a C++ routine that is called through the
FFI. In its layout, the outputs of a matrix are split into "blocks" of 16 (`WIDE`) at 8 bits, or 32
at 4 bits. A block is stored as "lines" of 64 bytes, each with 4 consecutive inputs for 16 outputs.
At 4 bits, the low and the high nibbles are the two "halves" of a block's outputs. A "step" is an
integer multiplier of the codes, shared by a group of 32 inputs. A "product" is a matmul, and its
"rows" are the examples or tokens.
"""

import functools
import math
from collections.abc import Callable
from dataclasses import dataclass, field, replace
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from jax.tree_util import Partial
from jax.typing import DTypeLike

from ...kernels import calls, library
from ...kernels.choice import native_on_cpu
from ...kernels.integers import exact_sums
from ...kernels.library import MAX_INPUTS, WIDE

GROUP = 32  # inputs that share a step


@jax.tree_util.register_dataclass
@dataclass(frozen=True)
class PackedCodes:
    """Codes ``[..., in, out]`` of 4 or 8 bits; in place of the codes of a `Quantized` weight.

    With `steps`, each value is a 4-bit code times its group's integer step, which fits int8:
    per-group scales that keep the product an integer product.
    """

    lines: jax.Array
    """``[..., blocks, lines, 64]`` uint8, see `library.pack`."""
    shape: tuple[int, ...] = field(metadata={"static": True})
    """The shape of the unpacked codes."""
    bits: int = field(metadata={"static": True})
    """4 or 8."""
    steps: jax.Array | None = None
    """``[..., blocks, in / 32, 32]`` int8 from -15 to 15, for the 32 outputs of each block."""

    @classmethod
    def of(cls, codes: Any, bits: int, steps: Any = None) -> "PackedCodes":
        """Packs integers ``[..., in, out]``, and `steps` ``[..., in / 32, out]``."""
        bits = 4 if bits <= 4 else 8
        if steps is not None:
            # Pad the outputs to whole blocks of 32 (2 * WIDE), and move the blocks before the
            # groups.
            padding = [(0, 0)] * (steps.ndim - 1) + [(0, -steps.shape[-1] % (2 * WIDE))]
            steps = jnp.pad(jnp.asarray(steps, jnp.int8), padding)
            steps = steps.reshape(*steps.shape[:-1], -1, 2 * WIDE).swapaxes(-2, -3)
        if isinstance(codes, np.ndarray):  # needs no compiling
            return cls(jnp.asarray(library.pack_lines(codes, bits, np)), codes.shape, bits, steps)
        return cls(_lines(codes, bits, jnp), codes.shape, bits, steps)

    @property
    def ndim(self) -> int:
        """Number of axes of the codes."""
        return len(self.shape)

    def __getitem__(self, index: Any) -> Any:
        """Indexes the first axis: a stack gives a packed matrix, and a matrix unpacked rows."""
        if self.ndim > 2:
            return jax.tree.map(lambda stack: stack[index], replace(self, shape=self.shape[1:]))
        # A line of 64 bytes holds four consecutive inputs for each of 16 outputs.
        lines = jnp.moveaxis(self.lines, 1, 0)[index // 4]  # [..., blocks, 64]
        lines = lines.reshape(*lines.shape[:-1], WIDE, 4)
        input_in_line = jnp.reshape(index % 4, (*jnp.shape(index), 1, 1, 1))
        codes = self._unpack_bytes(jnp.take_along_axis(lines, input_in_line, axis=-1)[..., 0])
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

    def unpack_steps(self) -> jax.Array | None:
        """The steps ``[..., in / 32, out]``, as `of` takes them."""
        if self.steps is None:
            return None
        by_group = self.steps.swapaxes(-2, -3)
        return by_group.reshape(*by_group.shape[:-2], -1)[..., : self.shape[-1]]

    def astype(self, dtype: DTypeLike) -> jax.Array:
        """Unpacks the values to an array ``[..., in, out]`` of `dtype`, times their steps."""
        *leading, inputs, outputs = self.shape
        # As words of four inputs, which XLA moves several times as fast as bytes.
        by_four_inputs = self.lines.reshape(-1, *self.lines.shape[-3:-1], WIDE, 4)
        words = jax.lax.bitcast_convert_type(by_four_inputs, jnp.uint32).swapaxes(1, 2)
        # The bit offset of each value in its word: 8 per input, and 4 more for the high nibble.
        shifts = 8 * np.arange(4)[:, None, None, None] + np.arange(0, 8, self.bits)[:, None]
        fields = words[:, :, None, :, None] >> shifts.astype(np.uint32)[None, None]
        # Values are stored unsigned, with an offset of half their range.
        codes = (fields & 2**self.bits - 1).astype(jnp.int32) - 2 ** (self.bits - 1)
        if self.steps is not None:
            steps = self.steps.reshape(-1, *self.steps.shape[-3:]).swapaxes(1, 2)
            codes = codes.reshape(*steps.shape[:2], GROUP, *steps.shape[2:]) * steps[:, :, None]
        codes = codes.astype(dtype).reshape(*leading, 4 * self.lines.shape[-2], -1)
        return codes[..., :inputs, :outputs]

    def unpack_in_order(self) -> jax.Array:
        """The int8 codes in the order of their bytes, with all padding.

        The axes are ``[matrices, blocks, groups, lines, halves, 16 outputs, 4 inputs]``. Without
        steps there is one group, and with 8 bits one half.
        """
        blocks, lines, _ = self.lines.shape[-3:]
        groups = 1 if self.steps is None else self.steps.shape[-2]
        packed = self.lines.reshape(-1, blocks, groups, lines // groups, 1, WIDE, 4)
        shifts = np.arange(0, 8, self.bits, dtype=np.uint8).reshape(1, 1, 1, 1, -1, 1, 1)
        # At 4 bits, the halves are the nibbles of a byte. Values are stored with an offset of half
        # their range.
        fields = (packed >> shifts) & (2**self.bits - 1)
        codes = (fields.astype(jnp.int16) - 2 ** (self.bits - 1)).astype(jnp.int8)
        if self.steps is None:
            return codes
        return codes * self.steps.reshape(-1, blocks, groups, 1, 2, WIDE, 1)

    def unpack_for_product(self, x: jax.Array) -> jax.Array:
        """The int8 codes, unpacked in the way that suits their product with `x` ``[..., in]``.

        On a GPU, the words of `astype` take a second pass over the matrix, unless `x` is one row.
        """
        return self.astype(jnp.int8) if x.size == self.shape[-2] else self.unpack()

    def unpack(self) -> jax.Array:
        """The int8 codes, for products with several rows."""
        *leading, inputs, outputs = self.shape

        def by_bytes() -> jax.Array:
            inputs_first = self.unpack_in_order().transpose(0, 2, 3, 6, 1, 4, 5)
            padded = inputs_first.reshape(*leading, 4 * self.lines.shape[-2], -1)
            return padded[..., :inputs, :outputs]

        return jax.lax.platform_dependent(cuda=by_bytes, default=lambda: self.astype(jnp.int8))

    def multiply(self, x: jax.Array, longest: int) -> jax.Array:
        """The product x W of codes, ``[..., rows, out]`` float32: exact sums, rounded once.

        `x` is ``[..., rows, in]`` or ``[in]``, integers that span at most 255; `longest` is
        ignored.
        """
        del longest
        # The largest magnitudes of the inputs and of an int8 weight.
        return self.exact_sums(x, 255, 128)

    def exact_sums(self, x: jax.Array, max_abs_x: int, max_abs_w: int) -> jax.Array:
        """The product of codes with bounds on the magnitudes of both; see `integers.exact_sums`."""
        if self.ndim > 2:
            per_matrix = [
                self[i].exact_sums(x[i], max_abs_x, max_abs_w) for i in range(self.shape[0])
            ]
            return jnp.stack(per_matrix)

        def in_xla(codes: PackedCodes, x: jax.Array) -> jax.Array:
            unpacked = codes.unpack_for_product(x)
            return exact_sums(x, unpacked, max_abs_x=max_abs_x, max_abs_w=max_abs_w)

        # No scale, and `CODE_INPUTS` tells the kernel that `x` holds quantized values already.
        return self.project(x, None, library.CODE_INPUTS, Partial(in_xla, self))

    def project(
        self,
        x: jax.Array,
        scale: jax.Array | None,
        kind: int,
        plain: Partial,
        smoothing: jax.Array | None = None,
        rotation: int = 1,
        stepped_bits: int = 0,
        **branches: Callable[[], jax.Array],
    ) -> jax.Array:
        """Multiplies `x` ``[..., in]`` by one matrix in the native kernel, or else by ``plain(x)``.

        `scale` is the weight's. `kind` says whether the kernel uses `x` as floats, quantizes it, or
        finds it quantized already. `smoothing` ``[in]`` multiplies the inputs, and `rotation` is
        the block size of the Hadamard transform that follows. `stepped_bits` of 2 to 4 quantizes
        the inputs to that width, with steps. See calls.h. `branches` compute the matmul on other
        platforms, by their names.
        """
        inputs, outputs = self.shape
        if x.shape[-1] != inputs:
            raise ValueError(
                f"`x` must have {inputs} features on its last axis, got shape {x.shape}."
            )
        # The kernel reads four inputs at a time, so each group that shares a scale needs a multiple
        # of four. It has no float64, and beyond `MAX_INPUTS` its int32 sums could overflow.
        groups = 1 if scale is None or scale.ndim < 2 else len(scale)
        groups_fit = groups == 1 or inputs % (4 * groups) == 0
        is_single_precision = all(each is None or each.dtype != jnp.float64 for each in (x, scale))
        if not (
            calls.register()
            and groups_fit
            and is_single_precision
            and x.size
            and inputs <= MAX_INPUTS
        ):
            in_xla = functools.partial(plain, x)
            return jax.lax.platform_dependent(**branches, default=in_xla) if branches else in_xla()

        def native(codes: PackedCodes, scale: Any, smoothing: Any, x: jax.Array) -> jax.Array:
            """Flattens `x` to rows, and multiplies them in the native kernel."""
            absent = np.zeros(0, np.float32)  # the kernel takes an empty array for none
            weight = (
                codes.lines,
                absent.astype(np.int8) if codes.steps is None else codes.steps,
                absent if scale is None else jnp.broadcast_to(scale, (groups, outputs)),
                absent if smoothing is None else smoothing,
            )
            rows = x.reshape(-1, inputs).astype(jnp.float32)
            y = _call(outputs, codes.bits, kind, rotation, stepped_bits)(rows, weight)
            return y.reshape(*x.shape[:-1], outputs)

        in_kernel = Partial(native, self, scale, smoothing)
        return native_on_cpu(in_kernel, plain, x, batch_rank=x.ndim - 1, **branches)

    def columns(self, matrices: Any, columns: Any) -> jax.Array:
        """Unpacks selected columns, ``[..., in]``; `matrices` are flat stack indices."""
        blocks, lines, _ = self.lines.shape[-3:]
        # The outputs of one block: 16 at 8 bits, and 32 at 4 bits, of which the last 16 are in the
        # high nibbles. Each line has 4 inputs of these. Values have an offset of half their range.
        block_width = 8 // self.bits * WIDE
        block = matrices * blocks + columns // block_width
        packed = self.lines.reshape(-1, lines, WIDE, 4)[block, :, columns % WIDE]
        packed = packed.reshape(*jnp.shape(block), 4 * lines)[..., : self.shape[-2]]
        if self.bits == 8:
            return self._unpack_bytes(packed)
        is_high = jnp.broadcast_to(columns % block_width >= WIDE, jnp.shape(block))[..., None]
        codes = jnp.where(is_high, packed >> 4, packed & 15).astype(jnp.int8) - 8
        if self.steps is None:
            return codes
        steps = self.steps.reshape(-1, *self.steps.shape[-2:])[block, :, columns % block_width]
        return codes * jnp.repeat(steps, GROUP, axis=-1)

    def _unpack_bytes(self, lines: jax.Array) -> jax.Array:
        """Unpacks bytes ``[..., blocks, 16]`` to codes ``[..., blocks, outputs of a block]``."""
        if self.bits == 8:
            return (lines.astype(jnp.int16) - 128).astype(jnp.int8)
        return jnp.concatenate([lines & 15, lines >> 4], axis=-1).astype(jnp.int8) - 8


@jax.tree_util.register_dataclass
@dataclass(frozen=True)
class PackedWithCopy(PackedCodes):
    """Packed codes for a loop, which were also unpacked before it.

    Kernels read the packed ones, and XLA the others. The compiler drops those that nothing reads.
    """

    unpacked: jax.Array = field(kw_only=True)
    """``[..., in, out]`` int8."""

    def take_blocks(self, blocks: slice, columns: slice) -> PackedCodes:
        """See `PackedCodes.take_blocks`."""
        return super().take_blocks(blocks, columns).with_copy(self.unpacked[..., columns])

    def astype(self, dtype: DTypeLike) -> jax.Array:
        """See `PackedCodes.astype`."""
        return self.unpacked.astype(dtype)

    def unpack(self) -> jax.Array:
        """See `PackedCodes.unpack`."""
        return self.unpacked


_lines = jax.jit(library.pack_lines, static_argnums=(1, 2))


@functools.cache
def _call(
    outputs: int, bits: int, kind: int, rotation: int, stepped_bits: int
) -> Callable[..., jax.Array]:
    """Returns the FFI matmul ``(x [rows, in], weight arrays) -> x W``, with a `vmap` rule."""
    options = {"bits": bits, "kind": kind, "rotation": rotation, "stepped_bits": stepped_bits}

    @jax.custom_batching.custom_vmap
    def multiply(x: jax.Array, weight: tuple[jax.Array, ...]) -> jax.Array:
        result = jax.ShapeDtypeStruct((x.shape[0], outputs), x.dtype)
        call = jax.ffi.ffi_call(calls.MULTIPLY, result)
        return call(x, *weight, **{name: np.int32(value) for name, value in options.items()})

    @multiply.def_vmap
    def _(size: int, batched: list[Any], x: jax.Array, weight: tuple[jax.Array, ...]):
        """The `vmap` rule: returns the result, and True since its first axis is mapped."""
        if not any(batched[1]):  # one weight for all: the mapped axis is just more rows
            rows = x.reshape(math.prod(x.shape[:2]), x.shape[2])
            return multiply(rows, weight).reshape(*x.shape[:2], outputs), True

        # Each example has its own weight, so the kernel runs once for each.
        def multiply_one(index: jax.Array) -> jax.Array:
            def take(array: jax.Array, is_batched: bool) -> jax.Array:
                return array[index] if is_batched else array

            return multiply(*jax.tree.map(take, [x, weight], list(batched)))

        return jax.lax.map(multiply_one, jnp.arange(size)), True

    return multiply
