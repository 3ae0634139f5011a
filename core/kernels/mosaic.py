"""The instructions of an NVIDIA GPU that Pallas does not offer, for kernels of Mosaic GPU.

A program of a kernel has 128 threads, in four warps of 32 lanes. Every array here has the shape
``[128]``: one number in a register of each thread. Pallas itself does the arithmetic on such
arrays. Its interpreter cannot run these instructions, so the tests replace this module by a model.

References:
    NVIDIA, "Parallel Thread Execution ISA", section "Matrix Fragments for mma.m16n8k32".
"""

from collections.abc import Callable, Sequence
from typing import Any

import jax
import jax.numpy as jnp
from jax.experimental.mosaic import gpu as mosaic
from jax.experimental.pallas import mosaic_gpu as pallas_gpu
from jax.extend.mlir import ir
from jax.extend.mlir.dialects import arith, memref, vector
from jaxlib.mlir.dialects import llvm

LANES, WARPS = 32, 4
THREADS = LANES * WARPS

_ONE_FOR_EACH_THREAD = pallas_gpu.Layout.WG_STRIDED((THREADS,), vec_size=1)
_MMA = (
    "mma.sync.aligned.m16n8k32.row.col.s32.s8.s8.s32 "
    "{$0,$1,$2,$3}, {$4,$5,$6,$7}, {$8,$9}, {$10,$11,$12,$13};"
)


def launch(
    kernel: Callable[..., None], programs: int, results: Sequence[Any], shared: Sequence[Any] = ()
) -> Callable[..., Any]:
    """Builds a function of arrays that runs ``kernel(program, *arrays, *results, *shared)``.

    `results` and `shared` give shapes and dtypes. The programs run in parallel, and each has shared
    memory of its own.
    """

    def run(*refs: Any) -> None:
        kernel(jax.lax.axis_index("program"), *refs)

    return pallas_gpu.kernel(
        run,
        out_type=tuple(results),
        scratch_types=[pallas_gpu.SMEM(array.shape, array.dtype) for array in shared],
        compiler_params=pallas_gpu.CompilerParams(
            lowering_semantics=pallas_gpu.LoweringSemantics.Lane
        ),
        grid=(programs,),
        grid_names=("program",),
    )


def thread_index() -> jax.Array:
    """Returns the number of each thread, from 0 to 127."""
    return _inline(lambda: [mosaic.thread_idx()], [], [], [jnp.int32])[0]


def load(ref: Any, index: jax.Array) -> jax.Array:
    """Loads ``ref[index]`` of a flat array; bounds are not checked."""
    # Pallas assumes that inlined code writes to its refs, and refuses that for inputs. So Pallas
    # itself loads, with a scalar index: a register, which may differ between threads as any other.
    scalar = pallas_gpu.ShapeDtypeStruct((), jnp.dtype(jnp.int32), pallas_gpu.Layout.WG_SPLAT(()))

    def lower(_: Any, array: mosaic.FragmentedArray) -> mosaic.FragmentedArray:
        return mosaic.FragmentedArray.splat(_register(array), (), is_signed=True)

    as_scalar = pallas_gpu.inline_mgpu(arg_types=[_ONE_FOR_EACH_THREAD], return_type=scalar)(lower)
    return _lay_out(jnp.full(THREADS, ref[as_scalar(_lay_out(index))]))


def store(ref: Any, index: jax.Array, value: jax.Array) -> None:
    """Stores at ``ref[index]`` of a flat array; threads with the same index must have one value."""

    def emit(memory: ir.Value, place: ir.Value, number: ir.Value) -> Sequence[ir.Value]:
        memref.store(number, memory, [arith.index_cast(ir.IndexType.get(), place)])
        return []

    _inline(emit, [ref], [index, value], [])


def synchronize() -> None:
    """Waits until all threads of the program have stored what they store before this call."""

    def emit() -> Sequence[ir.Value]:
        mosaic.warpgroup_barrier()
        return []

    _inline(emit, [], [], [])


def exchange(value: jax.Array, distance: int) -> jax.Array:
    """Returns the value of the thread ``index ^ distance``, which must be in the same warp."""

    def emit(number: ir.Value) -> Sequence[ir.Value]:
        return [mosaic.utils.shfl_bfly(number, distance)]

    return _inline(emit, [], [value], [value.dtype])[0]


def multiply_add(
    a: Sequence[jax.Array], b: Sequence[jax.Array], c: Sequence[jax.Array]
) -> list[jax.Array]:
    """Computes ``A [16, 32] @ B [32, 8] + C`` in each warp's tensor cores, from int8 to int32.

    A register of `a` or `b` holds four bytes, the first in its lowest bits. With
    ``g, t = divmod(lane, 4)``, the registers of a thread are

        a[i] = A[g + 8 (i % 2), 4 t + 16 (i // 2) + (0 ... 3)]     for i < 4,
        b[i] = B[4 t + 16 i + (0 ... 3), g]                        for i < 2,
        c[i] = C[g + 8 (i // 2), 2 t + i % 2]                      for i < 4, as is the result.
    """

    def emit(*registers: ir.Value) -> Sequence[ir.Value]:
        int32 = ir.IntegerType.get_signless(32)
        constraints = ",".join(["=r"] * len(c) + ["r"] * len(registers))
        four_sums = llvm.StructType.get_literal([int32] * len(c))
        sums: Any = llvm.inline_asm(four_sums, registers, _MMA, constraints)
        return [llvm.extractvalue(int32, sums, [i]) for i in range(len(c))]

    return _inline(emit, [], [*a, *b, *c], [jnp.int32] * len(c))


def _inline(
    emit: Callable[..., Sequence[ir.Value]],
    refs: Sequence[Any],
    arrays: Sequence[jax.Array],
    dtypes: Sequence[Any],
) -> list[jax.Array]:
    """Inserts ``emit(*refs, *registers)``, which gives one thread's registers of these dtypes."""

    def lower(_: Any, *operands: Any) -> list[mosaic.FragmentedArray]:
        registers = map(_register, operands[len(refs) :])
        results = emit(*operands[: len(refs)], *registers)
        return [
            mosaic.FragmentedArray.splat(
                register,
                (THREADS,),
                _ONE_FOR_EACH_THREAD.to_mgpu(),
                is_signed=mosaic.utils.is_signed(dtype),
            )
            for register, dtype in zip(results, dtypes, strict=True)
        ]

    inline = pallas_gpu.inline_mgpu(
        arg_types=[pallas_gpu.RefType()] * len(refs) + [_ONE_FOR_EACH_THREAD] * len(arrays),
        return_type=[
            pallas_gpu.ShapeDtypeStruct((THREADS,), jnp.dtype(dtype), _ONE_FOR_EACH_THREAD)
            for dtype in dtypes
        ],
    )
    return inline(lower)(*refs, *map(_lay_out, arrays))


def _lay_out(array: jax.Array) -> jax.Array:
    return pallas_gpu.layout_cast(array, _ONE_FOR_EACH_THREAD)


def _register(array: mosaic.FragmentedArray) -> ir.Value:
    return vector.extract(array.registers.item(), [], [0])
