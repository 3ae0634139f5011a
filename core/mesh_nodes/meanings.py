"""The two meanings of a step on nodes, and the way from the first to the second.

whole batch    `partitioning` divides the unchanged program, by a rule for each operation
own examples   each node runs the step on its part, see `local_batch`; that needs no rules
"""

from collections.abc import Collection
from typing import NamedTuple

import jax

from ..guards import user_warnings
from . import batches, division, findings, tracing
from .arguments import Call
from .division import DividedStep
from .mapping import Nodes
from .partitioning.update_call import find_calls
from .paths import Arrays, Path

_TRACED_FOR_A_PART = (
    "gossamer: this error occurred while tracing the step on one node's shard of the batch. Take "
    "the number of examples from the batch itself instead of hard-coding it, and list every "
    "argument that has a batch dimension in `per_node(batch=...)`. If the shard is too small for "
    "the step's shardings, add a separate inter-node mesh axis that the step never refers to: "
    'gossamer.make_mesh((nodes, 1, ...), ("learner", "data", ...)).'
)


class Task(NamedTuple):
    """One call of a step, with its trace for the whole batch."""

    call: Call
    traced: tracing.TracedStep
    given: division.Arguments
    batch_roots: list[Path]
    nodes: Nodes


class Options(NamedTuple):
    """The arguments of `per_node` of these names."""

    summed: Collection[str]
    mean_every: int | None
    local_metrics: bool


def on_whole_batch(task: Task, options: Options) -> tuple[DividedStep, Arrays]:
    """Gives the results of the unchanged program; where no rule allows that, the other meaning."""
    try:
        divided = division.divide(task.traced, task.given, task.nodes, options.local_metrics)
        outputs = _run(divided, task, options)
    # JAX refuses what `jax.vmap` cannot map by errors of many classes. One that has another cause
    # comes again in the other meaning, and is then raised as it came here.
    except Exception as obstacle:
        if not task.given.batch:
            raise
        return _fall_back(task, options, obstacle)
    batches.warn_if_nodes_are_unread(task.traced, task.given.batch, task.nodes)
    return divided, outputs


def on_own_examples(task: Task, options: Options) -> tuple[DividedStep, Arrays]:
    """Gives the results of a loop over the nodes."""
    if task.nodes.number == 1:  # whose part is the whole
        return on_whole_batch(task, options)
    if doubt := batches.doubt_the_rows(task.given.batch, task.batch_roots):
        user_warnings.warn(f"`local_batch` divides all arrays in `batch` among the nodes: {doubt}")
    return _run_parts(task, options)


def _fall_back(task: Task, options: Options, obstacle: Exception) -> tuple[DividedStep, Arrays]:
    no_way_out = (
        "gossamer: `per_node` could not partition this step and tried `local_batch=True`, but the "
        "nodes cannot run the step on their own examples either:"
    )
    if doubt := batches.doubt_the_rows(task.given.batch, task.batch_roots):
        obstacle.add_note(f"{no_way_out} {doubt}")
        raise obstacle
    try:
        divided, outputs = _run_parts(task, options)
    except Exception as error:
        if str(error) != str(obstacle):
            obstacle.add_note(
                "\n".join([f"{no_way_out} {error}", *getattr(error, "__notes__", [])])
            )
        raise obstacle from None
    cause = str(obstacle).strip().partition("\n")[0].rstrip(".")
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
    except Exception as error:  # of the user's own code
        error.add_note(_TRACED_FOR_A_PART)
        raise
    divided = division.divide(traced, given, nodes, options.local_metrics, part)
    return divided, _run(divided, task, options)


def _run(divided: DividedStep, task: Task, options: Options) -> Arrays:
    has_updates = bool(find_calls(task.traced.jaxpr.jaxpr))
    if task.given.batch and has_updates and not divided.planned.divides_gradients:
        raise ValueError(findings.explain_equal_gradients(divided))

    def run() -> list[jax.Array]:
        outputs = division.run(divided, task.call.arrays, options.summed, options.mean_every)
        return [outputs[path] for path in task.traced.outputs]

    # In a trace of its own, so that an attempt that fails leaves nothing in the program.
    return dict(zip(task.traced.outputs, jax.jit(run, inline=True)(), strict=True))
