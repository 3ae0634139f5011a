"""Lets each node take the step of a ``jax.jit`` program, on its part of the batch.

The unchanged step is traced, and divided among the nodes in one of two `meanings`. Of its results,
the optimizer's state stays with the nodes, and the others are joined.
"""

import functools
from collections.abc import Callable, Collection, Mapping, Sequence
from typing import Any

import jax

from . import (
    agreement,
    batches,
    division,
    findings,
    gathering,
    meanings,
    own_sums,
    paths,
    skips,
    state,
    tracing,
)
from .arguments import Call, name_arguments
from .mapping import Nodes
from .meshes import DEFAULT_AXIS
from .own_weights import USUAL_MEAN_EVERY
from .partitioning.update_call import UpdateCall, find_calls
from .paths import Arrays


def per_node(
    step: Callable[..., Any],
    mesh: jax.sharding.Mesh,
    axis_name: str = "learner",
    *,
    batch: int | str | Sequence[int | str] | None,
    batch_axis: int = 0,
    summed: str | Collection[str] = (),
    mean_every: int | None = USUAL_MEAN_EVERY,
    local_metrics: bool = False,
    local_batch: bool = False,
    accumulators: str | Collection[str] = (),
    warn_if_stalled: bool | None = None,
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
            With `local_batch` it also takes floats for which the report names a mean.
        mean_every: for gossip, whose nodes never hold the same weights: after how many steps, at
            most, the program's weights become their mean. Early in a training that happens more
            often, with local steps too. None leaves all such means to your calls of `mean_model`.
            It has no effect on `diloco`.
        local_metrics: whether each node estimates single numbers, such as the loss or a count of
            tokens, from its own examples. Local steps then send nothing between exchanges. Each
            process reads its own node's value, so log it, but let no decision depend on it.
        local_batch: whether each node runs the step on its own examples, as in PyTorch's DDP, so
            that only the optimizer and the metrics send anything. Sums, contrastive terms and the
            balance of experts in a loss then see a node's part. A step that cannot be divided
            otherwise is run so too, with a warning.
        accumulators: the names of arguments, or of keys in them, in which the trainer adds up
            gradients from call to call. Give their arrays a first axis of nodes; the step sees its
            node's row.
        warn_if_stalled: whether a node with a compact state logs a warning after it has skipped
            20 gradients in a row. That needs a host callback, and JAX does not store compiled
            programs that have one. So None is True unless the persistent compilation cache is on.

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
    if local_batch and batch is None:
        raise ValueError(
            "`local_batch` needs the argument that holds the examples, got `batch=None`; name it, "
            "or leave `local_batch` out for a step that draws its examples itself."
        )
    summed, accumulator_names = _as_set(summed), _as_set(accumulators)
    tell_of_lag = functools.cache(findings.tell_of_lag)  # once, however often the step is traced

    # Without the attributes of `step`: if it is jitted, they would lead past this function.
    @functools.wraps(step, updated=())
    def run(*arguments: Any, **keywords: Any) -> Any:
        call = Call(step, arguments, keywords)
        examples = batches.find_examples(call.arrays, batch_roots, batch_axis)
        agreement.warn_if_processes_differ(call.arrays, examples, batch_axis, given_nodes)
        totals = own_sums.find_arguments(call.arrays, accumulator_names, given_nodes)
        traced = tracing.trace(call, examples, totals, given_nodes)
        if unknown := summed - {key for path in traced.known_as for key in path}:
            raise ValueError(f"`summed` must name results of the step, got {sorted(unknown)}.")
        updates = find_calls(traced.jaxpr.jaxpr)
        nodes = _agree_on_nodes(given_nodes, axis_name, list(updates))

        _check_own_state(call.arrays, nodes)
        given = division.Arguments(
            batches.divide(examples, batch_axis, nodes), totals, accumulator_names
        )
        task = meanings.Task(call, traced, given, batch_roots, nodes)
        take = meanings.on_own_examples if local_batch else meanings.on_whole_batch
        divided, outputs = take(task, meanings.Options(summed, mean_every, local_metrics))
        findings.report(divided, updates, summed)
        outputs |= findings.mark_averaged(divided, updates, outputs)
        if skips.callback_is_free(nodes) if warn_if_stalled is None else warn_if_stalled:
            outputs |= _watch_skips(outputs, updates, nodes)
        # Who has chosen another `mean_every` knows of the lag.
        if mean_every == USUAL_MEAN_EVERY and findings.has_lag(divided):
            tell_of_lag()

        result, changed = traced.assemble(outputs)
        call.change_in_place(changed)
        gathering.warn_if_gathered(result, nodes)
        return result

    return run


def _watch_skips(outputs: Arrays, updates: Mapping[UpdateCall, int], nodes: Nodes) -> Arrays:
    """Passes the counts of skipped gradients through the branch that warns of them."""
    trees = {update.names for update in updates}
    names = trees.pop() if len(trees) == 1 else ()  # of several models, no array is named
    return {
        path: skips.warn_in_step(counts, names, max(updates.values()), nodes)
        for path, counts in outputs.items()
        if updates and state.SKIPS in path
    }


def _as_set(names: str | Collection[str]) -> set[str]:
    return {names} if isinstance(names, str) else set(names)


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
