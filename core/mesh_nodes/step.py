"""Lets each node take the step of a ``jax.jit`` program, on its part of the batch.

The unchanged step is traced, and `partitioning` divides it among the nodes. Of its results, the
optimizer's state stays with the nodes, and the others are joined.
"""

import functools
from collections.abc import Callable, Collection, Sequence
from typing import Any

import jax

from . import agreement, division, findings, gathering, paths, state, tracing
from .arguments import Call, name_arguments
from .mapping import Nodes
from .meshes import DEFAULT_AXIS
from .partitioning.distributions import REPLICATED, Distribution, read_sharding, shard_evenly
from .partitioning.update_call import UpdateCall, find_calls
from .paths import Arrays, Path

_USUAL_MEAN_EVERY = 100  # steps; such means add a hundredth of dense training's bytes


def per_node(
    step: Callable[..., Any],
    mesh: jax.sharding.Mesh,
    axis_name: str = "learner",
    *,
    batch: int | str | Sequence[int | str] | None,
    batch_axis: int = 0,
    summed: str | Collection[str] = (),
    mean_every: int | None = _USUAL_MEAN_EVERY,
    local_metrics: bool = False,
) -> Callable[..., Any]:
    """Lets each node take a training step on its part of the batch; goes inside ``jax.jit``.

    Only the optimizer, of `across_nodes`, then sends gradients between nodes. The step draws the
    same random numbers as without this call, returns the same losses, counts and other results, and
    changes modules of nnx in place. Batch normalization and functions of a compressed gradient,
    such as its norm, see one node's part; `measure_traffic` names them.

    Args:
        step: takes the state of `across_nodes` among its arguments, and updates it.
        mesh: the program's mesh.
        axis_name: the axis of the mesh whose links are slow; by default that of `across_nodes`.
        batch: the name or position of the argument that holds the examples, or several; None if
            the step draws its examples itself, as a generator's does.
        batch_axis: the dimension of the examples in the arrays of `batch`, such as 1 for
            [steps, examples, ...]. It is divided among the nodes.
        summed: the keys of integer results that are computed from a node's own gradient or
            weights, and are to be summed over the nodes. Counts of examples need not be named.
        mean_every: for gossip, whose nodes never hold the same weights: after how many steps, at
            most, the program's weights become their mean. Early in a training that happens more
            often, with local steps too. None leaves all such means to your calls of `mean_model`.
        local_metrics: whether each node estimates single numbers, such as the loss or a count of
            tokens, from its own examples. Local steps then send nothing between exchanges. Each
            process reads its own node's value, so log it, but let no decision depend on it.

    Returns:
        A function with the arguments of `step`.

    Example:
        >>> mesh = gossamer.make_mesh((1,), ("data",))
        >>> optimizer = gossamer.across_nodes(gossamer.sparse_adamw(0.1), mesh)
        >>> def step(weights, state, rows):
        ...     gradient = jax.grad(lambda w: jnp.mean(rows * w[None]))(weights)
        ...     updates, state = optimizer.update(gradient, state, weights)
        ...     return optax.apply_updates(weights, updates), state
        >>> step = jax.jit(gossamer.per_node(step, mesh, batch="rows"))
        >>> weights, state = step(jnp.ones(3), optimizer.init(jnp.ones(3)), jnp.ones((8, 3)))
    """
    given_nodes = Nodes(mesh, axis_name)
    if mean_every is not None and mean_every < 1:
        raise ValueError(f"`mean_every` must be at least 1, got {mean_every}.")
    if batch_axis < 0:
        raise ValueError(f"`batch_axis` must be at least 0, got {batch_axis}.")
    batch_roots = [] if batch is None else name_arguments(step, batch)
    summed = {summed} if isinstance(summed, str) else set(summed)

    # Without the attributes of `step`: if it is jitted, they would lead past this function.
    @functools.wraps(step, updated=())
    def run(*arguments: Any, **keywords: Any) -> Any:
        call = Call(step, arguments, keywords)
        examples = _find_examples(call.arrays, batch_roots, batch_axis)
        agreement.warn_if_processes_differ(call.arrays, examples, batch_axis, given_nodes)
        traced = tracing.trace(call, examples, given_nodes)
        if unknown := summed - {key for path in traced.known_as for key in path}:
            raise ValueError(f"`summed` must name results of the step, got {sorted(unknown)}.")
        updates = find_calls(traced.jaxpr.jaxpr)
        nodes = _agree_on_nodes(given_nodes, axis_name, list(updates))

        _check_own_state(call.arrays, nodes)
        parts = _divide_batch(examples, batch_axis, nodes)
        divided = division.divide(traced, parts, nodes, local_metrics)
        if examples and updates and not divided.planned.divides_gradients:
            raise ValueError(findings.explain_equal_gradients(divided))
        outputs = division.run(divided, call.arrays, summed, mean_every)
        findings.report(divided, updates)
        if mean_every == _USUAL_MEAN_EVERY:  # who has chosen another knows of the lag
            findings.tell_of_lag(divided)

        result, changed = traced.assemble(outputs)
        call.change_in_place(changed)
        gathering.warn_if_gathered(result, nodes)
        return result

    return run


def _find_examples(arrays: Arrays, roots: list[Path], batch_axis: int) -> Arrays:
    """Returns the arrays of the batch that have a dimension for examples."""
    if not state.find_roots(arrays):
        raise ValueError(
            "the step must take the state of an optimizer of `across_nodes`, got none; wrap yours: "
            "gossamer.across_nodes(optimizer, mesh)."
        )
    examples = {
        path: array
        for path, array in arrays.items()
        if array.ndim > batch_axis and any(paths.starts_with(path, root) for root in roots)
    }
    if roots and (not examples or any(map(state.is_in_state, examples))):
        raise ValueError(
            "`batch` must name the argument of the step that has a row for each example, got "
            f"{' and '.join(map(paths.show, roots))}; pass None if the step takes no examples."
        )
    return examples


def _agree_on_nodes(given: Nodes, axis_name: str, updates: list[UpdateCall]) -> Nodes:
    """Returns the nodes of the step's optimizers, which need not be named a second time."""
    nodes = updates[0].nodes if updates and axis_name == DEFAULT_AXIS else given
    for other in (update.nodes for update in updates):
        if (other.mesh, other.axis_name) != (given.mesh, nodes.axis_name):
            raise ValueError(
                f"`across_nodes` and `per_node` must have one mesh and one slow axis, got "
                f"{other.axis_name!r} of {other.mesh} and {nodes.axis_name!r} of {given.mesh}; "
                "name the axis to `across_nodes`."
            )
    return nodes


def _check_own_state(arrays: Arrays, nodes: Nodes) -> None:
    for path, array in arrays.items():
        if state.is_per_node(path) and len(array) != nodes.number:
            raise ValueError(
                f"the optimizer's state must be that of {nodes.number} nodes, got {len(array)} at "
                f"{paths.show(path)}; restore it by `gossamer.from_checkpoint(folder, template)`, "
                "which carries it over to any number of nodes."
            )


def _divide_batch(examples: Arrays, batch_axis: int, nodes: Nodes) -> dict[Path, Distribution]:
    """Shards the batch. That does no harm to an array without examples, such as class weights."""
    held = {}
    for path, array in examples.items():
        held[path] = read_sharding(jax.typeof(array).sharding, array.shape, nodes)
        if held[path] == REPLICATED:
            held[path] = shard_evenly(array.shape, batch_axis, nodes.number)
    largest = max(examples, key=lambda path: examples[path].size, default=None)
    if largest is not None and held[largest] == REPLICATED:
        raise ValueError(
            f"dimension {batch_axis} of `batch` must be a multiple of the {nodes.number} nodes, "
            f"got the shape {examples[largest].shape} at {paths.show(largest)}; drop or pad a "
            "last, short batch, or name the dimension of the examples by `batch_axis`."
        )
    return held
