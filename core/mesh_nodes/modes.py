"""Runs a step in global-batch mode, and falls back to local-batch mode if partitioning fails.

`per_node` can run a training step on the nodes in two modes:

    global-batch mode   The default. The step is traced on the global batch, and `partitioning`
                        splits the jaxpr across the nodes, using a rule for each primitive.
    local-batch mode    Each node runs the step on its shard of the batch, as in PyTorch's DDP.
                        This mode needs no partitioning rules; see `local_batch`.
"""

from collections.abc import Collection
from typing import NamedTuple

import jax

from ..guards import user_warnings
from ..jax_tools.paths import Arrays, Path
from . import batches, division, findings, tracing
from .arguments import Call
from .division import DividedStep
from .mapping import Nodes
from .partitioning.update_call import find_calls

_TRACED_FOR_A_PART = (
    "gossamer: this error occurred while tracing the step on one node's shard of the batch. Take "
    "the number of examples from the batch itself instead of hard-coding it, and list every "
    "argument that has a batch dimension in `per_node(batch=...)`. If the shard is too small for "
    "the step's shardings, add a separate inter-node mesh axis that the step never refers to: "
    'gossamer.make_mesh((nodes, 1, ...), ("learner", "data", ...)).'
)


class Task(NamedTuple):
    """One call of a training step, with its trace on the global batch."""

    call: Call
    traced: tracing.TracedStep
    given: division.Arguments
    batch_roots: list[Path]
    nodes: Nodes


class Options(NamedTuple):
    """Options that are forwarded from the `per_node` arguments with the same names."""

    summed: Collection[str]
    mean_every: int | None
    local_metrics: bool


def run_global_batch(task: Task, options: Options) -> tuple[DividedStep, Arrays]:
    """Runs the step in global-batch mode, or in local-batch mode if it cannot be partitioned.

    JAX raises many different exception types for operations that ``jax.vmap`` cannot map, so any
    exception triggers the fallback. An error with an unrelated cause occurs again in local-batch
    mode, and the original exception is then re-raised.
    """
    try:
        divided = division.divide(task.traced, task.given, task.nodes, options.local_metrics)
        outputs = _run(divided, task, options)
    except Exception as partition_error:
        if not task.given.batch:
            raise
        return _fall_back(task, options, partition_error)
    batches.warn_if_nodes_are_unread(task.traced, task.given.batch, task.nodes)
    return divided, outputs


def run_local_batch(task: Task, options: Options) -> tuple[DividedStep, Arrays]:
    """Runs the step in local-batch mode, which is equivalent to a loop over the nodes."""
    if task.nodes.number == 1:  # A single node's shard is the global batch.
        return run_global_batch(task, options)
    if doubt := batches.doubt_the_rows(task.given.batch, task.batch_roots):
        user_warnings.warn(f"`local_batch` divides all arrays in `batch` among the nodes: {doubt}")
    return _run_parts(task, options)


def _fall_back(
    task: Task, options: Options, partition_error: Exception
) -> tuple[DividedStep, Arrays]:
    fallback_note = (
        "gossamer: `per_node` could not partition this step and tried `local_batch=True`, but the "
        "nodes cannot run the step on their own examples either:"
    )
    if doubt := batches.doubt_the_rows(task.given.batch, task.batch_roots):
        partition_error.add_note(f"{fallback_note} {doubt}")
        raise partition_error
    try:
        divided, outputs = _run_parts(task, options)
    except Exception as error:
        if str(error) != str(partition_error):
            partition_error.add_note(
                "\n".join([f"{fallback_note} {error}", *getattr(error, "__notes__", [])])
            )
        raise partition_error from None
    cause = str(partition_error).strip().partition("\n")[0].rstrip(".")
    user_warnings.warn(
        "each node runs this step on its own examples, as in PyTorch's DDP, so sums, contrastive "
        "terms and expert load balancing in the loss only see a node's part of the batch. Pass "
        "`local_batch=True` to `per_node` to accept this and silence the warning. This fallback "
        "is used because the computation on the global batch cannot be divided as a whole: "
        f"{cause}."
    )
    return divided, outputs


def _run_parts(task: Task, options: Options) -> tuple[DividedStep, Arrays]:
    call, traced, given, _, nodes = task
    parts = division.distribute(traced, given, nodes)
    try:
        part = tracing.trace(call, given.batch, given.accumulators, nodes, parts)
    except Exception as error:  # raised by the user's step function
        error.add_note(_TRACED_FOR_A_PART)
        raise
    divided = division.divide(traced, given, nodes, options.local_metrics, part)
    return divided, _run(divided, task, options)


def _run(divided: DividedStep, task: Task, options: Options) -> Arrays:
    has_updates = bool(find_calls(task.traced.jaxpr))
    if task.given.batch and has_updates and not divided.planned.divides_gradients:
        raise ValueError(findings.explain_equal_gradients(divided))

    def run() -> list[jax.Array]:
        outputs = division.run(divided, task.call.arrays, options.summed, options.mean_every)
        return [outputs[path] for path in task.traced.outputs]

    # Use a nested trace, so that a failed attempt leaves no equations in the enclosing jaxpr.
    return dict(zip(task.traced.outputs, jax.jit(run, inline=True)(), strict=True))
