"""Represents the inter-node axis of a mesh (`Nodes`), and maps functions over this axis.

The training step runs under a ``jax.vmap`` whose mapped axis is sharded across the nodes. JAX
prepends the inter-node axis to the step's sharding constraints, so the constraints remain valid
within a node. Running the whole step under ``jax.shard_map`` does not work: there, XLA aborts on a
lookup in an embedding table that is sharded over two mesh axes.
"""

from collections.abc import Callable, Collection
from typing import Any

import jax
import jax.numpy as jnp

from .meshes import DEFAULT_AXIS, find_slow_axis

MAPPED = "gossamer.per_node"  # the name of the mapped axis


class Nodes:
    """The slow axis of a mesh; under the default name, the one that `find_slow_axis` finds.

    Raises:
        ValueError: if the mesh lacks the axis, or has both automatic and explicit axes.
    """

    def __init__(self, mesh: jax.sharding.Mesh, axis_name: str):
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
        self.number: int = mesh.shape[axis_name]
        self.inner_axes = tuple(axis for axis in mesh.axis_names if axis != axis_name)

    def on_automatic_axes(self) -> "Nodes":
        """Returns these nodes on axes where no operation needs to be told its sharding.

        Steps are evaluated there, and the other methods are for such axes.
        """
        kinds = (jax.sharding.AxisType.Auto,) * len(self.mesh.axis_names)
        mesh = jax.sharding.Mesh(self.mesh.devices, self.mesh.axis_names, axis_types=kinds)
        return Nodes(mesh, self.axis_name)

    def on_manual_axes(self, axis_names: Collection[str]) -> "Nodes":
        """Returns these nodes as the body of a ``jax.shard_map`` over some axes sees them."""
        kind = jax.sharding.AxisType
        kinds = tuple(kind.Manual if x in axis_names else kind.Auto for x in self.mesh.axis_names)
        mesh = jax.sharding.Mesh(self.mesh.devices, self.mesh.axis_names, axis_types=kinds)
        return Nodes(mesh, self.axis_name)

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
    function: Callable[..., Any],
    mesh: jax.sharding.Mesh,
    axis_name: str,
    takes_stacked: Any,
    gives_stacked: Any,
) -> Callable[..., Any]:
    """Maps a function over the nodes alone; inside a node the compiler still shards the arrays.

    The last two arguments are prefixes of the function's arguments and results. They tell which
    arrays are [nodes, ...] outside, and [1, ...] inside. The others must be the same on all nodes.
    """
    in_specs, out_specs = jax.tree.map(
        lambda is_stacked: jax.P(axis_name) if is_stacked else jax.P(),
        (takes_stacked, gives_stacked),
    )
    # With the checks of types, JAX could not tell that copies of shared arrays are equal.
    return jax.shard_map(
        function,
        mesh=mesh,
        in_specs=in_specs,
        out_specs=out_specs,
        axis_names={axis_name},
        check_vma=False,
    )


def keep_own(stacked: Any, nodes: Nodes) -> Any:
    """Makes arrays [nodes, ...] pass for replicated ones, of which each node holds its own."""

    def own_rows(arrays: Any) -> Any:
        return jax.tree.map(lambda array: array[0], arrays)

    return on_each_node(own_rows, nodes.mesh, nodes.axis_name, (True,), False)(stacked)
