"""Tells how a divided step differs from the unchanged one, and what it sends uncompressed."""

import logging
import warnings
from collections.abc import Collection, Mapping, Sequence

from ..wire import notes, volume
from . import paths
from .division import DividedStep, is_summed
from .partitioning import messages
from .partitioning.distributions import PARTIAL, VARYING
from .partitioning.update_call import UpdateCall

_NAMED = 8  # results in a line of the report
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
    gradient_bytes = sum(times * update.gradient_bytes for update, times in updates.items())
    notes.note(notes.SlowAxis(step.nodes.axis_name), notes.Gradients(gradient_bytes))
    if num_nodes == 1:
        return
    notes.note(*map(notes.Difference, step.planned.differences))
    varying = [x for x, held in step.joined.items() if held == VARYING]
    sums = [path for path in varying if step.is_local and is_summed(path, summed)]
    means = [path for path in varying if path not in (*step.local_metrics, *sums)]
    _note_results("the mean of the nodes' own values is returned for", means)
    _note_results("with `local_metrics`, each node returns its own estimate of", step.local_metrics)
    if not any(update.operands_vary[0] for update in updates):
        return  # With a rate of 1 the step averages the gradients itself, which is no miss.

    sent = list(messages.list_sent(step.planned.plan, step.nodes))
    for path, held in step.joined.items():
        array = step.traced.outputs[path]
        if array.size > 1 and held in (PARTIAL, VARYING):
            num_bytes = volume.all_reduce_bytes(array.size * array.dtype.itemsize, num_nodes)
            sent.append(notes.Miss(paths.show(path), num_bytes, messages.AVERAGED))
    notes.note(*sent)
    dense_bytes = volume.all_reduce_bytes(gradient_bytes, num_nodes)
    _warn_if_much(sent, dense_bytes, "" if step.is_local else _OWN_EXAMPLES)


def has_lag(step: DividedStep) -> bool:
    """Tells whether the program's weights stand still at times, which misleads early stopping."""
    # `diloco` documents that they change at each synchronization, and has no option to set.
    lags = (model.call and model.call.has_early_means for model in step.models)
    return step.nodes.number > 1 and any(lags)


def tell_of_lag() -> None:
    """Says so through the log: nothing is wrong yet, so a suite that fails on warnings passes."""
    logging.getLogger("gossamer").warning(
        "gossamer: each node trains weights of its own, and your program's follow them only "
        "from time to time. To validate, stop early or save the latest model, take "
        "gossamer.mean_model(weights, opt_state); then `mean_every=None` ends this note."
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
        names = ", ".join(map(paths.show, results[:_NAMED]))
        notes.note(notes.Difference(f"{what} {names}{' and others' if results[_NAMED:] else ''}"))


def _warn_if_much(sent: Sequence[notes.Miss], dense_bytes: float, way_out: str) -> None:
    """Warns if what a step sends besides the optimizer's messages undoes their compression."""
    for reason, share in _SUSPICIOUS_SHARES.items():
        alike = [miss for miss in sent if miss.reason == reason]
        total = sum(miss.num_bytes for miss in alike)
        if total > max(share * dense_bytes, _NEGLIGIBLE_BYTES):
            largest = max(alike, key=lambda miss: miss.num_bytes)
            warnings.warn(
                f"the step may send {total:,.0f} bytes uncompressed, and dense gradients take "
                f"{dense_bytes:,.0f}: {largest.name} {reason}. To send less, {_REMEDIES[reason]}."
                f"{way_out}",
                stacklevel=3,
            )
