"""Weights that differ between the nodes, as with local steps and gossip.

The program keeps one set of weights, of its usual shapes. The optimizer's state has each node's
offset from them, so a checkpoint has both. A node's step sees weights plus offset. After the step
the program's weights are the latest model that the nodes have in common:

    local steps         the weights after the last outer step, which all nodes have anyway
    gossip              the mean over the nodes, which is taken once in many steps

A short training would end before either, so early on the mean is taken at growing intervals too.
Lean local steps take these weights as their anchor, see `anchors`.
"""

import functools
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import optax

from ..gossip import in_place
from ..wire import notes
from . import paths
from .mapping import on_each_node
from .partitioning.conversions import mean_of_nodes
from .paths import Arrays, Path
from .state import STEPS, find_roots, is_per_node
from .weight_trees import Model, find_weights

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
        for name, path, offset in model.weights:
            common = arguments[path][None]
            replaced[path] = (common + arguments[offset]).astype(common.dtype)
            if name in _find_inertia(model):  # the weight is an anchor too, see `anchors`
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
    own = {weight.name: outputs[weight.path] for weight in model.new_weights}
    common = {x.name: arguments[x.path].astype(own[x.name].dtype) for x in model.weights}
    exchange_period = model.call.period if model.call else 1

    inertia_paths = _find_inertia(model)
    inertia = {name: outputs[*model.new_root, *path] for name, path in inertia_paths.items()}
    if inertia:
        anchors, counter = _take_back_anchors(model, outputs)
        common |= {name: anchor.astype(own[name].dtype) for name, anchor in anchors.items()}
    else:
        anchors, counter = _find_anchors(outputs, model.new_root)
    has_anchors = anchors.keys() == own.keys()
    if model.is_projected and exchange_period == 1:
        has_anchors = False  # A mean with each exchange would be dense training.
    if not has_anchors:
        counter = (STEPS,)

    # A call may take no update, as a microbatch does, or several, as a scan does.
    old_step, step = arguments[*model.root, *counter], outputs[*model.new_root, *counter]
    period = exchange_period if has_anchors else mean_every
    is_due = jnp.asarray(period is not None and step // period > old_step // period)
    follows_anchors = has_anchors and not model.is_projected  # they would lack the projection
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

    settled = {(*model.new_root, *inertia_paths[name]): x for name, x in parted.inertia.items()}
    for name, path, offset in model.new_weights:
        settled[path], settled[offset] = parted.common[name], parted.offsets[name]
    return settled


def _move_to_mean(model: Model, own: Arrays, before: _Parted) -> _Parted:
    """Makes the mean of the nodes' weights the common ones; the nodes keep their `own`."""

    def average(arrays: Arrays) -> Arrays:
        if model.call is None:
            return jax.tree.map(mean_of_nodes, arrays)
        in_order = [arrays[name] for name in own]
        return dict(zip(own, model.call.average(in_order), strict=True))

    # The mean of the offsets spares keeping `own` beside them, but rounds otherwise. It could miss
    # a projection's bound, and the four bits of a stored training of `muloco` magnify a last bit.
    stores_anchors = model.call is not None and model.call.period > 1 and not before.inertia
    if model.is_projected or stores_anchors:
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
    assert model.call is not None
    inertia, nodes = _find_inertia(model), model.call.nodes.on_automatic_axes()
    held = {x.name: outputs[x.offset] for x in model.new_weights if x.name in inertia}

    def own_copy(held: Arrays) -> Arrays:  # All nodes have computed the same from one exchange.
        return {name: array[0] for name, array in held.items()}

    name, path = next(iter(inertia.items()))
    counter = *path[: -1 - len(name)], "step"
    return on_each_node(own_copy, nodes.mesh, nodes.axis_name, (True,), False)(held), counter


def _is_early_mean_due(old_step: jax.Array, step: jax.Array, period: int, bits: int) -> jax.Array:
    """Tells whether a step of few significant bits was passed, while those lie close together."""
    num_bits = jnp.iinfo(step.dtype).bits - jax.lax.clz(step)
    interval = 1 << jnp.maximum(num_bits - bits, 0)
    # A short period that the user has chosen is not replaced by a mean in every step.
    is_early = (step < period) | ((interval > 1) & (interval < period))
    return is_early & (step // interval > old_step // interval)


def mean_model(params: Any, opt_state: Any) -> Any:
    """Returns the mean of the nodes' weights at this moment: the model to evaluate and to publish.

    With local steps or gossip under `across_nodes`, the program's weights are some steps old. This
    sends as much as a step of dense training. With compressed gradients it changes nothing.

    Args:
        params: the program's weights, or its module of nnx or equinox.
        opt_state: the state of `across_nodes`, or the ``nnx.Optimizer`` that has it.

    Returns:
        A new tree like `params`.

    Example:
        >>> mesh = gossamer.make_mesh((1,), ("data",))
        >>> local = gossamer.local_steps(optax.sgd(0.1), 10)
        >>> opt_state = gossamer.across_nodes(local, mesh).init(jnp.ones(2))
        >>> gossamer.mean_model(jnp.ones(2), opt_state).tolist()
        [1.0, 1.0]
    """
    arrays = paths.arrays({"params": params, "opt_state": opt_state})
    roots = find_roots(arrays)
    if len(roots) != 1:
        raise ValueError(
            f"`opt_state` must have one state of `across_nodes`, got {len(roots)}; the mean of "
            "learners under `parallelize` is `average`."
        )
    shapes = {path: x.shape[1:] if is_per_node(path) else x.shape for path, x in arrays.items()}
    weights = find_weights(shapes, roots[0])
    common = {weight.path[1:]: arrays[weight.path] for weight in weights}
    offsets = {weight.path[1:]: arrays[weight.offset] for weight in weights}
    return paths.replace(params, _add_means(common, offsets))


@jax.jit
def _add_means(common: Arrays, offsets: Arrays) -> Arrays:
    return {path: (x + mean_of_nodes(offsets[path])).astype(x.dtype) for path, x in common.items()}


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
