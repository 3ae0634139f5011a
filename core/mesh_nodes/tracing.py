"""Traces the user's training step into a jaxpr, on the global batch or on one node's shard.

In both cases the step sees the optimizer state of a single node, without the leading node axis.
"""

from collections.abc import Collection, Mapping
from typing import Any, NamedTuple

import jax

from ..jax_tools import annotations, paths
from ..jax_tools.paths import Path
from ..replicas.node_mark import is_per_node
from . import weight_uses
from .arguments import Call
from .mapping import MAPPED, Nodes
from .partitioning.distributions import Distribution, Kind

_RESULT, _CHANGED = "result", "changed"  # first keys of what a step returns, and changes in place


class TracedStep(NamedTuple):
    """A step as a jaxpr, whose outputs are what it returns and changes in place, each once."""

    jaxpr: Any
    inputs: dict[Path, Any]  # their types, in the jaxpr's order
    outputs: dict[Path, Any]
    known_as: dict[Path, Path]  # for every path, the one under which its array is an output
    result: Any  # the tree that the step returned, with zeros in place of its arrays

    def assemble(self, arrays: dict[Path, jax.Array]) -> tuple[Any, dict[Path, jax.Array]]:
        """Returns the step's result and its changes in place, made of these outputs."""
        parts: dict[str, dict[Path, jax.Array]] = {_RESULT: {}, _CHANGED: {}}
        for path, known_as in self.known_as.items():
            parts[path[0]][path[1:]] = arrays[known_as]
        return paths.replace(self.result, parts[_RESULT]), parts[_CHANGED]


def trace(
    call: Call,
    examples: Collection[Path],
    accumulators: Collection[Path],
    nodes: Nodes,
    parts: Mapping[Path, Distribution] | None = None,
) -> TracedStep:
    """Traces a step.

    Args:
        call: the step with its arguments.
        examples: the paths of the batch.
        accumulators: those of arrays [nodes, ...] besides the optimizer's.
        nodes: the slow axis.
        parts: how the arguments are dealt to the nodes, for the trace of one node's part.
    """

    def trace_with(arrays: dict[Path, Any]) -> TracedStep:
        stacked = [path for path in arrays if is_per_node(path) or path in accumulators]
        sharded = {path: x for path, x in (parts or {}).items() if x.kind == Kind.SHARDED}
        types = {path: _one_nodes(arrays[path]) for path in stacked}
        types |= {path: _one_part(arrays[path], held) for path, held in sharded.items()}
        traced = _trace(call, arrays | types)
        return traced._replace(jaxpr=weight_uses.attach(traced.jaxpr, [*traced.inputs], examples))

    try:
        return trace_with(call.arrays)
    except Exception as error:  # JAX's errors for shardings that do not fit have private classes
        if not nodes.mesh.explicit_axes or nodes.axis_name not in str(error):
            raise
    # A program that was given a further axis for the nodes may name it only for the batch.
    inside_nodes = {}
    for path in examples:
        spec = annotations.known_spec(call.arrays[path], nodes.inner_axes)
        inside_nodes[path] = jax.reshard(call.arrays[path], jax.NamedSharding(nodes.mesh, spec))
    return trace_with(call.arrays | inside_nodes)


def _trace(call: Call, arguments: dict[Path, Any]) -> TracedStep:
    found = {}  # what is no array, and so cannot be returned

    def run(*arrays: jax.Array) -> list[jax.Array]:
        result, changed = call.run(dict(zip(arguments, arrays, strict=True)))
        outputs = {(_CHANGED, *path): array for path, array in changed.items()}
        # A step of nnx may return the modules that it has changed.
        changed_at = {id(array): path for path, array in outputs.items()}
        known_as = {path: path for path in outputs}
        for path, array in paths.arrays(result).items():
            known_as[_RESULT, *path] = changed_at.get(id(array), (_RESULT, *path))
            outputs[known_as[_RESULT, *path]] = array
        without_tracers = paths.replace(result, dict.fromkeys(paths.arrays(result), 0))
        found.update(paths=list(outputs), known_as=known_as, result=without_tracers)
        return list(outputs.values())

    # The axis tells the optimizer that it is inside `per_node`, also through the caches of `jit`.
    jaxpr = jax.make_jaxpr(run, axis_env=[(MAPPED, 1)])(*arguments.values())
    inputs = dict(zip(arguments, jaxpr.in_avals, strict=True))
    outputs = dict(zip(found["paths"], jaxpr.out_avals, strict=True))
    return TracedStep(jaxpr, inputs, outputs, found["known_as"], found["result"])


def _one_nodes(stacked: jax.Array) -> jax.ShapeDtypeStruct:
    """Returns the type of one row of an array [nodes, ...]."""
    sharding = jax.typeof(stacked).sharding
    inside = None if sharding.mesh.empty else sharding.update(spec=jax.P(*sharding.spec[1:]))
    return jax.ShapeDtypeStruct(stacked.shape[1:], stacked.dtype, sharding=inside)


def _one_part(array: jax.Array, held: Distribution) -> jax.ShapeDtypeStruct:
    """Returns the type of a node's part of an array, as if that were the whole batch."""
    shape = (*array.shape[: held.dimension], held.block, *array.shape[held.dimension + 1 :])
    sharding = jax.typeof(array).sharding
    return jax.ShapeDtypeStruct(
        shape, array.dtype, sharding=None if sharding.mesh.empty else sharding
    )
