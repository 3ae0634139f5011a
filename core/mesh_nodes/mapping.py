"""Represents the inter-node axis of a mesh (`Nodes`), and maps functions over this axis.

The training step runs under a ``jax.vmap`` whose mapped axis is sharded across the nodes. JAX
prepends the inter-node axis to the step's sharding constraints, so the constraints remain valid
within a node. Running the whole step under ``jax.shard_map`` does not work: there, XLA aborts on a
lookup in an embedding table that is sharded over two mesh axes.

If each position on the inter-node axis is a single device, there may be more nodes than positions.
A device then holds equally many consecutive nodes, as consecutive rows of the arrays [nodes, ...].
"""

from collections.abc import Callable, Collection
from typing import Any

import jax
import jax.numpy as jnp

from ..replicas import local_axes, separate_devices, shared_devices
from ..wire import notes
from .meshes import DEFAULT_AXIS, find_slow_axis

MAPPED = "gossamer.per_node"  # the name of the mapped axis


class Nodes:
    """The slow axis of a mesh; under the default name, the one that `find_slow_axis` finds.

    `number` is the number of nodes, by default one for each position on that axis.

    Raises:
        ValueError: if the mesh lacks the axis, has both automatic and explicit axes, or cannot
            share the nodes evenly.
    """

    def __init__(self, mesh: jax.sharding.Mesh, axis_name: str, number: int | None = None):
        if not isinstance(mesh, jax.sharding.Mesh):
            raise TypeError(
                "`mesh` must be the `jax.sharding.Mesh` used for training, got "
                f"{type(mesh).__name__}. If you have no mesh, create one, for example with "
                'gossamer.make_mesh((2,), ("data",)).'
            )
        if axis_name == DEFAULT_AXIS:
            axis_name = find_slow_axis(mesh)
        if axis_name not in mesh.axis_names:
            raise ValueError(
                f"`axis_name` must name the inter-node axis of the mesh, got {axis_name!r}, but "
                f"the mesh has the axes {dict(mesh.shape)}. Pass one of these names, or leave it "
                f"out for {find_slow_axis(mesh)!r}, the default."
            )
        if mesh.explicit_axes and mesh.auto_axes:
            raise ValueError(
                f"`mesh` must not mix Auto and Explicit axes, got {mesh.axis_types}. Use the same "
                "`AxisType` for all axes."
            )
        self.mesh, self.axis_name = mesh, axis_name
        self.num_positions: int = mesh.shape[axis_name]
        self.number = self.num_positions if number is None else number
        self.inner_axes = tuple(axis for axis in mesh.axis_names if axis != axis_name)
        if self.number < 1 or self.number % self.num_positions:
            raise ValueError(
                "`num_nodes` must be a positive multiple of the size of the inter-node axis "
                f"{axis_name!r}, got {number} for the mesh {dict(mesh.shape)}. A size of "
                "math.gcd(num_nodes, jax.device_count()) fits on any machine."
            )
        if self.share_devices and mesh.size > self.num_positions:
            raise ValueError(
                f"nodes can share devices only if each node has one, but `num_nodes` is {number} "
                f"for the mesh {dict(mesh.shape)}. Give the axes {self.inner_axes} the size 1, "
                f"and their devices to the inter-node axis {axis_name!r}."
            )

    @property
    def share_devices(self) -> bool:
        """Whether there are several nodes at each position of the slow axis."""
        return self.number > self.num_positions

    def describe_separate_mesh(self) -> notes.SeparateMesh:
        """Describes the mesh on which each node would have its own devices."""
        sizes = {**self.mesh.shape, self.axis_name: self.number}
        return notes.SeparateMesh(tuple(sizes), tuple(sizes.values()), self.mesh.axis_types)

    def as_traced(self) -> "Nodes":
        """Returns these nodes; on separate devices while `measure_traffic` traces a step."""
        mesh = separate_devices.find_mesh(self.mesh.axis_names)
        return self if mesh is None else Nodes(mesh, self.axis_name)

    def on_automatic_axes(self) -> "Nodes":
        """Returns these nodes on axes where no operation needs to be told its sharding.

        Steps are evaluated there, and the other methods are for such axes.
        """
        kinds = (jax.sharding.AxisType.Auto,) * len(self.mesh.axis_names)
        mesh = jax.sharding.Mesh(self.mesh.devices, self.mesh.axis_names, axis_types=kinds)
        return Nodes(mesh, self.axis_name, self.number)

    def on_manual_axes(self, axis_names: Collection[str]) -> "Nodes":
        """Returns these nodes as the body of a ``jax.shard_map`` over some axes sees them."""
        kind = jax.sharding.AxisType
        kinds = tuple(kind.Manual if x in axis_names else kind.Auto for x in self.mesh.axis_names)
        mesh = jax.sharding.Mesh(self.mesh.devices, self.mesh.axis_names, axis_types=kinds)
        return Nodes(mesh, self.axis_name, self.number)

    def spread(self, array: jax.Array) -> jax.Array:
        """Shards the first dimension of an array over the nodes, and leaves the others."""
        spec = jax.P(self.axis_name, *[jax.P.UNCONSTRAINED] * (array.ndim - 1))
        return jax.lax.with_sharding_constraint(array, jax.NamedSharding(self.mesh, spec))

    def repeat(self, array: jax.Array) -> jax.Array:
        """Repeats an array as [nodes, ...]."""
        return self.spread(jnp.broadcast_to(array, (self.number, *array.shape)))

    def vmap(self, function: Callable[..., Any], out_axes: Any) -> Callable[..., Any]:
        """Maps a function over arrays [nodes, ...]; inside, the nodes are the axis `MAPPED`."""
        return jax.vmap(function, 0, out_axes, MAPPED, self.number, spmd_axis_name=self.axis_name)


def on_each_node(
    function: Callable[..., Any], nodes: Nodes, takes_stacked: Any, gives_stacked: Any
) -> Callable[..., Any]:
    """Maps a function over the nodes alone; inside a node the compiler still shards the arrays.

    The last two arguments are prefixes of the function's arguments and results. They tell which
    arrays are [nodes, ...] outside, and [1, ...] inside. The others must be the same on all nodes.
    """
    if nodes.share_devices and nodes.mesh.size == 1:  # Nothing leaves the device.
        return _map_rows(
            local_axes.simulate_learners, function, nodes, takes_stacked, gives_stacked
        )
    function = on_each_local_node(function, nodes, takes_stacked, gives_stacked)
    return _on_each_position(function, nodes, takes_stacked, gives_stacked)


def on_each_local_node(
    function: Callable[..., Any], nodes: Nodes, takes_stacked: Any, gives_stacked: Any
) -> Callable[..., Any]:
    """Maps a function over the nodes that share a device, inside a ``jax.shard_map``.

    The arguments are those of `on_each_node`. Stacked arrays are [nodes on the device, ...].
    """
    if not nodes.share_devices:
        return function
    return _map_rows(shared_devices.map_learners, function, nodes, takes_stacked, gives_stacked)


def _map_rows(
    map_learners: Callable[..., Any],
    function: Callable[..., Any],
    nodes: Nodes,
    takes_stacked: Any,
    gives_stacked: Any,
) -> Callable[..., Any]:
    """Applies a mapping of `shared_devices` to a function whose stacked arrays are [1, ...]."""

    def on_device(*arguments: Any) -> Any:
        def on_node(rows: Any) -> Any:
            own = jax.tree.map(_add_node_axis, takes_stacked, rows, arguments)
            return function(*own)

        # Shared arrays stay unmapped, so that the device computes with them only once.
        rows = jax.tree.map(lambda stacked, x: x if stacked else None, takes_stacked, arguments)
        results = map_learners(on_node, nodes.number, nodes.axis_name)(rows)
        return jax.tree.map(_join_nodes, gives_stacked, results)

    return on_device


def _add_node_axis(is_stacked: bool, rows: Any, shared: Any) -> Any:
    """Returns a node's view of a subtree: its rows as [1, ...], or else the shared arrays."""
    return jax.tree.map(lambda row: row[None], rows) if is_stacked else shared


def _join_nodes(is_stacked: bool, results: Any) -> Any:
    """Turns mapped rows [nodes, 1, ...] into [nodes, ...], and copies [nodes, ...] into one."""
    return jax.tree.map(lambda x: x[:, 0] if is_stacked else x[0], results)


def _on_each_position(
    function: Callable[..., Any], nodes: Nodes, takes_stacked: Any, gives_stacked: Any
) -> Callable[..., Any]:
    """Maps a function over the positions of the slow axis, each with the rows of its nodes."""
    in_specs, out_specs = jax.tree.map(
        lambda is_stacked: jax.P(nodes.axis_name) if is_stacked else jax.P(),
        (takes_stacked, gives_stacked),
    )
    # With the checks of types, JAX could not tell that copies of shared arrays are equal.
    return jax.shard_map(
        function,
        mesh=nodes.mesh,
        in_specs=in_specs,
        out_specs=out_specs,
        axis_names={nodes.axis_name},
        check_vma=False,
    )


def keep_own(stacked: Any, nodes: Nodes) -> Any:
    """Makes arrays [nodes, ...] pass for replicated ones; a device keeps its first node's row."""

    def own_rows(arrays: Any) -> Any:
        return jax.tree.map(lambda array: array[0], arrays)

    return _on_each_position(own_rows, nodes, (True,), False)(stacked)
