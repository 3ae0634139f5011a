"""The choice between a native kernel and XLA, which is made when a program is lowered.

A CPU gets the kernel, with two exceptions. A program that `jax.export` writes must run where
gossamer is not installed. And XLA cannot divide a foreign call among devices: it would gather the
batch, and let every device compute all of it. So a kernel runs where a device has arrays of its
own, which is in a program for one device and inside ``jax.shard_map`` or ``jax.pmap``. Only the
lowering knows all that, so the choice is a primitive.

``custom_partitioning`` could divide the call, but puts the address of a Python object into the
program, which the compilation cache then never finds again, and cannot lower without devices.

`native` is the branch that calls the C++ kernel, and `plain` the branch that computes the same in
XLA. `per_node` is the transformation that reruns a traced function on each node's (machine's) shard
of the batch; a `Batch` lets it rebuild both branches for that shard.
"""

import dataclasses
import functools
import math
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
    native: Branch = dataclasses.field(repr=False)  # of the operands, for any number of examples
    plain: Branch = dataclasses.field(repr=False)


def native_on_cpu(
    native: Branch, plain: Branch, *arrays: Any, batch_rank: int = 0, **branches: Branch
) -> Any:
    """Calls ``native(*arrays)`` where a kernel can run, and ``plain(*arrays)`` elsewhere.

    Like the kernels it has no derivative.

    Args:
        native: calls a kernel. It closes over no traced array: a ``jax.tree_util.Partial`` binds
            those that it needs beside `arrays`, such as weights.
        plain: computes the same in XLA, under the same rule.
        *arrays: the arguments of both.
        batch_rank: how many leading axes of all `arrays` and results count examples, which do not
            affect each other. With any, both functions must take any number of examples, and
            `per_node` calls the kernel for those of each node. With none, it takes `plain`.
        **branches: functions without arguments that serve other platforms, by their names.
    """
    # A `Partial` is a pytree, so the arrays that it binds become operands too, after `arrays`.
    functions = [
        function if isinstance(function, Partial) else Partial(function)
        for function in (native, plain)
    ]
    operands, structure = jax.tree.flatten((arrays, functions))
    num_batched = len(jax.tree.leaves(arrays))
    num_bound = len(operands) - num_batched
    # For each batch axis, its position in every operand. With one batch axis, two `arrays` and a
    # bound weight, this is ((0, 0, None),).
    axes = tuple((axis,) * num_batched + (None,) * num_bound for axis in range(batch_rank))

    def call(index: int, *operands: Any) -> Any:
        """Calls `native` (index 0) or `plain` (index 1) as a function of the flat operands."""
        arrays, functions = structure.unflatten(operands)
        return functions[index](*arrays)

    in_kernel = functools.partial(call, 0)
    in_xla = jax.jit(functools.partial(call, 1))  # jitted, so that both uses below share one trace
    return jax.lax.platform_dependent(
        cpu=lambda: _bind(in_kernel, in_xla, operands, axes),
        **branches,
        default=lambda: in_xla(*operands),
    )


def can_call_kernels(context: mlir.LoweringRuleContext) -> bool:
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


def native_branch(equation: JaxprEqn) -> Any:
    """Returns the kernel branch of a `native_on_cpu` equation; None for any other equation."""
    return equation.params["native"] if equation.primitive is _choice else None


def batch_of(equation: JaxprEqn) -> Batch | None:
    """Returns the `Batch` of a `native_on_cpu` equation; None if it has none, or is another."""
    return equation.params["batch"] if equation.primitive is _choice else None


def choose_for_part(batch: Batch, operands: Sequence[Any]) -> list[Any]:
    """Evaluates a kernel choice on operands whose batch may be smaller than when it was traced."""
    return jax.tree.leaves(_bind(batch.native, batch.plain, operands, batch.axes))


def _bind(native: Branch, plain: Branch, operands: Sequence[Any], axes: tuple[Axes, ...]) -> Any:
    """Traces both branches, and binds the primitive that chooses between them at lowering."""
    in_kernel = jax.make_jaxpr(native)(*operands)
    in_xla, shapes = jax.make_jaxpr(plain, return_shape=True)(*operands)
    batch = Batch(axes, native, plain) if axes else None
    results = _choice.bind(*operands, native=in_kernel, plain=in_xla, batch=batch)
    return jax.tree.unflatten(jax.tree.structure(shapes), results)


def _run_eagerly(*operands: Any, native: Any, plain: Any, batch: Batch | None) -> list[Any]:
    """Runs the native kernel outside `jit`, or the XLA branch if any operand is sharded."""
    del batch
    is_sharded = any(isinstance(x, jax.Array) and not x.is_fully_replicated for x in operands)
    return jaxpr_as_fun(plain if is_sharded else native)(*operands)


def _lower(context: mlir.LoweringRuleContext, *values: Any, **options: Any) -> Any:
    """Lowers the native branch if the kernel can be called here, and else the XLA branch."""
    chosen = options["native" if can_call_kernels(context) else "plain"]
    return mlir.lower_fun(jaxpr_as_fun(chosen), multiple_results=True)(context, *values)


def _map(
    operands: Any, mapped: Any, *, native: Any, plain: Any, batch: Batch | None
) -> tuple[list[Any], list[int]]:
    """The `vmap` rule of the choice: maps both branches; the results have the new axis first.

    `mapped` has the mapped axis of each operand, or None. It becomes the first batch axis of the
    `Batch`: an operand [batch, size] mapped to [n, batch, size] has the batch axes 0 and 1.
    """
    mapped = tuple(mapped)
    if batch is None:  # Only the traced jaxprs exist, whose shapes are fixed.
        functions = jaxpr_as_fun(native), jaxpr_as_fun(plain)
        axes = ()
    else:
        functions = batch.native, batch.plain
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
_choice.def_abstract_eval(lambda *_, native, plain, batch: plain.out_avals)
batching.primitive_batchers[_choice] = _map
mlir.register_lowering(_choice, _lower)
