"""The choice between an operation's kernels and its XLA form, made when a program is lowered.

A platform gets its kernel, with two exceptions. A program that `jax.export` writes must run where
gossamer is not installed, and on devices that cannot be checked. And XLA cannot divide a foreign
call among devices: it would gather the batch, and let every device compute all of it. So a kernel
runs where a device has arrays of its own, which is in a program for one device and inside
``jax.shard_map`` or ``jax.pmap``. Only the lowering knows all that, so the choice is a primitive.

``custom_partitioning`` could divide the call, but puts the address of a Python object into the
program, which the compilation cache then never finds again, and cannot lower without devices.

An operation that is a primitive anyway, for a rule of `vmap` or of transposition, asks
`can_call_native` or `can_call_pallas` in its lowering, and then traces only the form that runs.

`per_node` is the transformation that reruns a traced function on each node's (machine's) shard of
the batch; a `Batch` lets it rebuild both branches for that shard.
"""

import dataclasses
import functools
import math
import os
from collections.abc import Callable, Sequence
from typing import Any

import jax
from jax.extend.core import JaxprEqn, Primitive, jaxpr_as_fun
from jax.interpreters import batching, mlir
from jax.tree_util import Partial

from ..jax_tools.jaxprs import KERNEL_CHOICE, is_for_export

Branch = Callable[..., Any]
Axes = tuple[int | None, ...]  # one of each operand; None for an operand that all examples share


@dataclasses.dataclass(frozen=True)
class Batch:
    """The batch axes and branches of a kernel choice, to rebuild it for fewer examples."""

    axes: tuple[Axes, ...]  # for each leading axis of the results, the same one in the operands
    cpu: Branch = dataclasses.field(repr=False)  # of the operands, for any number of examples
    xla: Branch = dataclasses.field(repr=False)


def choose(
    *arrays: Any,
    xla: Branch,
    cpu: Branch | None = None,
    cuda: Branch | None = None,
    tpu: Branch | None = None,
    batch_rank: int = 0,
) -> Any:
    """Calls the kernel of the program's platform on `arrays` where it can run, and else `xla`.

    Like the kernels it has no derivative. A kernel is None if there is none for these operands.

    Args:
        *arrays: the arguments of all branches.
        xla: computes the operation in XLA.
        cpu: calls a native kernel. Neither it nor `xla` closes over a traced array: a
            ``jax.tree_util.Partial`` binds those that they need beside `arrays`, such as weights.
        cuda: binds a primitive whose lowering asks `can_call_pallas`, so that programs for other
            platforms neither import Pallas nor trace a kernel.
        tpu: as `cuda`.
        batch_rank: how many leading axes of all `arrays` and results count examples, which do not
            affect each other. With any, `cpu` and `xla` must take any number of examples, and
            `per_node` calls the kernel for those of each node. With none, it takes `xla`.
    """
    kernels = {name: kernel for name, kernel in (("cuda", cuda), ("tpu", tpu)) if kernel}
    # JAX traces a branch only once if two platforms get the very same function.
    bound = {kernel: functools.partial(kernel, *arrays) for kernel in kernels.values()}
    branches = {name: bound[kernel] for name, kernel in kernels.items()}
    if cpu is None:
        default = functools.partial(xla, *arrays)
        return jax.lax.platform_dependent(**branches, default=default) if branches else default()

    # A `Partial` is a pytree, so the arrays that it binds become operands too, after `arrays`.
    functions = [
        function if isinstance(function, Partial) else Partial(function) for function in (cpu, xla)
    ]
    operands, structure = jax.tree.flatten((arrays, functions))
    num_batched = len(jax.tree.leaves(arrays))
    num_bound = len(operands) - num_batched
    # For each batch axis, its position in every operand. With one batch axis, two `arrays` and a
    # bound weight, this is ((0, 0, None),).
    axes = tuple((axis,) * num_batched + (None,) * num_bound for axis in range(batch_rank))

    def call(index: int, *operands: Any) -> Any:
        """Calls `cpu` (index 0) or `xla` (index 1) as a function of the flat operands."""
        arrays, functions = structure.unflatten(operands)
        return functions[index](*arrays)

    in_kernel = functools.partial(call, 0)
    in_xla = jax.jit(functools.partial(call, 1))  # jitted, so that both uses below share one trace
    return jax.lax.platform_dependent(
        cpu=lambda: _bind(in_kernel, in_xla, operands, axes),
        **branches,
        default=lambda: in_xla(*operands),
    )


def can_call_native(context: mlir.LoweringRuleContext) -> bool:
    """Tells a lowering rule for the CPU whether its program may call a native kernel."""
    devices: Any = context.module_context.axis_context
    # Count the devices among which XLA would have to partition the call.
    if hasattr(devices, "manual_axes"):  # inside a `shard_map`, which may leave axes to XLA
        sizes = (
            size for axis, size in devices.mesh.shape.items() if axis not in devices.manual_axes
        )
        num_shards = math.prod(sizes)
    else:
        num_shards = devices.num_devices
    return num_shards == 1 and not is_for_export(context)


def can_call_pallas(context: mlir.LoweringRuleContext, *, on_shards: bool = False) -> bool:
    """Tells a lowering rule for a GPU or TPU whether its program may call a Pallas kernel.

    It may in a program for one device; with `on_shards`, also inside a ``jax.shard_map`` that
    leaves no axis to XLA. ``GOSSAMER_PALLAS=0`` turns these kernels off.
    """
    if os.environ.get("GOSSAMER_PALLAS") == "0" or is_for_export(context):
        return False
    devices: Any = context.module_context.axis_context
    if manual_axes := getattr(devices, "manual_axes", None):
        return on_shards and manual_axes == {*devices.mesh.axis_names}
    return getattr(devices, "num_devices", None) == 1


def native_branch(equation: JaxprEqn) -> Any:
    """Returns the kernel branch of a `choose` equation; None for any other equation."""
    return equation.params["cpu"] if equation.primitive is _choice else None


def batch_of(equation: JaxprEqn) -> Batch | None:
    """Returns the `Batch` of a `choose` equation; None if it has none, or is another."""
    return equation.params["batch"] if equation.primitive is _choice else None


def choose_for_part(batch: Batch, operands: Sequence[Any]) -> list[Any]:
    """Evaluates a kernel choice on operands whose batch may be smaller than when it was traced."""
    return jax.tree.leaves(_bind(batch.cpu, batch.xla, operands, batch.axes))


def _bind(cpu: Branch, xla: Branch, operands: Sequence[Any], axes: tuple[Axes, ...]) -> Any:
    """Traces both branches, and binds the primitive that chooses between them at lowering."""
    in_kernel = jax.make_jaxpr(cpu)(*operands)
    in_xla, shapes = jax.make_jaxpr(xla, return_shape=True)(*operands)
    batch = Batch(axes, cpu, xla) if axes else None
    results = _choice.bind(*operands, cpu=in_kernel, xla=in_xla, batch=batch)
    return jax.tree.unflatten(jax.tree.structure(shapes), results)


def _run_eagerly(*operands: Any, cpu: Any, xla: Any, batch: Batch | None) -> list[Any]:
    """Runs the native kernel outside `jit`, or the XLA branch if any operand is sharded."""
    del batch
    is_sharded = any(isinstance(x, jax.Array) and not x.is_fully_replicated for x in operands)
    return jaxpr_as_fun(xla if is_sharded else cpu)(*operands)


def _lower(context: mlir.LoweringRuleContext, *values: Any, **options: Any) -> Any:
    """Lowers the native kernel if it can be called here, and else the XLA branch."""
    chosen = options["cpu" if can_call_native(context) else "xla"]
    return mlir.lower_fun(jaxpr_as_fun(chosen), multiple_results=True)(context, *values)


def _map(
    operands: Any, mapped: Any, *, cpu: Any, xla: Any, batch: Batch | None
) -> tuple[list[Any], list[int]]:
    """The `vmap` rule of the choice: maps both branches; the results have the new axis first.

    `mapped` has the mapped axis of each operand, or None. It becomes the first batch axis of the
    `Batch`: an operand [batch, size] mapped to [n, batch, size] has the batch axes 0 and 1.
    """
    mapped = tuple(mapped)
    if batch is None:  # Only the traced jaxprs exist, whose shapes are fixed.
        functions = jaxpr_as_fun(cpu), jaxpr_as_fun(xla)
        axes = ()
    else:
        functions = batch.cpu, batch.xla
        shifted_axes = [tuple(map(_shift_axis, positions, mapped)) for positions in batch.axes]
        axes = mapped, *shifted_axes
    in_kernel, in_xla = (jax.vmap(function, mapped) for function in functions)
    results = jax.tree.leaves(_bind(in_kernel, in_xla, operands, axes))
    return results, [0] * len(results)


def _shift_axis(axis: int | None, inserted: int | None) -> int | None:
    """Returns the position of an axis after another one has been inserted."""
    return axis if axis is None or inserted is None or axis < inserted else axis + 1


_choice = Primitive(KERNEL_CHOICE)
_choice.multiple_results = True
_choice.def_impl(_run_eagerly)
_choice.def_abstract_eval(lambda *_, cpu, xla, batch: xla.out_avals)
batching.primitive_batchers[_choice] = _map
mlir.register_lowering(_choice, _lower)
