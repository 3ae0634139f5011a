"""Supports gradient accumulators that a trainer keeps between steps, with one copy per node.

These are the arrays named by ``per_node(accumulators=...)``. Outside the step they have shape
[nodes, ...], so a checkpoint contains the accumulators of all nodes. Inside the step, each node
sees only its slice.
"""

from collections.abc import Collection

import jax.numpy as jnp
from jax.extend.core import JaxprEqn

from ..jax_tools import paths
from ..jax_tools.paths import Arrays, Path
from ..replicas import node_mark
from . import state
from .dependence import NO_LABELS, Labels, propagate
from .mapping import Nodes
from .partitioning.update_call import update_p
from .tracing import TracedStep


def find_arguments(arrays: Arrays, names: Collection[str], nodes: Nodes) -> list[Path]:
    """Returns the paths of the arrays below the arguments or keys of these names."""
    found = [x for x in arrays if _is_named(x, names)]
    if unknown := set(names) - {key for path in found for key in path}:
        raise ValueError(
            "`accumulators` must name arguments of the step function, or pytree keys inside those "
            f"arguments, got the unknown names {sorted(unknown)}."
        )
    # The optimizer may have chosen another slow axis than the default one, which its state shows.
    number = next((len(arrays[x]) for x in arrays if node_mark.is_per_node(x)), nodes.number)
    for path in found:
        array = arrays[path]
        if array.shape[:1] != (number,) or not jnp.issubdtype(array.dtype, jnp.inexact):
            raise ValueError(
                "each array in `accumulators` must be a float array with one entry per node along "
                f"a leading axis of size {number}, got {array.dtype}{list(array.shape)} at "
                f"{paths.show(path)}. Create the accumulator with "
                f"jax.tree.map(lambda x: jnp.stack([x] * {number}), zeros), and return it from "
                "the step under the same name."
            )
    return found


def find_results(
    traced: TracedStep, arguments: Collection[Path], names: Collection[str]
) -> set[Path]:
    """Returns the outputs with an accumulator's name, or computed from one in its shape."""
    if not arguments:
        return set()

    def visit(equation: JaxprEqn, operands: list[Labels], scope: str) -> Labels:
        if (
            equation.primitive is update_p
        ):  # New weights are no accumulator, though computed from one.
            return NO_LABELS
        shapes = {getattr(x.aval, "shape", None) for x in equation.outvars}
        return frozenset(x for x in NO_LABELS.union(*operands) if traced.inputs[x].shape in shapes)

    inputs = [frozenset([x]) if x in arguments else NO_LABELS for x in traced.inputs]
    sources = dict(zip(traced.outputs, propagate(traced.jaxpr, inputs, visit), strict=True))
    return {
        path
        for path, array in traced.outputs.items()
        if _is_named(path[1:], names)
        or any(traced.inputs[x].shape == array.shape for x in sources[path])
    }


def _is_named(path: Path, names: Collection[str]) -> bool:
    return any(key in names for key in path) and not state.is_in_state(path)
