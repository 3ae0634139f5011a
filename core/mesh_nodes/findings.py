"""Reports how a step wrapped in `per_node` differs from the original, and what it sends.

The module records two kinds of notes for `measure_traffic`: results that differ from the original
step's results, and arrays that are sent between nodes uncompressed. It warns if the uncompressed
transfers are large enough to cancel the savings of compression.
"""

from collections.abc import Collection, Iterator, Mapping, Sequence

from jax.extend.core import JaxprEqn

from ..guards import user_warnings
from ..jax_tools import paths
from ..wire import notes, ring
from . import dense_dtypes, state
from .division import DividedStep, is_summed
from .local_batch import deviations
from .partitioning import messages
from .partitioning.distributions import PARTIAL, REPLICATED, VARYING, type_of
from .partitioning.plans import Plan
from .partitioning.update_call import UpdateCall, find_calls, update_p

# Shares of dense training's bytes from which a warning tells what undoes the compression. The
# statistics of batch normalization are a five-hundredth of ResNet-50, so a tenth is gradients or
# weights. Examples often need not move at all, as when each machine has loaded the whole batch.
_SUSPICIOUS_SHARES = {messages.AVERAGED: 0.1, messages.GATHERED: 1.0}
_NEGLIGIBLE_BYTES = 2**12  # a few packets, whatever the model
_REMEDIES = {
    messages.AVERAGED: "pass gradients only to optimizers wrapped in `across_nodes`, accumulate "
    "gradients with `optax.MultiSteps` or the `accumulators` option of `per_node`, and return "
    "only the small metrics that you log",
    messages.GATHERED: "shuffle or slice the batch outside the step, map over examples with "
    "`jax.vmap` instead of a loop, and set `batch_axis` to the batch dimension",
}
_OWN_EXAMPLES = (
    " Alternatively, run the step separately on each node's shard of the batch with "
    "`per_node(..., local_batch=True)`."
)


def report(step: DividedStep, updates: Mapping[UpdateCall, int], summed: Collection[str]) -> None:
    """Leaves notes for `measure_traffic`, and warns if the step undoes the compression."""
    num_nodes = step.nodes.number
    platform = dense_dtypes.find_platform(step.nodes.mesh)
    itemsizes = dense_dtypes.find_itemsizes(step.traced.jaxpr, platform)
    baseline = notes.Gradients(_count_dense_gradients(step, itemsizes))
    notes.note(notes.SlowAxis(step.nodes.axis_name), baseline)
    if num_nodes == 1:
        return
    notes.note(*map(notes.Difference, step.planned.differences))
    varying = [x for x, held in step.joined.items() if held == VARYING]
    sums = [path for path in varying if step.is_local and is_summed(path, summed)]
    means = [path for path in varying if path not in (*step.local_metrics, *sums)]
    _note_results("the mean of the per-node values is returned for", means)
    _note_results("with `local_metrics`, each node returns its own estimate of", step.local_metrics)
    if step.is_local:
        _log_carried_state(step, means)
    if not _compresses(updates):
        return

    sent = list(messages.list_sent(step.planned.plan, step.nodes))
    notes.note(*sent)
    sent += _list_averaged(step).values()
    # By the gradients' own dtypes, so that a step gets the same warnings on all platforms.
    dense_bytes = ring.all_reduce_bytes(_count_dense_gradients(step, {}), num_nodes)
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
            sent = ring.all_reduce_bytes(array.size * array.dtype.itemsize, step.nodes.number)
            misses[path] = notes.Miss(paths.show(path), sent, messages.AVERAGED)
    return misses


def _count_dense_gradients(
    step: DividedStep, itemsizes: Mapping[UpdateCall, Sequence[dense_dtypes.Itemsize]]
) -> int:
    """Counts the bytes of the gradients that the unchanged program would average.

    A gradient for which `itemsizes` has no entry counts in its own dtype.
    """

    def list_bytes(update: JaxprEqn) -> list[int]:
        call = update.params["call"]
        sizes = list(call.gradient_bytes)
        for index, itemsize in enumerate(itemsizes.get(call, ())):
            own_itemsize = type_of(update.invars[index]).dtype.itemsize
            sizes[index] = sizes[index] // own_itemsize * (itemsize or own_itemsize)
        return sizes

    def count(plan: Plan) -> Iterator[tuple[UpdateCall, int]]:
        for instruction in plan.instructions:
            for body in instruction.bodies:
                yield from count(body)
            if instruction.equation.primitive is update_p:
                call = instruction.equation.params["call"]
                # Behind `stop_gradient`, all nodes have the same zeros. But a step that compresses
                # nothing may have averaged its gradients already.
                sizes = list_bytes(instruction.equation)
                pairs = zip(sizes, instruction.operands, strict=False)
                differing = sum(size for size, route in pairs if route[0] != REPLICATED)
                yield call, differing if differing and call.operands_vary[0] else sum(sizes)

    of_call = dict(count(step.planned.plan))
    calls = find_calls(step.planned.plan.jaxpr)
    return sum(times * of_call[call] for call, times in calls.items())


def _log_carried_state(step: DividedStep, means: Sequence[paths.Path]) -> None:
    """Logs the averaged results that replace an argument; for running means, that is right."""
    shared = [
        x for x, held in step.inputs.items() if held == REPLICATED and not state.is_in_state(x)
    ]
    if carried := deviations.find_carried(step.traced, means, shared):
        names = paths.show_all(carried)
        user_warnings.log(
            f"with `local_batch=True`, each node writes its own examples into {names}, and the "
            "step returns the average over the nodes. Averaging corrupts a queue or replay "
            "buffer. Return the new entries instead, and write them to the buffer outside "
            "`per_node`."
        )


def explain_equal_gradients(step: DividedStep) -> str:
    """Returns the message for a step in which no gradient is computed from a node's examples."""
    rule = (
        "each node must compute its gradients from its shard of the batch, but all nodes have "
        "the same gradients"
    )
    sent = messages.list_sent(step.planned.plan, step.nodes)
    if gathered := [miss.name for miss in sent if miss.reason == messages.GATHERED]:
        return (
            f"{rule}, because the examples of all nodes are gathered, first for {gathered[0]}. "
            "Wherever the step slices or concatenates the batch, keep the batch size a multiple "
            f"of the number of nodes ({step.nodes.number})."
        )
    return (
        f"{rule}. Either they were already averaged, for example by `pmean`, or they do not "
        "depend on the argument named by `per_node(batch=...)`. Leave the averaging to the "
        "optimizer, and set `batch` to the argument that holds the examples, or to None if there "
        "is none."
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
                f"the step may send {total:,.0f} bytes uncompressed between nodes, compared with "
                f"{dense_bytes:,.0f} bytes for a dense gradient all-reduce. The largest transfer "
                f"occurs because {largest.name} {reason}. To send less, "
                f"{_REMEDIES[reason]}.{way_out}"
            )
