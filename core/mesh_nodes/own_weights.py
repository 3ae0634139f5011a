"""Handles parameters that differ between nodes, as they do with local steps and gossip.

The training script keeps one set of global parameters, with their usual shapes. The optimizer state
holds each node's offset from the global parameters, so a checkpoint contains both. During a step,
each node sees the global parameters plus its offset. After the step, the global parameters are the
latest model that all nodes share:

    local steps         the parameters after the last outer step, which all nodes already have
    gossip              the average over the nodes, which is computed only once in many steps

A short training run could end before the first outer step or average. Early in training, the
average is therefore also computed at growing intervals (except with `diloco`).

The outer optimizer in `replicas.lean_steps` reuses the global parameters instead of storing a copy;
see `anchors`.
"""

import collections
import functools
from typing import NamedTuple

import jax
import jax.numpy as jnp
import optax

from ..jax_tools import paths, trees
from ..jax_tools.paths import Arrays, Path
from ..replicas import in_place
from ..replicas.node_mark import is_per_node
from ..wire import notes, ring
from .mapping import keep_own
from .partitioning.conversions import mean_of_nodes
from .state import STEPS
from .weight_trees import Model

USUAL_MEAN_EVERY = 100  # steps; such means add a hundredth of dense training's bytes
# Early means are taken at the steps with so many significant bits, so that the program's weights
# lack less than 1 / (2^(bits - 1) + 1) of the steps. Each sends as much as a step of gossip, which
# can afford a ninth. Local steps send far less, and get a third: steps 1, 2, 3, 4, 6, 8, 12, ...
_BITS_OF_GOSSIP, _BITS_OF_LOCAL_STEPS = 4, 2


class _Parted(NamedTuple):
    """What a mean of the nodes' weights changes, by the names of the weights."""

    common: Arrays
    offsets: Arrays  # [nodes, ...]
    inertia: Arrays  # of lean local steps, for the weights that serve as their anchors


def of_each_node(models: list[Model], arguments: Arrays) -> Arrays:
    """Returns the weights [nodes, ...] of all nodes, and what else replaces arguments, by paths."""
    replaced = {}
    for model in models:
        inertia = _find_inertia(model)
        # A shared weight has offsets if the optimizer needs its exchange, see `sharing.decide`.
        shared = {x.name: arguments[x.offset] for x in model.weights if x.name in model.shared}
        shared = _own_copies(model, shared) if shared else {}
        for name, path, offset in model.weights:
            if name in shared:
                replaced[path] = (arguments[path] + shared[name]).astype(arguments[path].dtype)
                continue
            common = arguments[path][None]
            replaced[path] = (common + arguments[offset]).astype(common.dtype)
            if name in inertia:  # the weight is an anchor too, see `anchors`
                replaced[offset] = jnp.broadcast_to(common, replaced[path].shape).astype(
                    arguments[offset].dtype
                )
    return replaced


def settle(model: Model, arguments: Arrays, outputs: Arrays, mean_every: int | None) -> Arrays:
    """Parts the nodes' new weights into common ones and offsets, which it returns by their paths.

    Args:
        model: where these stand.
        arguments: of the step, with the common weights before it.
        outputs: of the step, with the weights [nodes, ...] after it.
        mean_every: see `per_node`.
    """
    if model.new_root is None:
        return {}
    if _find_inertia(model):
        anchors, counter = _take_back_anchors(model, outputs)
    else:
        anchors, counter = _find_anchors(outputs, model.new_root)

    settled, groups = {}, collections.defaultdict(list)
    for old, new in zip(model.weights, model.new_weights, strict=True):
        if old.name in model.shared:
            settled[new.offset] = 0 * arguments[old.offset]  # which keeps its sharding
        else:
            groups[old.name in anchors, old.name in model.projected].append((old, new))
    for pairs in groups.values():
        weights, new_weights = map(list, zip(*pairs, strict=True))
        names = {weight.name for weight in weights}
        projected = names.intersection(model.projected)
        alike = model._replace(weights=weights, new_weights=new_weights, projected=projected)
        own_anchors = {name: anchor for name, anchor in anchors.items() if name in names}
        settled |= _settle_alike(alike, own_anchors, counter, arguments, outputs, mean_every)
    return settled


def _settle_alike(
    model: Model,
    anchors: Arrays,
    counter: Path,
    arguments: Arrays,
    outputs: Arrays,
    mean_every: int | None,
) -> Arrays:
    """Does `settle` for weights of which all or none have anchors, and all or none a projection."""
    assert model.new_root is not None
    own = {weight.name: outputs[weight.path] for weight in model.new_weights}
    common = {x.name: arguments[x.path].astype(own[x.name].dtype) for x in model.weights}
    exchange_period = model.call.period if model.call else 1

    inertia_paths = {name: path for name, path in _find_inertia(model).items() if name in own}
    inertia = {name: outputs[*model.new_root, *path] for name, path in inertia_paths.items()}
    if inertia:
        common |= {name: anchor.astype(own[name].dtype) for name, anchor in anchors.items()}
    # With a projection, a mean with each step's exchange would be dense training.
    has_anchors = bool(anchors) and not (model.projected and exchange_period == 1)
    has_followers = bool(model.followers or (model.call and model.call.followers))
    if not has_anchors:
        counter = (STEPS,)
        if has_followers:  # which would never move
            mean_every = mean_every or USUAL_MEAN_EVERY

    # A call may take no update, as a microbatch does, or several, as a scan does.
    old_step, step = arguments[*model.root, *counter], outputs[*model.new_root, *counter]
    period = exchange_period if has_anchors else mean_every
    is_due = jnp.asarray(period is not None and step // period > old_step // period)
    follows_anchors = has_anchors and not model.projected  # they would lack the projection
    if follows_anchors and not inertia:
        latest = optax.tree.cast_like(anchors, common)
        if exchange_period == 1:  # A loop here keeps XLA from overlapping the message before it.
            common = optax.tree.where(is_due, latest, common)
        else:
            common = in_place.only_if(is_due, lambda _: latest, common)

    # From the common weights as they are stored, so that their rounding loses nothing.
    wide = {weight.name: outputs[weight.offset].dtype for weight in model.new_weights}
    offsets = {x: own[x].astype(wide[x]) - common[x][None].astype(wide[x]) for x in own}
    parted = _Parted(common, offsets, inertia)
    if period is not None:
        has_early_means = mean_every is not None and period > 1
        has_early_means &= model.call is None or model.call.has_early_means
        bits = _BITS_OF_GOSSIP if exchange_period == 1 else _BITS_OF_LOCAL_STEPS
        is_early = has_early_means and _is_early_mean_due(old_step, step, period, bits)
        take_mean = functools.partial(_move_to_mean, model, own)
        if not follows_anchors:
            parted = in_place.only_if(is_due | is_early, notes.once_in(period)(take_mean), parted)
        elif has_early_means:
            parted = in_place.only_if(is_early & ~is_due, notes.at_the_start()(take_mean), parted)
        if anchors and model.projected:
            _note_projections(offsets, period)

    settled = {(*model.new_root, *inertia_paths[name]): x for name, x in parted.inertia.items()}
    for name, path, offset in model.new_weights:
        settled[path], settled[offset] = parted.common[name], parted.offsets[name]
    return settled


def _note_projections(offsets: Arrays, period: int) -> None:
    reason = (
        f"is modified after the optimizer update, so it is averaged across nodes every {period} "
        "steps"
    )
    for name, stacked in offsets.items():
        num_bytes = ring.all_reduce_bytes(trees.count_bytes(stacked) / len(stacked), len(stacked))
        notes.note(notes.Miss(paths.show(name), num_bytes / period, reason))


def _move_to_mean(model: Model, own: Arrays, before: _Parted) -> _Parted:
    """Makes the mean of the nodes' weights the common ones; the nodes keep their `own`."""

    def average(arrays: Arrays) -> Arrays:
        if model.call is None:
            return jax.tree.map(mean_of_nodes, arrays)
        return model.call.average({name: arrays[name] for name in own})

    # The mean of the offsets spares keeping `own` beside them, but its rounding could miss a
    # projection's bound.
    if model.projected:
        common = average(own)
        wide = optax.tree.cast_like(common, before.offsets)
        shifts = {name: wide[name] - before.common[name] for name in own}
        offsets = {name: own[name].astype(wide[name].dtype) - wide[name][None] for name in own}
    else:
        shifts = average(before.offsets)
        common = {name: (x + shifts[name]).astype(x.dtype) for name, x in before.common.items()}
        for name, offset in before.offsets.items():
            if common[name].dtype != offset.dtype:  # The offset keeps what half precision drops.
                shifts[name] = common[name].astype(offset.dtype) - before.common[name]
        offsets = {name: offset - shifts[name][None] for name, offset in before.offsets.items()}
    # The next outer step will not see how far its anchor has moved here, but its momentum must.
    inertia = {name: array + shifts[name] for name, array in before.inertia.items()}
    return _Parted(common, offsets, inertia)


def _find_inertia(model: Model) -> dict[Path, Path]:
    """Returns the paths inside the state of the inertia of those weights that serve as anchors."""
    inertia = model.call.inertia if model.call else {}
    return {name: ("node_optimizer", *path) for name, path in inertia.items()}


def _take_back_anchors(model: Model, outputs: Arrays) -> tuple[Arrays, Path]:
    """Returns what `_find_anchors` does, for anchors that the step holds in place of offsets."""
    inertia = _find_inertia(model)
    held = {x.name: outputs[x.offset] for x in model.new_weights if x.name in inertia}
    name, path = next(iter(inertia.items()))
    counter = *path[: -1 - len(name)], "step"
    return _own_copies(model, held), counter  # All nodes have computed the same from one exchange.


def _own_copies(model: Model, stacked: Arrays) -> Arrays:
    assert model.call is not None
    return keep_own(stacked, model.call.nodes.on_automatic_axes())


def _is_early_mean_due(old_step: jax.Array, step: jax.Array, period: int, bits: int) -> jax.Array:
    """Tells whether a step of few significant bits was passed, while those lie close together."""
    num_bits = jnp.iinfo(step.dtype).bits - jax.lax.clz(step)
    interval = 1 << jnp.maximum(num_bits - bits, 0)
    # A short period that the user has chosen is not replaced by a mean in every step.
    is_early = (step < period) | ((interval > 1) & (interval < period))
    return is_early & (step // interval > old_step // interval)


def _find_anchors(arrays: Arrays, root: Path) -> tuple[Arrays, Path]:
    """Finds the weights after the last outer step of `local_steps`, if all nodes share them.

    Returns:
        These by their names, and the path of the count of local steps inside the state.
    """
    anchors, counter = {}, ()
    for path, array in arrays.items():
        inside = path[len(root) :]
        if paths.starts_with(path, root) and "anchor" in inside and not is_per_node(path):
            position = inside.index("anchor")
            anchors[inside[position + 1 :]], counter = array, (*inside[:position], "step")
    return anchors, counter
