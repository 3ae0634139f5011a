"""Runs a step on all nodes, and finds which of its results differ between them.

The step runs under ``jax.vmap``, over an axis that is sharded over the nodes. JAX puts that axis in
front of the step's own shardings, which so stay valid inside a node. ``jax.shard_map`` would not
do: a lookup in an embedding that is sharded over two axes makes XLA abort there.
"""

from collections.abc import Callable, Collection
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp

from .. import annotations
from . import paths
from .arguments import Call
from .ownership import differ
from .paths import Path
from .state import is_in_state

MAPPED = "gossamer.per_node"  # the name of the mapped axis
_RESULT, _CHANGED = "result", "changed"  # first keys of what a step returns, and changes in place


class Outputs(NamedTuple):
    """What the nodes' steps have returned and changed in place, each array once."""

    shared: dict[Path, jax.Array]
    differing: dict[Path, jax.Array]  # [nodes, ...]
    known_as: dict[Path, Path]  # for every path, the one under which its array stands above
    result: Any  # the tree that the step returned, of which only the structure is still valid

    @property
    def shapes(self) -> dict[Path, tuple[int, ...]]:
        """The shapes of all arrays on one node."""
        shapes = {path: array.shape for path, array in self.shared.items()}
        return shapes | {path: array.shape[1:] for path, array in self.differing.items()}

    def assemble(self, arrays: dict[Path, jax.Array]) -> tuple[Any, dict[Path, jax.Array]]:
        """Returns the step's result and its changes in place, made of these arrays."""
        parts: dict[str, dict[Path, jax.Array]] = {_RESULT: {}, _CHANGED: {}}
        for path, known_as in self.known_as.items():
            parts[path[0]][path[1:]] = arrays[known_as]
        return paths.replace(self.result, parts[_RESULT]), parts[_CHANGED]


class Nodes:
    """The slow axis of a mesh.

    Raises:
        ValueError: if the mesh lacks the axis, or has both automatic and explicit axes.
    """

    def __init__(self, mesh: jax.sharding.Mesh, axis_name: str):
        if axis_name not in mesh.axis_names:
            raise ValueError(
                f"`axis_name` must be the axis of the mesh that joins its nodes, got {axis_name!r} "
                f"for the axes {dict(mesh.shape)}; add one in front, as in "
                'jax.make_mesh((2, 4), ("node", "fsdp")).'
            )
        if mesh.explicit_axes and mesh.auto_axes:
            raise ValueError(
                f"`mesh` must have automatic or explicit axes, got both: {mesh.axis_types}; give "
                "all of them one type."
            )
        self.mesh, self.axis_name = mesh, axis_name
        self.number: int = mesh.shape[axis_name]
        self.inner_axes = tuple(axis for axis in mesh.axis_names if axis != axis_name)

    def sharding(self, inside: Any) -> jax.NamedSharding:
        """Returns the sharding of an array [nodes, ...] whose other dimensions have `inside`."""
        return jax.NamedSharding(self.mesh, jax.P(self.axis_name, *inside))

    def spread(self, array: jax.Array) -> jax.Array:
        """Shards the first dimension of an array over the nodes, and leaves the others."""
        if self.mesh.explicit_axes:
            return jax.reshard(array, self.sharding(jax.typeof(array).sharding.spec[1:]))
        unconstrained = [jax.P.UNCONSTRAINED] * (array.ndim - 1)
        return jax.lax.with_sharding_constraint(array, self.sharding(unconstrained))

    def repeat(self, array: jax.Array) -> jax.Array:
        """Repeats an array as [nodes, ...]."""
        if self.mesh.explicit_axes:
            inside = annotations.known_spec(array, self.inner_axes)
            array = jax.reshard(array, jax.NamedSharding(self.mesh, inside))
        return self.spread(jnp.broadcast_to(array, (self.number, *array.shape)))

    def divide(self, examples: jax.Array, path: Path) -> jax.Array:
        """Reshapes an array of the batch to [nodes, examples of a node, ...]."""
        if len(examples) % self.number:
            raise ValueError(
                f"the first dimension of `batch` must be a multiple of the {self.number} nodes, "
                f"got the shape {examples.shape} at {paths.show(path)}."
            )
        shape = (self.number, len(examples) // self.number, *examples.shape[1:])
        if not self.mesh.explicit_axes:
            return examples.reshape(shape)
        inside = annotations.known_spec(examples, self.inner_axes)
        rows, *others = jax.typeof(examples).sharding.spec
        if self.axis_name not in annotations.as_axes(rows):
            # Each node has all rows already, but XLA would fetch its part from other nodes.
            examples = jax.reshard(examples, jax.NamedSharding(self.mesh, jax.P(None, *others)))
        return jax.lax.reshape(examples, shape, out_sharding=self.sharding(inside))

    def run(self, call: Call, own: dict[Path, jax.Array], differing: Collection[Path]) -> Outputs:
        """Calls a step on all nodes.

        Args:
            call: the step and its arguments.
            own: arrays [nodes, ...] in place of some arguments.
            differing: the outputs that differ between the nodes, see `find_differing`.
        """
        # Shared weights are mapped too, which moves no byte. Otherwise XLA may choose to send
        # activations between nodes, as it does for a lookup in a sharded embedding.
        shared = {
            path: array
            for path, array in call.arrays.items()
            if array.ndim > 1 and path not in own and not is_in_state(path)
        }
        outputs = self._map(call, own | jax.tree.map(self.repeat, shared))
        # What depends on mapped weights alone is [nodes, ...] too, but the same on all: each node
        # takes its own copy, and nothing is sent.
        copies = {path: x for path, x in outputs.differing.items() if path not in differing}
        equal = on_each_node(_first_rows, self.mesh, self.axis_name, (True,), False)(copies)
        return outputs._replace(
            shared=outputs.shared | equal,
            differing={path: x for path, x in outputs.differing.items() if path in differing},
        )

    def find_differing(self, call: Call, own: dict[Path, jax.Array]) -> dict[Path, tuple[int, ...]]:
        """Finds the outputs that depend on `own`, and their shapes on a node, by tracing alone."""
        of_nodes = jax.eval_shape(lambda: self._map(call, own).differing)
        return {path: array.shape[1:] for path, array in of_nodes.items()}

    def _map(self, call: Call, mapped: dict[Path, jax.Array]) -> Outputs:
        traced = {}  # what cannot pass through `jax.vmap`

        def on_node(own: dict[Path, jax.Array]) -> tuple[Any, Any]:
            result, changed = call.run(own)
            arrays = {(_CHANGED, *path): array for path, array in changed.items()}
            # A step of nnx may return the modules that it has changed.
            changed_at = {id(array): path for path, array in arrays.items()}
            known_as = {path: path for path in arrays}
            for path, array in paths.arrays(result).items():
                known_as[_RESULT, *path] = changed_at.get(id(array), (_RESULT, *path))
                arrays[known_as[_RESULT, *path]] = array
            traced.update(known_as=known_as, result=result)
            # The two parts leave `jax.vmap` with the axes None and 0.
            differs = differ(arrays)
            shared = {path: array for path, array in arrays.items() if not differs[path]}
            return shared, {path: array for path, array in arrays.items() if differs[path]}

        # On explicit axes JAX reads the mesh axis from the types of the mapped arrays.
        spmd_axis_name = None if self.mesh.explicit_axes else self.axis_name
        on_all = jax.vmap(on_node, 0, (None, 0), axis_name=MAPPED, spmd_axis_name=spmd_axis_name)
        try:
            return Outputs(*on_all(jax.tree.map(self.spread, mapped)), **traced)
        except Exception as error:
            # JAX has an error for automatic axes, and one of a private class for explicit ones.
            is_clash = "spmd_axis_name" in str(error) or "duplicate entries" in str(error)
            if not is_clash or self.axis_name not in str(error):
                raise
            raise ValueError(
                f"the shardings inside the step must not name {self.axis_name!r}, since each node "
                "has only its own examples; take it out of them, or give the mesh a further axis "
                "for the nodes, and leave this one at size 1."
            ) from error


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


def _first_rows(tree: Any) -> Any:
    return jax.tree.map(lambda array: array[0], tree)
