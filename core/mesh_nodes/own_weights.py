"""Weights that differ between the nodes, as with local steps and gossip.

The program keeps one set of weights, of its usual shapes. The optimizer's state has each node's
offset from them, so a checkpoint has both. A node's step sees weights plus offset. After the step
the program's weights are the latest model that the nodes have in common:

    local steps         the weights after the last outer step, which all nodes have anyway
    gossip              the mean over the nodes, which is taken once in many steps
"""

from typing import Any, NamedTuple

import jax
import jax.numpy as jnp

from ..wire import notes
from . import paths
from .paths import Path
from .state import OFFSETS, STEPS, find_roots, is_in_state, is_per_node, without_mark


class Weight(NamedTuple):
    """Where a weight stands in a tree that also has the optimizer's state."""

    name: Path  # inside the tree of weights
    path: Path
    offset: Path


def find_weights(shapes: dict[Path, tuple[int, ...]], root: Path) -> list[Weight]:
    """Returns the weights that the offsets of a state belong to; none if it has no offsets.

    They are the only tree outside the state that has their names and shapes.

    Args:
        shapes: of all arrays of a tree, on one node.
        root: the path of the state in it.

    Raises:
        ValueError: if there is no such tree, or more than one.
    """
    start = (*root, OFFSETS)
    offsets = {
        without_mark(path)[len(start) :]: path for path in shapes if paths.starts_with(path, start)
    }
    if not offsets:
        return []

    def holds_all(prefix: Path) -> bool:
        are_alike = (shapes.get((*prefix, *name)) == shapes[x] for name, x in offsets.items())
        return not is_in_state(prefix) and all(are_alike)

    # Candidates are the places that have the first weight's name; they must have all others too.
    first = next(iter(offsets))
    prefixes = [path[: len(path) - len(first)] for path in shapes if paths.ends_with(path, first)]
    prefixes = list(filter(holds_all, prefixes))
    if len(prefixes) != 1:
        found = " and ".join(map(paths.show, prefixes)) or "none"
        raise ValueError(
            "where each node has weights of its own, the step must take and return exactly one "
            f"tree with the names and shapes that the optimizer was made for, got {found}. Update "
            "copies, such as a moving average, outside the step."
        )
    return [Weight(name, (*prefixes[0], *name), offset) for name, offset in offsets.items()]


def of_each_node(weight: jax.Array, offsets: jax.Array) -> jax.Array:
    """Returns the weights [nodes, ...] of all nodes."""
    return (weight[None] + offsets).astype(weight.dtype)


def settle(
    own: dict[Weight, jax.Array],
    state: dict[Path, jax.Array],
    root: Path,
    before: dict[Path, jax.Array],
    mean_every: int,
) -> dict[Path, jax.Array]:
    """Parts the nodes' new weights into common ones and offsets, which it returns by their paths.

    Args:
        own: the weights [nodes, ...] after a step.
        state: the arrays of the optimizer's state after it.
        root: the path of that state.
        before: the common weights before the step, by their names.
        mean_every: steps between means, where the nodes have no model in common.
    """

    def take_mean() -> dict[Path, jax.Array]:
        with notes.once_in(mean_every):
            return {weight.name: _mean(of_nodes) for weight, of_nodes in own.items()}

    # Local steps leave a common model in their state. Without one, as in gossip, it is a mean.
    common = _find_anchors(state, root)
    if common.keys() != before.keys():
        common = jax.lax.cond(state[*root, STEPS] % mean_every == 0, take_mean, lambda: before)
    settled = {}
    for weight, of_nodes in own.items():
        wide = state[weight.offset].dtype
        settled[weight.path] = common[weight.name].astype(of_nodes.dtype)
        # [nodes, ...]. From the common weights as they are stored, so their rounding loses nothing.
        settled[weight.offset] = of_nodes.astype(wide) - settled[weight.path][None].astype(wide)
    return settled


def mean_model(params: Any, opt_state: Any) -> Any:
    """Returns the mean of the nodes' weights at this moment: the model to evaluate and to publish.

    With local steps or gossip under `across_nodes`, the program's weights are some steps old. This
    sends as much as a step of dense training. With compressed gradients it changes nothing.

    Args:
        params: the program's weights, or its module of nnx or equinox.
        opt_state: the state of `across_nodes`, or the ``nnx.Optimizer`` that has it.

    Returns:
        A new tree like `params`.

    Example:
        >>> mesh = jax.make_mesh((1,), ("node",))
        >>> local = gossamer.local_steps(optax.sgd(0.1), 10, axis_name="node")
        >>> opt_state = gossamer.across_nodes(local, mesh, "node").init(jnp.ones(2))
        >>> gossamer.mean_model(jnp.ones(2), opt_state).tolist()
        [1.0, 1.0]
    """
    arrays = paths.arrays({"params": params, "opt_state": opt_state})
    roots = find_roots(arrays)
    if len(roots) != 1:
        raise ValueError(
            f"`opt_state` must have one state of `across_nodes`, got {len(roots)}; the mean of "
            "learners under `parallelize` is `average`."
        )
    shapes = {path: x.shape[1:] if is_per_node(path) else x.shape for path, x in arrays.items()}
    weights = find_weights(shapes, roots[0])
    common = {weight.path[1:]: arrays[weight.path] for weight in weights}
    offsets = {weight.path[1:]: arrays[weight.offset] for weight in weights}
    return paths.replace(params, _add_means(common, offsets))


@jax.jit
def _add_means(common: dict[Path, jax.Array], offsets: dict[Path, jax.Array]) -> Any:
    return {path: (x + _mean(offsets[path])).astype(x.dtype) for path, x in common.items()}


def _mean(weights: jax.Array) -> jax.Array:
    wide = jnp.promote_types(weights.dtype, jnp.float32)
    return jnp.mean(weights, axis=0, dtype=wide).astype(weights.dtype)


def _find_anchors(state: dict[Path, jax.Array], root: Path) -> dict[Path, jax.Array]:
    """Finds the weights after the last outer step of `local_steps` that all nodes share."""
    return {
        path[path.index("anchor", len(root)) + 1 :]: array
        for path, array in state.items()
        if paths.starts_with(path, root) and "anchor" in path[len(root) :] and not is_per_node(path)
    }
