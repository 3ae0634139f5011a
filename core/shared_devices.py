"""Several learners on each device, which the learners' function does not notice.

With k learners on a device, learner i is number i % k on device i // k. The function is traced for
one axis of all n learners. Each of its collectives is then replaced by one among a device's own
learners, which ``jax.vmap`` computes in place, and one between the devices. Only what leaves a
device is sent: of a ring's shift one array, and of a sum the device's own sum.

Take gradients inside the function. A custom derivative that is first traced outside it would see
the devices in place of the learners.
"""

import functools
from collections.abc import Callable, Sequence
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from jax.extend.core import ClosedJaxpr, Jaxpr, JaxprEqn

from . import jaxprs

LOCAL_AXIS = "gossamer.on_one_device"


def are_shared() -> bool:
    """Tells whether the learner that is being traced shares its device with others."""
    try:
        jax.lax.axis_size(LOCAL_AXIS)
    except NameError:  # JAX's error for an axis that nothing maps
        return False
    return True


def map_learners(
    function: Callable[..., Any], num_learners: int, axis_name: str
) -> Callable[..., Any]:
    """Maps a learner's function over a device's arrays [k, ...], inside ``jax.shard_map``."""

    def of_learner(*arguments: Any) -> Any:
        # While the function is traced, this axis hides the mesh's of the same name.
        trace = jax.make_jaxpr(function, axis_env=[(axis_name, num_learners)], return_shape=True)
        jaxpr, shapes = trace(*arguments)
        results = jaxprs.interpret(_translate(jaxpr, axis_name), jax.tree.leaves(arguments))
        return jax.tree.structure(shapes).unflatten(results)

    def of_device(*arguments: Any) -> Any:
        number = num_learners // jax.lax.axis_size(axis_name)
        return jax.vmap(of_learner, axis_name=LOCAL_AXIS, axis_size=number)(*arguments)

    return of_device


def _translate(jaxpr: Any, axis_name: str) -> Any:
    """Replaces the collectives over an axis, in loops, branches and calls too."""

    def of_option(value: Any) -> Any:
        if type(value) is tuple:  # the branches of a `cond`
            return tuple(map(of_option, value))
        return of_jaxpr(value) if isinstance(value, Jaxpr | ClosedJaxpr) else value

    @functools.cache  # A function that is called twice is still compiled once.
    def of_jaxpr(jaxpr: Any) -> Any:
        inner, _ = jaxprs.open_jaxpr(jaxpr)
        if inner is not jaxpr:
            return jaxpr.replace(jaxpr=of_jaxpr(inner))
        return jaxpr.replace(eqns=list(map(of_equation, jaxpr.eqns)))

    def of_equation(equation: JaxprEqn) -> JaxprEqn:
        options, name = equation.params, equation.primitive.name
        axes = jax.tree.leaves(options.get("axis_name", options.get("axes")))
        if axis_name not in axes:
            return equation.replace(params={key: of_option(x) for key, x in options.items()})
        if name not in _RULES or len(axes) > 1:
            raise ValueError(
                f"learners that share a device have no {name} over {axes}, at "
                f'{jaxprs.locate(equation)}; take one learner for each device, or engine="vmap".'
            )
        # Under `jax.jit` a rule is a single equation, which can stand in for this one.
        rule = jax.jit(functools.partial(_RULES[name], axis_name, options))
        (call,) = jax.make_jaxpr(rule)(*(x.aval for x in equation.invars)).eqns
        return equation.replace(primitive=call.primitive, params=call.params, effects=call.effects)

    return of_jaxpr(jaxpr)


def _index(axis: str, options: Any = None) -> jax.Array:
    return jax.lax.axis_index(axis) * jax.lax.axis_size(LOCAL_AXIS) + jax.lax.axis_index(LOCAL_AXIS)


def _look_up(table: Sequence[int], index: jax.Array) -> jax.Array:
    """Returns ``table[index]`` without a constant array, which would be a further operand."""
    return jnp.stack([np.int32(x) for x in table])[index]


def _permute(axis: str, options: Any, x: jax.Array) -> jax.Array:
    num_devices, k = jax.lax.axis_size(axis), jax.lax.axis_size(LOCAL_AXIS)
    own = jax.lax.all_gather(x, LOCAL_AXIS)  # [k, ...]
    # A device has its own arrays, then one of each message, and last the zeros of no sender.
    rows, row_of_learner = [own], [-1] * (num_devices * k)
    for source, target in options["perm"]:
        row_of_learner[target] = source % k
    for number, pairs in enumerate(_list_messages(options["perm"], k)):
        sent = [0] * num_devices
        for source, target in pairs:
            sent[source // k], row_of_learner[target] = source % k, k + number
        message = own[_look_up(sent, jax.lax.axis_index(axis))]
        rows.append(jax.lax.ppermute(message, axis, [(a // k, b // k) for a, b in pairs])[None])
    rows.append(jnp.zeros_like(own[:1]))
    return jnp.concatenate(rows)[_look_up(row_of_learner, _index(axis))]


def _list_messages(pairs: Sequence[tuple[int, int]], k: int) -> list[list[tuple[int, int]]]:
    """Groups the pairs that join two devices, so that none sends or receives twice in a group."""
    messages: list[list[tuple[int, int]]] = []
    for source, target in pairs:
        if source // k == target // k:
            continue
        for message in messages:
            if all(a // k != source // k and b // k != target // k for a, b in message):
                message.append((source, target))
                break
        else:
            messages.append([(source, target)])
    return messages


def _place_in_group(axis: str, groups: Any) -> jax.Array:
    if groups is None:
        return _index(axis)
    places = {learner: place for group in groups for place, learner in enumerate(group)}
    return _look_up([places[learner] for learner in sorted(places)], _index(axis))


def _stack_group(axis: str, groups: Any, x: jax.Array) -> jax.Array:
    """Returns the arrays [members, ...] of a learner's group; None is one group of all."""
    if groups is None:
        return jax.lax.all_gather(jax.lax.all_gather(x, LOCAL_AXIS), axis, tiled=True)
    if len(set(map(len, groups))) > 1:
        raise ValueError(f"learners that share a device need groups of one size, got {groups}.")
    size, by_distance = len(groups[0]), [x]
    for distance in range(1, size):
        pairs = [(group[(i + distance) % size], group[i]) for group in groups for i in range(size)]
        by_distance.append(_permute(axis, {"perm": pairs}, x))
    return jnp.roll(jnp.stack(by_distance), _place_in_group(axis, groups), axis=0)


def _reduce(collective: Any, plain: Any, axis: str, options: Any, x: jax.Array) -> jax.Array:
    if groups := options["axis_index_groups"]:
        return plain(_stack_group(axis, groups, x), axis=0).astype(x.dtype)
    return collective(collective(x, LOCAL_AXIS), axis)


def _gather(axis: str, options: Any, x: jax.Array) -> jax.Array:
    stacked = _stack_group(axis, options["axis_index_groups"], x)
    dimension = options["all_gather_dimension"]
    stacked = jnp.moveaxis(stacked, 0, dimension)
    return jax.lax.collapse(stacked, dimension, dimension + 2) if options["tiled"] else stacked


def _sum_and_scatter(axis: str, options: Any, x: jax.Array) -> jax.Array:
    total, dimension = _RULES["psum"](axis, options, x), options["scatter_dimension"]
    length = x.shape[dimension] // options["axis_size"]
    start = length * _place_in_group(axis, options["axis_index_groups"])
    part = jax.lax.dynamic_slice_in_dim(total, start, length, dimension)
    return part if options["tiled"] else part.squeeze(dimension)


def _all_to_all(axis: str, options: Any, x: jax.Array) -> jax.Array:
    if options["axis_index_groups"]:
        raise ValueError('learners that share a device have no all_to_all in groups; take "vmap".')
    split, joined = options["split_axis"], options["concat_axis"]
    sizes = jax.lax.axis_size(axis), jax.lax.axis_size(LOCAL_AXIS)
    parts = x.reshape(*x.shape[:split], *sizes, -1, *x.shape[split + 1 :])
    parts = jnp.moveaxis(parts, (split, split + 1), (0, 1))  # [devices, k, ...] by receiver
    outgoing = jax.lax.all_gather(parts, LOCAL_AXIS, axis=1)  # [devices, senders, receivers, ...]
    incoming = jax.lax.all_to_all(outgoing, axis, 0, 0)[:, :, jax.lax.axis_index(LOCAL_AXIS)]
    by_sender = jnp.moveaxis(incoming, (0, 1), (joined, joined + 1))
    return jax.lax.collapse(by_sender, joined, joined + 3)


# Each takes the axis of the devices, the options of the equation, and its operands.
_RULES: dict[str, Callable[..., jax.Array]] = {
    "axis_index": _index,
    "ppermute": _permute,
    "psum": functools.partial(_reduce, jax.lax.psum, jnp.sum),
    "pmax": functools.partial(_reduce, jax.lax.pmax, jnp.max),
    "pmin": functools.partial(_reduce, jax.lax.pmin, jnp.min),
    "all_gather": _gather,
    "reduce_scatter": _sum_and_scatter,
    "all_to_all": _all_to_all,
}
