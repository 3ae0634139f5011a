"""Implements `per_node`, which runs a training step on each node's shard of the batch.

The user's step is traced unchanged, and then runs on the nodes in global-batch mode or local-batch
mode (see `modes`). Per-node optimizer state stays on its node, and the other outputs are
combined across the nodes.
"""

import functools
from collections.abc import Callable, Collection, Mapping, Sequence
from typing import Any

import jax

from ..jax_tools import paths
from ..jax_tools.paths import Arrays
from ..replicas import node_mark
from ..wire import notes
from . import (
    agreement,
    batches,
    division,
    findings,
    gathering,
    modes,
    own_sums,
    skips,
    state,
    step_shardings,
    tracing,
)
from .arguments import Call, name_arguments
from .mapping import Nodes
from .meshes import DEFAULT_AXIS
from .own_weights import USUAL_MEAN_EVERY
from .partitioning.update_call import UpdateCall, find_calls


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
    num_nodes: int | None = None,
) -> Callable[..., Any]:
    """Wraps a training step so that each node computes gradients on its shard of the batch.

    Use it with an `across_nodes` optimizer, and apply ``jax.jit`` to the result. Gradients are then
    sent between nodes only by the optimizer.

    The wrapped step draws the same random numbers as the original step, returns the same losses,
    counts and other outputs, and still updates NNX modules in place. The exceptions are batch
    normalization and functions of a gradient that the optimizer compresses, such as its norm: these
    are computed per node. `measure_traffic` lists such differences.

    If `step` runs several training steps in a ``jax.lax.scan``, a moving average (EMA) of the
    weights is computed from parameters that are linearly interpolated between the start and the end
    of the call. If the call runs 1,000 steps or more, the scanned step has a NaN guard, or the EMA
    depends on the batch, each node instead updates its own EMA, and the copies are averaged after
    every call. A NaN guard inside the scan raises an error if the EMA is an optax transform.

    Args:
        step: the training step. It must accept and update the state of an `across_nodes` optimizer.
        mesh: the device mesh used for training.
        axis_name: the inter-node mesh axis. Defaults to the axis used by `across_nodes`.
        batch: the name or position of the argument that holds the examples, or a sequence of names
            or positions. Pass None if the step samples its examples internally, as when training a
            generator.
        batch_axis: the batch dimension of the arrays in `batch`, which is split across the nodes.
            For example, use 1 for arrays of shape [steps, examples, ...].
        summed: the keys of integer outputs that are computed from a node's local gradient or
            parameters and should be summed over the nodes. Example counts need not be listed. With
            `local_batch`, you can also list float outputs that `measure_traffic` reports as
            averaged over the nodes.
        mean_every: the maximum number of steps between refreshes of the returned parameters with
            the average over the nodes. It applies to gossip, where the nodes never hold identical
            parameters. Early in training, refreshes are more frequent and also happen with local
            steps. None disables all these refreshes; call `mean_model` when you need the average.
            It has no effect on `diloco` and `muloco`.
        local_metrics: whether each node estimates scalar outputs, such as the loss or a token
            count, from its local examples. Local steps then need no communication between
            synchronizations. Each process sees the value of its node, so use these values for
            logging only, never for control flow.
        local_batch: whether each node runs the step independently on its shard of the batch, as in
            PyTorch's DDP, so that only the optimizer and the metrics communicate. Sums, contrastive
            terms and expert load balancing in the loss then cover only that shard. A step that
            cannot be partitioned otherwise falls back to this mode with a warning.
        accumulators: the names of arguments, or of pytree keys inside them, in which the trainer
            accumulates gradients across calls. These arrays need a leading axis with one entry per
            node. Inside the step, each node sees only its entry.
        warn_if_stalled: whether to log a warning when a node has skipped 20 consecutive non-finite
            gradients. The warning needs a host callback, which stalls an accelerator, and which JAX
            can neither cache nor serialize. So None means True only on CPUs, and not if the
            persistent compilation cache is enabled, or if the program has imported
            ``jax.experimental.serialize_executable`` by the time the step is traced.
        num_nodes: the number of nodes, as for `across_nodes`. Only a step that does not receive the
            optimizer's state needs it, such as one that only fills `accumulators`.

    Returns:
        A function with the same arguments as `step`.

    Example:
        >>> mesh = gossamer.make_mesh((1,), ("data",))
        >>> sparse = gossamer.sparse_adamw(0.1)
        >>> optimizer = gossamer.across_nodes(sparse, mesh)
        >>> def step(weights, state, rows):
        ...     gradient = jax.grad(lambda w: jnp.mean(rows * w[None]))(weights)
        ...     updates, state = optimizer.update(gradient, state, weights)
        ...     return optax.apply_updates(weights, updates), state
        >>> step = jax.jit(gossamer.per_node(step, mesh, batch="rows"))
        >>> weights, state = step(jnp.ones(3), optimizer.init(jnp.ones(3)), jnp.ones((8, 3)))
    """
    nodes_of_mesh = Nodes(mesh, axis_name, num_nodes)
    if mean_every is not None and mean_every < 1:
        raise ValueError(f"`mean_every` must be at least 1, got {mean_every}.")
    if batch_axis < 0:
        raise ValueError(f"`batch_axis` must be at least 0, got {batch_axis}.")
    batch_roots = [] if batch is None else name_arguments(step, batch)
    if local_batch and batch is None:
        raise ValueError(
            "`local_batch` needs the argument that holds the examples, got `batch=None`. Set "
            "`batch` to that argument's name or position, or omit `local_batch` if the step "
            "generates its examples internally."
        )
    summed, accumulator_names = _as_set(summed), _as_set(accumulators)

    # Without the attributes of `step`: if it is jitted, they would lead past this function.
    @functools.wraps(step, updated=())
    def run(*arguments: Any, **keywords: Any) -> Any:
        call, given_nodes = Call(step, arguments, keywords), nodes_of_mesh.as_traced()
        examples = batches.find_examples(call.arrays, batch_roots, batch_axis)
        agreement.warn_if_processes_differ(call.arrays, examples, batch_axis, given_nodes)
        totals = own_sums.find_arguments(call.arrays, accumulator_names, given_nodes)
        shardings = step_shardings.read(call.arrays, examples)
        with step_shardings.declare(shardings):
            traced = tracing.trace(call, examples, totals, given_nodes)
        if unknown := summed - {key for path in traced.known_as for key in path}:
            raise ValueError(
                "`summed` must name results of the step by their pytree keys, got the unknown "
                f"keys {sorted(unknown)}."
            )
        updates = find_calls(traced.jaxpr)
        nodes = _agree_on_nodes(given_nodes, axis_name, list(updates), call.arrays)
        if nodes.share_devices:
            notes.note(nodes.describe_separate_mesh())

        _check_own_state(call.arrays, nodes)
        given = division.Arguments(
            batches.divide(examples, batch_axis, nodes), totals, accumulator_names
        )
        task = modes.Task(call, traced, given, batch_roots, nodes)
        take = modes.run_local_batch if local_batch else modes.run_global_batch
        with step_shardings.declare(shardings):  # for a second trace, on a node's examples
            divided, outputs = take(task, modes.Options(summed, mean_every, local_metrics))
        findings.report(divided, updates, summed)
        outputs |= findings.mark_averaged(divided, updates, outputs)
        if skips.callback_is_free(nodes) if warn_if_stalled is None else warn_if_stalled:
            outputs |= _watch_skips(outputs, updates, nodes)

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


def _agree_on_nodes(
    given: Nodes, axis_name: str, updates: list[UpdateCall], arrays: Arrays
) -> Nodes:
    """Returns the nodes of the step's optimizers, which need not be described a second time."""
    if not updates:  # An evaluation may still get the optimizer's state, with a row for each node.
        number = next((len(x) for path, x in arrays.items() if node_mark.is_per_node(path)), 0)
        fits_mesh = number > 0 and number % given.num_positions == 0
        return Nodes(given.mesh, given.axis_name, number) if fits_mesh else given
    slow_axis = updates[0].nodes.axis_name if axis_name == DEFAULT_AXIS else axis_name
    for other in (update.nodes for update in updates):
        if (other.mesh, other.axis_name) != (given.mesh, slow_axis):
            raise ValueError(
                "`across_nodes` and `per_node` must use the same mesh and inter-node axis, got "
                f"axis {other.axis_name!r} of {other.mesh} and axis {slow_axis!r} of "
                f"{given.mesh}. Pass the same mesh to both, and set `axis_name` in "
                "`across_nodes`; `per_node` uses that axis by default."
            )
    return updates[0].nodes


def _check_own_state(arrays: Arrays, nodes: Nodes) -> None:
    for path, array in arrays.items():
        if node_mark.is_per_node(path) and len(array) != nodes.number:
            raise ValueError(
                f"the optimizer state must match the mesh of {nodes.number} nodes, got "
                f"{len(array)} per-node entries at {paths.show(path)}. To resume on a different "
                "number of nodes, restore the state with "
                "`gossamer.from_checkpoint(folder, template)`."
            )
