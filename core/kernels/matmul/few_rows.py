"""Products of few rows on a GPU or TPU, by a Pallas kernel that reads the weights packed.

With few rows, a product takes as long as reading its matrix, and XLA would first write the matrix
unpacked. The product is a primitive, whose form is traced only when a program is compiled for such
a device. Then the rows that `vmap` has added and the number of devices are known, and programs for
a CPU neither import Pallas nor trace a kernel.

In a loop of training, as over the frames of an LSTM, the matrix has been unpacked beforehand, and a
product takes as long as its launches. There a GPU's kernel only rounds the rows, and XLA multiplies
them. That serves more rows, and also the devices of a `jax.shard_map`. After DropConnect, the
unpacked matrix holds floats, which replace the packed one and its scales.
"""

import functools
import math
from collections.abc import Callable
from typing import Any

import jax
import jax.numpy as jnp
from jax.extend.core import Primitive
from jax.interpreters import batching, mlir

from ..choice import can_call_pallas
from ..cpp.library import MAX_INPUTS
from . import xla
from .layout import GROUP, PackedCodes, PackedWithCopy
from .operands import Format, Operands, Product, Rounding, Source
from .smoothing import Smoothing

MAX_ROWS = 32  # whose sums fit the registers of a GPU's thread beside the weights
# Calls of the kernel among which rows are divided. Each reads 4.25 bits of a weight, so three still
# read less than bfloat16 has. TPUs were not counted.
_MAX_PASSES = {"cuda": 3, "tpu": 1}
# With more, the rows of a loop are 4 MB at a width of 1,024, and bytes count rather than launches.
_MAX_ROWS_IN_LOOP = 1024
_MAX_SUMMED_ROWS = 2  # with more, jax 0.10.2 writes the matrix unpacked for `multiply_by_sums` too
_ROTATIONS = (1, 32, 64, 128)  # those of `quantize_pretrained`; a warp rotates at most 128 inputs
_MIN_CAPABILITY = 9.0  # Hopper. The kernels assemble from 8.0 on, but no older GPU has run them.
_MAX_ELEMENTS = 2**31 - 1  # of an array, since kernels index by int32


def branches(
    x: jax.Array,
    codes: PackedCodes,
    scale: jax.Array,
    smoothing: Smoothing | None,
    rotation: int,
    rounding: Rounding,
    source: Source | None = None,
) -> dict[str, Callable[[jax.Array], jax.Array]]:
    """Builds the branches of `choose` for `x` ``[rows, in]`` times a packed matrix.

    A branch smooths, rotates and rounds the rows first, and has no derivative. There are none if no
    kernel takes these operands. `scale` ``[groups, out]`` is the matrix's, and `source` the stack
    from which it was taken, if any.
    """
    rows, inputs = x.shape
    fits = inputs % GROUP == 0 and inputs <= MAX_INPUTS and rotation in _ROTATIONS
    has_output_scales = scale.shape == (1, codes.shape[-1]) and scale.dtype == jnp.float32
    unpacked = codes.unpacked if isinstance(codes, PackedWithCopy) else None
    operands = Operands(x, codes.lines, codes.steps, scale, smoothing, unpacked=unpacked)
    has_int64 = jax.dtypes.canonicalize_dtype(int) == jnp.int64
    has_rows = isinstance(rows, int) and rows > 0  # else it may be a symbol
    if not (has_rows and fits and has_output_scales) or has_int64:
        return {}
    meshes = [jax.typeof(array).sharding.mesh for array in jax.tree.leaves(operands)]
    is_sharded = any(mesh.size > 1 or mesh.manual_axes for mesh in meshes)
    is_local = all(mesh.size <= 1 or mesh.are_all_axes_manual for mesh in meshes)
    if rows <= MAX_ROWS * max(_MAX_PASSES.values()) and not is_sharded:
        platforms = "cuda", "tpu"
    elif unpacked is not None and rows <= _MAX_ROWS_IN_LOOP and is_local:
        platforms = ("cuda",)
    else:
        return {}

    def accelerated(x: jax.Array) -> jax.Array:
        given = operands._replace(x=x)
        arrays, tree = jax.tree.flatten(given if source is None else _in_stack(given, source))
        return _product.bind(*arrays, tree=tree, format=Format(codes.bits, rotation, rounding))

    return dict.fromkeys(platforms, accelerated)


def multiply_after_kernel(operands: Operands, format: Format) -> jax.Array:
    """Computes `xla.multiply_unpacked` in two launches: a GPU's kernel rounds, XLA multiplies."""
    from . import gpu

    codes, row_scales = gpu.round_rows(operands.x, operands.smoothing, format.rotation)
    if (floats := xla.find_floats(operands)) is not None:
        return xla.multiply_codes_by_floats(codes, row_scales, floats)
    weights = xla.take_matrices(operands, format).unpack()
    sums = jnp.matmul(codes, weights, preferred_element_type=jnp.int32)  # see `MAX_INPUTS`
    return sums.astype(jnp.float32) * (row_scales * operands.scale)


def multiply_in_passes(kernel: Product, operands: Operands, format: Format) -> jax.Array:
    """Divides the rows evenly among the fewest calls of a kernel."""
    rows = operands.x.shape[1]
    passes, rows_of_pass = _divide_rows(rows)
    padded = jnp.pad(operands.x, [(0, 0), (0, passes * rows_of_pass - rows), (0, 0)], "edge")
    parts = [kernel(operands._replace(x=x), format) for x in jnp.split(padded, passes, axis=1)]
    return jnp.concatenate(parts, axis=1)[:, :rows]


def _divide_rows(rows: int) -> tuple[int, int]:
    """Returns the number of passes and the rows of each; one shape needs only one check."""
    passes = math.ceil(rows / MAX_ROWS)
    return passes, math.ceil(rows / passes)


def _in_stack(operands: Operands, source: Source) -> Operands:
    """Puts the whole stack in place of the operands' matrix, which then is never copied."""
    lines, steps = jax.tree.map(
        lambda stack: stack.reshape(-1, *stack.shape[-3:]), (source.lines, source.steps)
    )
    pick = jnp.clip(source.pick, 0, len(lines) - 1).astype(jnp.int32)  # kernels check no bounds
    return operands._replace(lines=lines, steps=steps, picks=pick)


def _by_kernel(platform: str, operands: Operands, format: Format) -> jax.Array:
    if platform == "tpu":
        from . import tpu

        return tpu.multiply(operands, format)
    from . import gpu

    return gpu.multiply(operands, format)


@functools.cache
def _check_of(platform: str, product: Product | None = None) -> Callable[[Operands, Format], bool]:
    """Builds the test of whether a product works for some shapes, on the first such device.

    By default, the product is the platform's kernel.
    """
    from .check import DeviceCheck

    try:
        device = jax.local_devices(backend=platform)[0]
    except RuntimeError:
        return lambda *_: True  # compiled ahead of time, for a device that is only described
    if platform == "cuda" and float(device.compute_capability) < _MIN_CAPABILITY:
        return lambda *_: False
    product = product or functools.partial(_by_kernel, platform)
    return DeviceCheck(product, xla.multiply_unpacked, device).passes


def _lower(platform: str, context: mlir.LoweringRuleContext, *values: Any, **options: Any) -> Any:
    """Compiles the primitive for a GPU or TPU."""

    def multiply(operands: Operands, format: Format) -> jax.Array:
        packed = operands._replace(unpacked=None)
        is_in_loop = operands.unpacked is not None and platform == "cuda"
        may_round = is_in_loop and can_call_pallas(context, on_shards=True)
        if may_round and _suits_rounding(packed, format):
            return multiply_after_kernel(operands, format)
        if xla.find_floats(operands) is not None:
            return xla.multiply_unpacked(operands, format)
        if can_call_pallas(context) and _suits(platform, packed, format):
            return multiply_in_passes(functools.partial(_by_kernel, platform), packed, format)
        rows = operands.x.shape[1]
        if platform == "cuda" and isinstance(rows, int) and 0 < rows <= _MAX_SUMMED_ROWS:
            return xla.multiply_by_sums(operands, format)
        return xla.multiply_unpacked(operands, format)

    lower = mlir.lower_fun(functools.partial(_apply, multiply), multiple_results=False)
    return lower(context, *values, **options)


def _suits(platform: str, operands: Operands, format: Format) -> bool:
    """Returns whether the kernel takes operands of these shapes, and passes its check."""
    shapes = _find_shapes(operands)
    matrices, rows, inputs = shapes.x.shape
    largest = max(shapes.x.size, shapes.lines.size, rows * shapes.scale.size)
    if not (0 < rows <= MAX_ROWS * _MAX_PASSES[platform] and 0 < largest <= _MAX_ELEMENTS):
        return False
    _, rows_of_pass = _divide_rows(rows)
    of_pass = shapes._replace(x=shapes.x.update(shape=(matrices, rows_of_pass, inputs)))
    return _check_of(platform)(of_pass, format)


def _suits_rounding(operands: Operands, format: Format) -> bool:
    """Returns whether `multiply_after_kernel` takes these shapes, and passes its check."""
    shapes = _find_shapes(operands)
    fits = shapes.x.shape[1] <= _MAX_ROWS_IN_LOOP and 0 < shapes.x.size <= _MAX_ELEMENTS
    return fits and _check_of("cuda", multiply_after_kernel)(shapes, format)


def _find_shapes(operands: Operands) -> Any:
    return jax.tree.map(lambda array: jax.ShapeDtypeStruct(array.shape, array.dtype), operands)


def _apply(product: Callable[..., jax.Array], *arrays: Any, tree: Any, format: Format) -> jax.Array:
    """Evaluates the primitive, whose arrays have the axis of matrices only under `vmap`."""
    operands = tree.unflatten(arrays)
    operands = operands._replace(x=operands.x.astype(jnp.float32))
    if operands.x.ndim == 3:
        return product(operands, format)
    single = jax.tree.map(lambda array: array[None], operands)
    if operands.picks is not None:  # a stack has that axis already
        single = single._replace(lines=operands.lines, steps=operands.steps)
    return product(single, format)[0]


def _result_type(*arrays: Any, tree: Any, format: Format) -> Any:
    operands = tree.unflatten(arrays)
    shape = (*operands.x.shape[:-1], operands.scale.shape[-1])
    return operands.x.update(shape=shape, dtype=operands.scale.dtype, weak_type=False)


def _batch(arrays: Any, axes: Any, **options: Any) -> tuple[jax.Array, int]:
    """Maps as one product: with more rows if the weight is shared, else with more matrices."""
    if all(axis is None for axis in axes[1:]):
        x = jnp.moveaxis(arrays[0], axes[0], -3)
        y = _product.bind(jax.lax.collapse(x, x.ndim - 3, x.ndim - 1), *arrays[1:], **options)
        return y.reshape(*x.shape[:-1], y.shape[-1]), x.ndim - 3
    pairs = list(zip(arrays, axes, strict=True))
    if options["tree"].unflatten(arrays).picks is not None:  # then each matrix is copied after all

        def multiply_picked(*arrays: jax.Array) -> jax.Array:
            leaves, tree = jax.tree.flatten(options["tree"].unflatten(arrays).picked())
            return _product.bind(*leaves, tree=tree, format=options["format"])

        return jax.vmap(multiply_picked, tuple(axes))(*arrays), 0
    size = next(array.shape[axis] for array, axis in pairs if axis is not None)
    stacks = [
        jax.lax.broadcast(array, [size]) if axis is None else jnp.moveaxis(array, axis, 0)
        for array, axis in pairs
    ]
    if stacks[0].ndim == 3:
        return _product.bind(*stacks, **options), 0
    # Under a second `vmap`, the two axes of matrices become one.
    y = _product.bind(*(jax.lax.collapse(stack, 0, 2) for stack in stacks), **options)
    return y.reshape(*stacks[0].shape[:-1], y.shape[-1]), 0


_product = Primitive("few_rows_product")
_product.def_impl(functools.partial(_apply, xla.multiply_unpacked))
_product.def_abstract_eval(_result_type)
batching.primitive_batchers[_product] = _batch
mlir.register_lowering(_product, functools.partial(_lower, "cuda"), platform="cuda")
mlir.register_lowering(_product, functools.partial(_lower, "tpu"), platform="tpu")
# A program that is exported for several platforms lowers each branch for all of them.
mlir.register_lowering(_product, mlir.lower_fun(_product.impl, multiple_results=False))
