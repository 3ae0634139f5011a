"""Lets each node take the step of a ``jax.jit`` program, on its part of the batch.

The arguments that differ between nodes are the batch, running totals, and what the optimizer keeps
for each node. Of the results, the optimizer's state stays with its nodes, and `metrics` are joined.
"""

import functools
from collections.abc import Callable, Collection, Sequence
from typing import Any

import jax

from . import metrics, own_weights, paths, state
from .arguments import Call, name_arguments
from .mapping import Nodes, Outputs
from .paths import Path


def per_node(
    step: Callable[..., Any],
    mesh: jax.sharding.Mesh,
    axis_name: str = "learner",
    *,
    batch: int | str | Sequence[int | str],
    summed: str | Collection[str] = (),
    mean_every: int = 100,
) -> Callable[..., Any]:
    """Lets each node take a training step on its part of the batch; goes inside ``jax.jit``.

    Only the optimizer, of `across_nodes`, then sends gradients between nodes. The step returns
    what it did before, and changes modules of nnx in place as before. Results with a row for each
    example are joined, and other floats, such as the loss, are averaged over the nodes.

    Args:
        step: takes the state of `across_nodes` among its arguments, and updates it. Its own
            shardings must not name `axis_name`.
        mesh: the program's mesh.
        axis_name: the axis of the mesh whose links are slow.
        batch: the name or position of the argument that holds the examples, or several. The first
            dimension of each of its arrays is divided among the nodes.
        summed: the keys of results that are sums over the examples, such as a number of tokens.
            The `total` and `count` of a metric of nnx or clu need not be named.
        mean_every: for gossip, whose nodes never hold the same weights: after how many steps the
            program's weights become their mean. See `mean_model`.

    Returns:
        A function with the arguments of `step`.

    Example:
        >>> mesh = jax.make_mesh((1,), ("node",))
        >>> sparse = gossamer.sparse_adamw(0.1, axis_name="node")
        >>> optimizer = gossamer.across_nodes(sparse, mesh, "node")
        >>> def step(weights, state, rows):
        ...     gradient = jax.grad(lambda w: jnp.mean(rows * w[None]))(weights)
        ...     updates, state = optimizer.update(gradient, state, weights)
        ...     return optax.apply_updates(weights, updates), state
        >>> step = jax.jit(gossamer.per_node(step, mesh, "node", batch="rows"))
        >>> weights, state = step(jnp.ones(3), optimizer.init(jnp.ones(3)), jnp.ones((8, 3)))
    """
    nodes = Nodes(mesh, axis_name)
    if mean_every < 1:
        raise ValueError(f"`mean_every` must be at least 1, got {mean_every}.")
    batch_roots = name_arguments(step, batch)
    summed = {summed} if isinstance(summed, str) else set(summed)

    @functools.wraps(step)
    def run(*arguments: Any, **keywords: Any) -> Any:
        call = Call(step, arguments, keywords)
        examples = _find_examples(call.arrays, batch_roots)
        others = {path: array for path, array in call.arrays.items() if path not in examples}
        own, common_weights = _give_to_nodes(others, nodes, summed)
        parts = {path: nodes.divide(array, path) for path, array in examples.items()}
        # With the whole batch on each node, the shapes show which results have rows of examples.
        whole_shapes = nodes.find_differing(call, own | jax.tree.map(nodes.repeat, examples))
        outputs = nodes.run(call, own | parts, whole_shapes)

        kept = _keep_states(outputs, nodes, common_weights, mean_every)
        joined = _join_metrics(outputs, kept, nodes, summed, whole_shapes)
        result, changed = outputs.assemble(kept | joined)
        call.change_in_place(changed)
        return result

    return run


def _find_examples(arrays: dict[Path, jax.Array], roots: list[Path]) -> dict[Path, jax.Array]:
    """Returns the arrays of the batch, without its scalars."""
    examples = {
        path: array
        for path, array in arrays.items()
        if array.ndim and any(paths.starts_with(path, root) for root in roots)
    }
    if not examples or state.find_roots(examples):
        raise ValueError(
            "`batch` must name the argument of the step that has a row for each example, got "
            f"{' and '.join(map(paths.show, roots))}."
        )
    return examples


def _give_to_nodes(
    arrays: dict[Path, jax.Array], nodes: Nodes, summed: Collection[str]
) -> tuple[dict[Path, jax.Array], dict[Path, jax.Array]]:
    """Returns the arguments that differ, as [nodes, ...], and the common weights by name."""
    roots = state.find_roots(arrays)
    if not roots:
        raise ValueError(
            "the step must take the state of an optimizer of `across_nodes`, got none; wrap yours: "
            f'gossamer.across_nodes(optimizer, mesh, "{nodes.axis_name}").'
        )
    own = {path: array for path, array in arrays.items() if state.is_per_node(path)}
    for path, array in own.items():
        if len(array) != nodes.number:
            raise ValueError(
                f"the optimizer's state must be that of {nodes.number} nodes, got {len(array)} at "
                f"{paths.show(path)}; restore it on as many nodes as saved it."
            )
    outside = [path for path in arrays if not state.is_in_state(path)]
    for path in metrics.find_totals(set(outside), summed):
        own[path] = metrics.on_first_node(arrays[path], nodes)

    shapes = {
        path: x.shape[1:] if state.is_per_node(path) else x.shape for path, x in arrays.items()
    }
    common = {}
    for root in roots:
        for weight in own_weights.find_weights(shapes, root):
            common[weight.name] = arrays[weight.path]
            own[weight.path] = own_weights.of_each_node(arrays[weight.path], arrays[weight.offset])
    return own, common


def _keep_states(
    outputs: Outputs, nodes: Nodes, common_weights: dict[Path, jax.Array], mean_every: int
) -> dict[Path, jax.Array]:
    """Returns the optimizer's new state, and the new weights where they differ between nodes."""

    def of_nodes(path: Path) -> jax.Array:
        if path in outputs.differing:
            return nodes.spread(outputs.differing[path])
        return nodes.repeat(outputs.shared[path])

    kept = {}
    for path in filter(state.is_in_state, outputs.shapes):
        if path in outputs.differing and not state.is_per_node(path):
            raise ValueError(state.went_apart(paths.show(path)))
        kept[path] = of_nodes(path) if state.is_per_node(path) else outputs.shared[path]
    for root in state.find_roots(kept):
        if weights := own_weights.find_weights(outputs.shapes, root):
            own = {weight: of_nodes(weight.path) for weight in weights}
            kept |= own_weights.settle(own, kept, root, common_weights, mean_every)
    return kept


def _join_metrics(
    outputs: Outputs,
    kept: dict[Path, jax.Array],
    nodes: Nodes,
    summed: Collection[str],
    whole_shapes: dict[Path, tuple[int, ...]],
) -> dict[Path, jax.Array]:
    """Joins all outputs that are not `kept`, as one step on the whole batch would have them."""
    shapes = {path: shape for path, shape in outputs.shapes.items() if path not in kept}
    if unknown := set(summed) - {key for path in shapes for key in path}:
        raise ValueError(f"`summed` must name results of the step, got {sorted(unknown)}.")
    totals = metrics.find_totals(shapes, summed)
    # A total that is the same on all nodes is summed without a message.
    joined = {
        path: array * nodes.number if path in totals else array
        for path, array in outputs.shared.items()
        if path not in kept
    }
    differing = {path: array for path, array in outputs.differing.items() if path not in kept}

    # What grows with the batch has a row for each example; the rest is summed or averaged.
    for path in [path for path in differing if whole_shapes[path] != shapes[path]]:
        joined[path] = metrics.join_rows(differing.pop(path), whole_shapes[path], path)
    state_bytes = sum(
        array.size * array.dtype.itemsize // (nodes.number if state.is_per_node(path) else 1)
        for path, array in kept.items()
    )
    metrics.report_large(differing, state_bytes)
    return joined | metrics.reduce(differing, totals)
