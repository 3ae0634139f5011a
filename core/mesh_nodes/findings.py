"""Tells how a divided step differs from the unchanged one, and what it sends uncompressed."""

import logging
from collections.abc import Collection, Iterator, Mapping, Sequence

from ..guards import user_warnings
from ..wire import notes, volume
from . import paths, state
from .division import DividedStep, is_summed
from .local_batch import deviations
from .partitioning import messages
from .partitioning.distributions import PARTIAL, REPLICATED, VARYING
from .partitioning.plans import Plan
from .partitioning.update_call import UpdateCall, find_calls, update_p

# Shares of dense training's bytes from which a warning tells what undoes the compression. The
# statistics of batch normalization are a five-hundredth of ResNet-50, so a tenth is gradients or
# weights. Examples often need not move at all, as when each machine has loaded the whole batch.
_SUSPICIOUS_SHARES = {messages.AVERAGED: 0.1, messages.GATHERED: 1.0}
_NEGLIGIBLE_BYTES = 2**12  # a few packets, whatever the model
_REMEDIES = {
    messages.AVERAGED: "give gradients only to optimizers of `across_nodes`, accumulate them by "
    "optax.MultiSteps or name your `accumulators` to `per_node`, and return only the small metrics "
    "that you log",
    messages.GATHERED: "shuffle or cut the batch outside the step, go through its examples by "
    "jax.vmap and not by a loop, and name their dimension by `batch_axis`",
}
_OWN_EXAMPLES = " Or let each node train on its own examples: `per_node(..., local_batch=True)`."


def report(step: DividedStep, updates: Mapping[UpdateCall, int], summed: Collection[str]) -> None:
    """Leaves notes for `measure_traffic`, and warns if the step undoes the compression."""
    num_nodes = step.nodes.number
    gradient_bytes = _count_dense_gradients(step)
    notes.note(notes.SlowAxis(step.nodes.axis_name), notes.Gradients(gradient_bytes))
    if num_nodes == 1:
        return
    notes.note(*map(notes.Difference, step.planned.differences))
    varying = [x for x, held in step.joined.items() if held == VARYING]
    sums = [path for path in varying if step.is_local and is_summed(path, summed)]
    means = [path for path in varying if path not in (*step.local_metrics, *sums)]
    _note_results("the mean of the nodes' own values is returned for", means)
    _note_results("with `local_metrics`, each node returns its own estimate of", step.local_metrics)
    if step.is_local:
        _warn_of_carried_state(step, means)
    if not _compresses(updates):
        return

    sent = list(messages.list_sent(step.planned.plan, step.nodes))
    notes.note(*sent)
    sent += _list_averaged(step).values()
    dense_bytes = volume.all_reduce_bytes(gradient_bytes, num_nodes)
    _warn_if_much(sent, dense_bytes, "" if step.is_local else _OWN_EXAMPLES)


def mark_averaged(
    step: DividedStep, updates: Collection[UpdateCall], outputs: paths.Arrays
) -> paths.Arrays:
    """Ties the note of each averaged result to it, since one that the program drops is not sent."""
    if step.nodes.number == 1 or not _compresses(updates):
        return {}
    return {path: notes.attach(outputs[path], miss) for path, miss in _list_averaged(step).items()}


def _compresses(updates: Collection[UpdateCall]) -> bool:
    """With a rate of 1 the step averages the gradients itself, which is no miss."""
    return any(update.operands_vary[0] for update in updates)


def _list_averaged(step: DividedStep) -> dict[paths.Path, notes.Miss]:
    misses = {}
    for path, held in step.joined.items():
        array = step.traced.outputs[path]
        if array.size > 1 and held in (PARTIAL, VARYING):
            sent = volume.all_reduce_bytes(array.size * array.dtype.itemsize, step.nodes.number)
            misses[path] = notes.Miss(paths.show(path), sent, messages.AVERAGED)
    return misses


def _count_dense_gradients(step: DividedStep) -> int:
    """Counts the bytes of the gradients that the unchanged program would average."""

    def count(plan: Plan) -> Iterator[tuple[UpdateCall, int]]:
        for instruction in plan.instructions:
            for body in instruction.bodies:
                yield from count(body)
            if instruction.equation.primitive is update_p:
                call = instruction.equation.params["call"]
                # Behind `stop_gradient`, all nodes have the same zeros. But a step that compresses
                # nothing may have averaged its gradients already.
                pairs = zip(call.gradient_bytes, instruction.operands, strict=False)
                differing = sum(size for size, route in pairs if route[0] != REPLICATED)
                yield (
                    call,
                    differing if differing and call.operands_vary[0] else sum(call.gradient_bytes),
                )

    of_call = dict(count(step.planned.plan))
    calls = find_calls(step.planned.plan.jaxpr)
    return sum(times * of_call[call] for call, times in calls.items())


def _warn_of_carried_state(step: DividedStep, means: Sequence[paths.Path]) -> None:
    shared = [
        x for x, held in step.inputs.items() if held == REPLICATED and not state.is_in_state(x)
    ]
    if carried := deviations.find_carried(step.traced, means, shared):
        names = paths.show_all(carried)
        user_warnings.warn(
            f"with `local_batch`, each node writes its own examples into {names}, "
            "and the step returns the average of the nodes. That corrupts a queue or a replay "
            "buffer: return the new entries, and write them outside `per_node`."
        )


def has_lag(step: DividedStep) -> bool:
    """Tells whether the program's weights stand still at times, which misleads early stopping."""
    # A program with a compact state was written from a guide that says so.
    lags = (x.call and (*x.root, state.FINGERPRINT) not in step.inputs for x in step.models)
    return step.nodes.number > 1 and any(lags)


def tell_of_lag() -> None:
    """Says so through the log: nothing is wrong yet, so a suite that fails on warnings passes."""
    logging.getLogger("gossamer").warning(
        "gossamer: each node trains weights of its own, and your program's follow them only "
        "from time to time. To validate, stop early or save the latest model, take "
        "gossamer.mean_model(weights, opt_state); `compact_state=True` ends this note."
    )


def explain_equal_gradients(step: DividedStep) -> str:
    """Returns the message for a step in which no gradient is computed from a node's examples."""
    rule = "the gradients must be each node's own, but all nodes have the same"
    sent = messages.list_sent(step.planned.plan, step.nodes)
    if gathered := [miss.name for miss in sent if miss.reason == messages.GATHERED]:
        return (
            f"{rule}: the examples are gathered, first for {gathered[0]}. Wherever they are cut or "
            f"joined, keep their number a multiple of the {step.nodes.number} nodes."
        )
    return (
        f"{rule}: they were averaged already, as by a pmean, or do not depend on the `batch` of "
        "`per_node`. Name the step's argument that holds the examples, or None if it has none, and "
        "leave the mean to the optimizer."
    )


def _note_results(what: str, results: Sequence[paths.Path]) -> None:
    if results:
        notes.note(notes.Difference(f"{what} {paths.show_all(results)}"))


def _warn_if_much(sent: Sequence[notes.Miss], dense_bytes: float, way_out: str) -> None:
    """Warns if what a step sends besides the optimizer's messages undoes their compression."""
    for reason, share in _SUSPICIOUS_SHARES.items():
        alike = [miss for miss in sent if miss.reason == reason]
        total = sum(miss.num_bytes for miss in alike)
        if total > max(share * dense_bytes, _NEGLIGIBLE_BYTES):
            largest = max(alike, key=lambda miss: miss.num_bytes)
            user_warnings.warn(
                f"the step may send {total:,.0f} bytes uncompressed, and dense gradients take "
                f"{dense_bytes:,.0f}: {largest.name} {reason}. To send less, {_REMEDIES[reason]}."
                f"{way_out}"
            )
