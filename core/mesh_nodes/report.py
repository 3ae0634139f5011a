"""Implements `measure_traffic`, which counts the bytes that a step sends between nodes.

The counts come from the collectives in the compiled HLO program. The step is not run.
"""

import dataclasses
from collections.abc import Callable, Iterator
from typing import Any

import jax
import numpy as np
from jax.extend.core import jaxpr_as_fun

from ..guards.texts import one_line
from ..jax_tools import annotations, paths
from ..replicas import separate_devices
from ..replicas.node_mark import is_per_node
from ..wire import hlo, notes, ring, volume
from .exchange import SCOPE
from .local_batch.results import OWN_EXAMPLES
from .mapping import Nodes
from .meshes import number_machines
from .state import find_roots

_SHOWN = 8  # lines of each list in a printed report
# The shares of dense training's bytes from which a report explains those of the optimizer, and
# those outside it. A mean of the weights in every 100th step is no cause for concern.
_NO_SAVING, _MUCH_OUTSIDE = 0.9, 0.1


@dataclasses.dataclass(frozen=True)
class Traffic:
    """The traffic that one node sends to the others per update. Print it for a report.

    Attributes:
        num_bytes: the average number of bytes sent, assuming ring all-reduces.
        num_messages: the average number of collectives. Each costs at least the one-way latency of
            the inter-node link.
        dense_bytes: the bytes that an all-reduce of the gradients would send. On accelerators, a
            gradient that is computed in bfloat16 counts as such, even if it is then converted. None
            if the step uses no gossamer optimizer, and is therefore dense training itself.
        misses: the `name`, `num_bytes` and `reason` of each array that is sent uncompressed or
            falls short of the requested compression ratio, largest first.
        messages: the `kind`, bytes `sent`, `times` per step and `source` of each collective,
            largest first.
        differences: the ways in which the results differ from those of the original, unwrapped
            step, such as batch statistics that are computed per node.
        causes: the reasons why the step saves little or no traffic. Empty if it saves as expected.
        machine_bytes: the bytes that leave one machine, if each machine hosts several nodes.
        dense_machine_bytes: the bytes that would leave such a machine in dense training.
        ordinary_step_messages: the number of collectives in a step without a periodic
            synchronization. A node waits about one round trip or more for each of them.
    """

    num_bytes: float
    num_messages: float
    dense_bytes: float | None
    misses: tuple[notes.Miss, ...]
    messages: tuple[volume.Message, ...]
    differences: tuple[str, ...] = ()
    causes: tuple[str, ...] = ()
    machine_bytes: float | None = None
    dense_machine_bytes: float | None = None
    ordinary_step_messages: float | None = None

    def __str__(self) -> str:
        lines = [f"a node sends {self.num_bytes:,.0f} bytes in {self.num_messages:.3g} messages"]
        if self.dense_bytes is None:
            lines.append("this is dense training: the step uses no `across_nodes` optimizer")
        elif self.num_bytes:
            ratio = self.dense_bytes / self.num_bytes
            lines.append(
                f"dense training: {self.dense_bytes:,.0f} bytes, {ratio:.1f} times as many"
            )
        if self.machine_bytes:
            lines.append(f"a machine hosting several nodes sends {self.machine_bytes:,.0f} bytes")
            if self.dense_machine_bytes:
                ratio = self.dense_machine_bytes / self.machine_bytes
                lines[-1] += f"; in dense training {ratio:.1f} times as many"
        lines += [f"why so many: {one_line(cause)}" for cause in self.causes]
        if repeated := [x for x in self.messages if x.source.startswith(volume.IN_OPEN_LOOP)]:
            lines.append(f"messages counted once, but sent in each turn of a loop: {len(repeated)}")
        for miss in self.misses[:_SHOWN]:
            lines.append(
                f"{miss.num_bytes:12,.0f}  {one_line(miss.name) or 'array'}: {miss.reason}"
            )
        if others := self.misses[_SHOWN:]:
            rest = sum(miss.num_bytes for miss in others)
            lines.append(f"{rest:12,.0f}  {len(others)} more, see `misses`")
        lines += [f"differs from the original step: {one_line(what)}" for what in self.differences]
        return "\n".join(lines)


def measure_traffic(
    step: Any,
    /,
    *arguments: Any,
    mesh: jax.sharding.Mesh | None = None,
    axis_name: str = "learner",
    **keywords: Any,
) -> Traffic:
    """Compiles a training step and counts the bytes it sends between nodes, without running it.

    Counts are averages per step: a synchronization that happens every 100 steps contributes one
    hundredth of its bytes. With ``optax.MultiSteps``, the count is for the microbatch that applies
    the update. Uncompressed warmup steps at the start of training are excluded.

    The dense baseline counts the gradients that your script would all-reduce without gossamer, so
    not those that an optax mask discards. On accelerators, it counts each gradient in the dtype of
    the matmul that computes it. On CPUs, it uses the gradient's own dtype, although XLA all-reduces
    float32 there. If one machine holds several nodes, the report also shows the traffic that leaves
    the machine, assuming that a collective sends each byte between machines only once.

    If replicas share devices, as under `parallelize` or with `num_nodes` of `across_nodes`, the
    report shows what separate ones would send. The step is then compiled for as many CPU devices.

    Args:
        step: a function returned by ``jax.jit``, ``nnx.jit`` or ``eqx.filter_jit``, with or without
            `per_node`, or by `parallelize` or ``jax.pmap``.
        *arguments: the positional arguments of `step`, sharded as in training.
        mesh: the device mesh used for training. Without a mesh, as with ``pmap``, each device
            counts as a node. A step of `parallelize` needs none.
        axis_name: the inter-node mesh axis. It is detected automatically for a step wrapped in
            `per_node`. For several axes of `parallelize`, it defaults to the first.
        **keywords: the keyword arguments of `step`.

    Returns:
        A `Traffic` report with the bytes and messages that one node sends per step, and the bytes
        that dense training would send. Print it to see which arrays fall short of the requested
        compression ratio.

    Example:
        >>> mesh = jax.make_mesh((1,), ("node",))
        >>> step = jax.jit(jnp.mean)
        >>> gossamer.measure_traffic(step, jnp.ones(4), mesh=mesh, axis_name="node").num_bytes
        0
    """
    if mesh is None and find_roots(paths.flatten((arguments, keywords))):
        raise TypeError(
            "`mesh` must be given for a step wrapped in `per_node`, so that `measure_traffic` "
            "knows which devices belong to each node."
        )
    jaxpr, lower = _trace(step, arguments, keywords)
    noted = notes.read(jaxpr)
    separate = next((x for x in noted if isinstance(x, notes.SeparateMesh)), None)
    if separate is None or (mesh is not None and mesh.axis_names != separate.names):
        lowered = lower()
    else:  # Replicas that share a device send each other nothing.
        mesh = separate_devices.make_mesh(separate)
        arguments, keywords = jax.tree.map(lambda x: _move_type(x, mesh), (arguments, keywords))
        jaxpr, lowered = _lower_separately(step, arguments, keywords, mesh)
        noted = notes.read(jaxpr)
    if axis_name == "learner":
        axis_name = next((x.name for x in noted if isinstance(x, notes.SlowAxis)), axis_name)
    nodes = None if mesh is None else Nodes(mesh, axis_name)
    if nodes is not None:
        noted = [note for note in noted if not _is_inside_a_node(note, nodes)]
    compiled = lowered.compile()
    program = hlo.read(compiled)
    node_of = _assign_devices(program.num_devices, nodes)
    num_nodes = len(np.unique(node_of))
    messages = volume.list_messages(program, node_of)
    messages.sort(key=lambda message: -message.sent * message.times)
    in_every_step = volume.list_messages(program, node_of, with_periodic=False)

    gradient_bytes = _count_gradients(noted)
    dense_bytes = ring.all_reduce_bytes(gradient_bytes, num_nodes)
    gathered = list(_find_gathered(lowered.out_info, compiled.output_shardings, num_nodes))
    misses = [note for note in noted if isinstance(note, notes.Miss)] + gathered
    if nodes is not None and any(isinstance(note, notes.SlowAxis) for note in noted):
        misses += _find_interleaved({"arguments": arguments} | keywords, nodes)

    devices = jax.devices()[: program.num_devices] if mesh is None else list(mesh.devices.flat)
    machine_of = number_machines(devices)
    num_machines, machine_bytes, dense_machine_bytes = int(machine_of.max()) + 1, None, None
    if 1 < num_machines < num_nodes:
        machine_bytes = volume.total_bytes(volume.list_messages(program, machine_of))
        dense_machine_bytes = ring.all_reduce_bytes(gradient_bytes, num_machines) or None
    return Traffic(
        num_bytes=volume.total_bytes(messages),
        num_messages=sum(message.times for message in messages),
        dense_bytes=dense_bytes if gradient_bytes else None,
        misses=tuple(sorted(misses, key=lambda miss: -miss.num_bytes)),
        messages=tuple(messages),
        differences=tuple(note.what for note in noted if isinstance(note, notes.Difference)),
        causes=tuple(_find_causes(messages, dense_bytes, noted, gathered)) if dense_bytes else (),
        machine_bytes=machine_bytes,
        dense_machine_bytes=dense_machine_bytes,
        ordinary_step_messages=sum(message.times for message in in_every_step),
    )


def _trace(
    step: Any, arguments: Any, keywords: Any
) -> tuple[Any, Callable[[], jax.stages.Lowered]]:
    """Returns the traced program of a step, and a function that lowers it."""
    if hasattr(step, "trace"):
        traced = step.trace(*arguments, **keywords)
        traced = getattr(traced, "traced", traced)  # nnx wraps the stages of JAX
        return traced.jaxpr, traced.lower
    if not hasattr(step, "lower"):
        raise TypeError(
            f"`step` must be compiled, got {type(step).__name__}. Pass `jax.jit(step)`, with the "
            "same shardings as in training."
        )
    # `pmap` and equinox do not hand out their trace, so a call of the step is traced.
    leaves, structure = jax.tree.flatten((arguments, keywords))
    kinds = jax.Array, np.ndarray, jax.ShapeDtypeStruct
    arrays = {place: leaf for place, leaf in enumerate(leaves) if isinstance(leaf, kinds)}

    def call(arrays: dict[int, Any]) -> list[jax.Array]:
        positional, named = structure.unflatten(arrays.get(i, x) for i, x in enumerate(leaves))
        results = step(*positional, **named)
        return [leaf for leaf in jax.tree.leaves(results) if isinstance(leaf, jax.Array)]

    def lower() -> jax.stages.Lowered:
        lowered = step.lower(*arguments, **keywords)
        return getattr(lowered, "lowered", lowered)  # equinox wraps the stages of JAX

    return jax.make_jaxpr(call)(arrays), lower


def _move_type(leaf: Any, mesh: jax.sharding.Mesh) -> Any:
    """Returns the type of an array on another mesh with the same axes; other leaves as they are."""
    if not isinstance(leaf, jax.Array | jax.ShapeDtypeStruct):
        return leaf
    sharding = jax.NamedSharding(mesh, getattr(leaf.sharding, "spec", jax.P()))
    return jax.ShapeDtypeStruct(leaf.shape, leaf.dtype, sharding=sharding, weak_type=leaf.weak_type)


def _lower_separately(
    step: Any, arguments: Any, keywords: Any, mesh: jax.sharding.Mesh
) -> tuple[Any, jax.stages.Lowered]:
    """Traces and lowers a step for a mesh on which each replica has its own device."""
    try:
        with separate_devices.pretend(mesh):
            jaxpr, _ = _trace(step, arguments, keywords)
            # The shardings of the step's `jax.jit` name the real devices, so they are left out.
            # Arguments without an explicit sharding are replicated: reading them sends nothing.
            types = [_move_type(jax.ShapeDtypeStruct.like(x), mesh) for x in jaxpr.in_avals]
            return jaxpr, jax.jit(jaxpr_as_fun(jaxpr)).lower(*types)
    except Exception as error:  # JAX's errors for other meshes and platforms have many classes.
        error.add_note(
            "gossamer: since the replicas share devices, `measure_traffic` compiles the step for "
            f"{mesh.size} CPU devices. For that, write shardings inside the step as `jax.P(...)` "
            "without a mesh, and replace operations that need an accelerator."
        )
        raise


def _assign_devices(num_devices: int, nodes: Nodes | None) -> np.ndarray:
    """Returns the node of each device of a program, [devices], in the order of the mesh."""
    if nodes is None:
        return np.arange(num_devices)
    mesh = nodes.mesh
    if num_devices != mesh.size:
        raise ValueError(
            f"`step` must run on the {mesh.size} devices of `mesh`, got a program for "
            f"{num_devices} device(s). Shard the step's arguments over the mesh as you do in "
            "training."
        )
    return np.indices(mesh.axis_sizes)[mesh.axis_names.index(nodes.axis_name)].ravel()


def _is_inside_a_node(note: notes.Fact, nodes: Nodes) -> bool:
    """Tells whether a note explains traffic on another axis of the mesh than the measured one."""
    inner_axes = set(nodes.mesh.axis_names) - {nodes.axis_name}
    return isinstance(note, notes.Cause) and note.axis_name in inner_axes


def _count_gradients(noted: list[notes.Fact]) -> int:
    """Counts the bytes of the gradients; of transforms with the same arrays, the first counts."""
    sizes = {}
    for note in noted:
        if isinstance(note, notes.Gradients):
            sizes.setdefault(note.names or note, note.num_bytes)
    return sum(sizes.values())


def _find_causes(
    messages: list[volume.Message],
    dense_bytes: float,
    noted: list[notes.Fact],
    gathered: list[notes.Miss],
) -> Iterator[str]:
    """Yields the reasons for which a step saves little; the largest message comes first."""
    saves_nothing = volume.total_bytes(messages) >= _NO_SAVING * dense_bytes
    of_optimizer = [note for note in noted if isinstance(note, notes.Cause)]
    if saves_nothing:
        yield from dict.fromkeys(cause.what for cause in of_optimizer)
    if gathered:
        yield (
            "`out_shardings` give each node a copy of every other node's local optimizer state "
            "(the arrays under the `per_node` keys)"
        )

    outside = [message for message in messages if SCOPE not in message.source]
    outside_bytes = volume.total_bytes(outside) - sum(miss.num_bytes for miss in gathered)
    # The optimizer's messages have no name under `pmap`, nor if XLA merges them with others.
    are_told_apart = len(outside) < len(messages)
    if are_told_apart and outside_bytes > _MUCH_OUTSIDE * dense_bytes:
        is_local = notes.Difference(OWN_EXAMPLES) in noted
        yield (
            f"{outside_bytes:,.0f} bytes are sent outside the optimizer, most by "
            f"{_describe(outside[0])}. Avoid returning large results from the step, and shard "
            "only the batch over the inter-node axis"
            f"{'' if is_local else '; or pass `local_batch=True` to `per_node`'}"
        )
    elif saves_nothing and not of_optimizer and not gathered:
        yield (
            f"of all the traffic, most is sent by {_describe(messages[0])}. Do not average the "
            "gradients yourself, and avoid returning large results from the step"
        )
    elif not gathered and (average := _find_extra_average(messages, dense_bytes, of_optimizer)):
        yield (
            f"besides gossip, the step sends {_describe(average)}. Do not average the gradients "
            "yourself"
        )


def _find_extra_average(
    messages: list[volume.Message], dense_bytes: float, causes: list[notes.Cause]
) -> volume.Message | None:
    """Returns the largest all-reduce, if a dense exchange comes on top of what gossip sends."""
    explained = [cause.num_bytes for cause in causes if cause.num_bytes is not None]
    if not causes or len(explained) < len(causes):
        return None
    averages = [message for message in messages if message.kind == "all-reduce"]
    unexplained = volume.total_bytes(messages) - sum(explained)
    is_dense = min(unexplained, volume.total_bytes(averages)) >= _NO_SAVING * dense_bytes
    return averages[0] if is_dense else None


def _describe(message: volume.Message) -> str:
    return (
        f"the {message.kind} of {message.payload:,} bytes at "
        f"{message.source or 'an unknown operation'}"
    )


def _find_gathered(results: Any, shardings: Any, num_nodes: int) -> Iterator[notes.Miss]:
    """Yields the state of single nodes that the step's `out_shardings` hand to all of them."""
    results, shardings = paths.flatten(results), paths.flatten(shardings)
    for path, sharding in shardings.items():
        array = results[path]
        # A device that holds more than one row of [nodes, ...] has got the others by messages.
        if is_per_node(path) and sharding.shard_shape(array.shape)[0] > 1:
            sent = array.size * array.dtype.itemsize * (num_nodes - 1) / num_nodes
            reason = "gathered from all nodes; shard its first dimension over the inter-node axis"
            yield notes.Miss(paths.show(path), sent, reason)


def _find_interleaved(arguments: Any, nodes: Nodes) -> Iterator[notes.Miss]:
    """Yields the arguments of which a node holds other rows than the consecutive ones it takes."""
    for path, array in paths.flatten(arguments).items():
        spec = getattr(getattr(array, "sharding", None), "spec", ())
        for axes in map(annotations.as_axes, spec):
            outer = axes[: axes.index(nodes.axis_name)] if nodes.axis_name in axes else ()
            if any(nodes.mesh.shape[axis] > 1 for axis in outer):
                sent = array.size * array.dtype.itemsize * (nodes.number - 1) / nodes.number**2
                reason = (
                    f"is dealt to the nodes anew; put {nodes.axis_name!r} first in the "
                    f"PartitionSpec entry {axes} to avoid this resharding at every step"
                )
                yield notes.Miss(paths.show(path), sent, reason)
