"""Runs several replicas (learners) on each device, without changing their function.

With k learners on a device, learner i is number i % k on device i // k. The function is traced for
one axis of all n learners. Each of its collectives is then replaced by one among a device's own
learners, which ``jax.vmap`` computes in place, and one between the devices. Only what leaves a
device is sent: of a ring's shift one array, and of a sum the device's own sum.

No collective may stay untranslated, since it would silently run over the devices in place of the
learners. Whatever has no translation raises `NotImplementedError`, and `parallelize` then falls
back to ``jax.vmap``.

`LOCAL_AXIS` is the `vmap` axis over the k replicas of one device. In the translation rules
(`_RULES`), `axis` is the mesh axis over the devices, and `options` are the parameters of the jaxpr
equation that is replaced.
"""

import dataclasses
import functools
from collections.abc import Callable, Sequence
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from jax.extend import linear_util
from jax.extend.core import JaxprEqn, jaxprs_in_params

from ..jax_tools import jaxprs
from .local_axes import LOCAL_AXIS

# Collectives are translated inside these primitives. Others may have rules in Python that run the
# untranslated code again, as `custom_vmap` does.
_TRANSPARENT = (jaxprs.CALLS - {jaxprs.CUSTOM_VMAP}) | {
    "scan",
    "while",
    "cond",
    "custom_linear_solve",
}
_REDUCTIONS = ("psum", "pmax", "pmin")


def map_learners(
    function: Callable[..., Any], num_learners: int, axis_name: str
) -> Callable[..., Any]:
    """Maps a per-replica function over one device's arrays [k, ...], inside ``jax.shard_map``."""

    def run_on_device(*arguments: Any) -> Any:
        """Runs the k replicas of one device, with translated collectives and loops."""
        translator = _Translator(axis_name, num_learners, jax.lax.axis_size(axis_name))
        run_replica = functools.partial(translator.call, function)
        replicas_per_device = num_learners // translator.num_devices
        mapped = jax.vmap(run_replica, axis_name=LOCAL_AXIS, axis_size=replicas_per_device)
        # Only after `jax.vmap` does a loop show whether its condition depends on the learner.
        jaxpr, shapes = jax.make_jaxpr(mapped, return_shape=True)(*arguments)
        return _evaluate(jaxprs.rewrite(jaxpr, translator.synchronize_loop), arguments, shapes)

    return run_on_device


@dataclasses.dataclass(frozen=True)
class _Translator:
    """Replaces collectives over the learners by collectives within and between devices."""

    axis_name: str
    num_learners: int
    num_devices: int

    def call(self, function: Callable[..., Any], *arguments: Any) -> Any:
        """Calls a learner's function of arrays, with its collectives translated."""
        jaxpr, shapes = self._trace(function, self.num_learners, *arguments)
        return _evaluate(jaxprs.rewrite(jaxpr, self._translate), arguments, shapes)

    def synchronize_loop(self, equation: JaxprEqn) -> JaxprEqn:
        """Makes a batched `while` with collectives run equally long on all devices.

        Otherwise one device could leave the loop while the others wait in its collectives.
        """
        is_loop = equation.primitive.name == "while"
        # After `jax.vmap`, a condition that depends on the learner is a vector, not a scalar.
        is_batched = is_loop and equation.params["cond_jaxpr"].out_avals[0].shape != ()
        if is_batched and self._communicates(equation):
            return self._replace(equation, _loop_in_lockstep)
        return equation

    def _trace(self, function: Callable[..., Any], axis_size: int, *arguments: Any) -> Any:
        """Traces a function with the replica axis bound to `axis_size`, shadowing the mesh axis.

        Returns the jaxpr and its output shapes.
        """
        axes = [(self.axis_name, axis_size), (LOCAL_AXIS, self.num_learners // self.num_devices)]
        return jax.make_jaxpr(function, axis_env=axes, return_shape=True)(*arguments)

    def _translate(self, equation: JaxprEqn) -> JaxprEqn:
        """Translates one equation, whose nested jaxprs are translated already."""
        name, options = equation.primitive.name, equation.params
        axes = _list_axes(equation)
        if self.axis_name in axes:
            # Only the rules of reductions handle further axes beside that of the learners.
            if name not in _RULES or (len(axes) > 1 and name not in _REDUCTIONS):
                raise _unsupported(f"{name} over the axes {axes}", equation)
            return self._replace(equation, _RULES[name])
        if name in jaxprs.CUSTOM_DERIVATIVES:
            return equation.replace(params=options | self._translate_derivative(options))
        # Only inside `_TRANSPARENT` primitives, such as loops, is the translated jaxpr what runs.
        if name not in _TRANSPARENT and self._communicates(equation):
            raise _unsupported(f"a collective inside {name}", equation)
        if any(type(effect).__name__ == "OrderedDebugEffect" for effect in equation.effects):
            raise _unsupported(f"an ordered {name}", equation)  # JAX allows it on one device only
        if self._needs_other_mesh(options.get("sharding")):
            raise _unsupported(f"{name} with a sharding on a different mesh", equation)
        return equation

    def _needs_other_mesh(self, sharding: Any) -> bool:
        """Tells whether a sharding constraint asks for more than replication on our devices."""
        mesh = getattr(sharding, "mesh", None)
        if not isinstance(mesh, jax.sharding.Mesh):
            return False
        return mesh.size != self.num_devices or any(sharding.spec)

    def _communicates(self, equation: JaxprEqn) -> bool:
        """Tells whether an equation uses the learners' axis anywhere inside it."""
        # An effect shows the axis even where a primitive keeps its program in no jaxpr.
        if any(getattr(effect, "name", None) == self.axis_name for effect in equation.effects):
            return True
        bodies = jaxprs_in_params(equation.params)
        return any(self.axis_name in _list_axes(x) for body in bodies for x in jaxprs.walk(body))

    def _replace(self, equation: JaxprEqn, rule: Callable[..., Any]) -> JaxprEqn:
        """Returns an equation with the same inputs and outputs that calls `rule` instead.

        `rule` is called as ``rule(axis_name, params, *operands)``, and is traced with `axis_name`
        running over the devices. So a `psum` over all replicas becomes one `jit` equation, which
        holds a `psum` over `LOCAL_AXIS` and one over the devices.
        """
        # Under `jax.jit` a rule is a single equation, which can stand in for this one.
        jitted = jax.jit(functools.partial(rule, self.axis_name, equation.params))
        operand_types = [variable.aval for variable in equation.invars]
        jaxpr, _ = self._trace(jitted, self.num_devices, *operand_types)
        (call,) = jaxpr.eqns
        return equation.replace(primitive=call.primitive, params=call.params, effects=call.effects)

    def _translate_derivative(self, options: dict[str, Any]) -> dict[str, Any]:
        """Wraps the rules of a `custom_jvp` or `custom_vjp`, so that they are translated too.

        The equation holds them as Python functions, which JAX traces only when it differentiates.
        If `jax.grad` is applied outside `parallelize`, that is after the translation, which would
        then miss their collectives. Returns the equation's parameters that must be replaced.
        """
        wrapper_by_parameter = {
            "jvp_jaxpr_fun": self._trace_forward_rule,
            "fwd_jaxpr_thunk": self._trace_forward_rule,
            "bwd": self._call_backward_rule,
        }
        translated_rules = {}
        for key, rule in options.items():
            if key in wrapper_by_parameter:
                translated = functools.partial(wrapper_by_parameter[key], rule.call_wrapped)
                # JAX expects a rule in its own wrapper class, whose function is `call_wrapped`.
                wrapped = linear_util.wrap_init(translated, debug_info=rule.debug_info)
                translated_rules[key] = wrapped
        return translated_rules

    def _trace_forward_rule(self, trace_rule: Callable[..., Any], *flags: bool) -> tuple[Any, ...]:
        """Traces a custom derivative's forward rule, and translates its collectives.

        `trace_rule` is JAX's function that traces the rule, and returns its jaxpr followed by
        constants and other details. JAX's `flags` say which tangents are zero. The result is
        the same tuple, with the translated jaxpr.
        """
        results: list[Any] = []
        # `_trace` only binds the axis names here. The rule returns a jaxpr, which cannot be the
        # result of a traced function, so it leaves through `results`.
        self._trace(lambda: results.extend(trace_rule(*flags)), self.num_learners)
        jaxpr, *others = results
        return jaxprs.rewrite(jaxpr, self._translate), *others

    def _call_backward_rule(self, rule: Callable[..., Any], *arguments: Any) -> Any:
        """Calls the backward rule of a `custom_vjp`, with its collectives translated.

        `call` does the translation, but traces a function of arrays, whereas cotangents may be
        JAX's symbolic zeros. So the arguments enter by closure, and only the arrays among the
        results are traced: of (array, zero, array), the two arrays are replaced by their
        translated versions, and the zero stays.
        """
        untranslated: list[Any] = []  # receives the rule's result, with its symbolic zeros

        def compute_arrays() -> list[jax.Array]:
            untranslated.append(rule(*arguments))
            return [leaf for leaf in jax.tree.leaves(untranslated) if isinstance(leaf, jax.Array)]

        translated_arrays = iter(self.call(compute_arrays))

        def substitute(leaf: Any) -> Any:
            return next(translated_arrays) if isinstance(leaf, jax.Array) else leaf

        return jax.tree.map(substitute, untranslated[0])


def _evaluate(jaxpr: Any, arguments: Any, output_shapes: Any) -> Any:
    """Evaluates a jaxpr on a pytree of arguments; returns a pytree like `output_shapes`."""
    results = jaxprs.interpret(jaxpr, jax.tree.leaves(arguments))
    return jax.tree.structure(output_shapes).unflatten(results)


def _list_axes(equation: JaxprEqn) -> list[Any]:
    """Lists the named and positional axes of a collective."""
    return jax.tree.leaves(equation.params.get("axis_name", equation.params.get("axes")))


def _unsupported(operation: str, equation: JaxprEqn) -> NotImplementedError:
    return NotImplementedError(f"{operation} at {jaxprs.locate(equation)} is not supported")


def _loop_in_lockstep(axis: str, options: Any, *operands: Any) -> list[Any]:
    """Runs a batched `while` loop until the replicas of all devices have finished.

    `options` and `operands` are those of the `while` equation; the result is its final state. If
    two replicas need 2 and 5 iterations, both run 5, and the first discards its last 3.
    """
    condition_constants, body_constants, initial_carry = jaxprs.split_while(options, list(operands))

    def evaluate_condition(state: list[Any]) -> tuple[jax.Array, jax.Array, list[Any]]:
        (is_running,) = jaxprs.interpret(options["cond_jaxpr"], condition_constants + state)
        is_any_running = jax.lax.pmax(jnp.any(is_running).astype(jnp.int32), axis) > 0
        return is_any_running, is_running, state

    def advance(carry: Any) -> Any:
        """Runs the loop body once, and evaluates the condition for the next iteration."""
        _, is_running, state = carry

        # A learner that has finished keeps its state while the others go on.
        def select(new: jax.Array, old: jax.Array) -> jax.Array:
            mask = jax.lax.broadcast_in_dim(is_running, old.shape, range(is_running.ndim))
            return jax.lax.select(mask, new, old)

        advanced = jaxprs.interpret(options["body_jaxpr"], body_constants + state)
        return evaluate_condition(list(map(select, advanced, state)))

    def continues(carry: Any) -> jax.Array:
        is_any_running, _, _ = carry
        return is_any_running

    _, _, final_state = jax.lax.while_loop(continues, advance, evaluate_condition(initial_carry))
    return final_state


def _index(axis: str, options: Any = None) -> jax.Array:
    """Implements `axis_index`: the device's index times k, plus the index on that device."""
    return jax.lax.axis_index(axis) * jax.lax.axis_size(LOCAL_AXIS) + jax.lax.axis_index(LOCAL_AXIS)


def _look_up(table: Sequence[int], index: jax.Array) -> jax.Array:
    """Returns ``table[index]`` for Python integers and a traced index.

    The table is stacked from scalars. JAX would pass a constant array to the jitted rule as an
    extra operand, and the rule could then not replace an equation that lacks it.
    """
    return jnp.stack([np.int32(x) for x in table])[index]


def _permute(axis: str, options: Any, x: jax.Array) -> jax.Array:
    """Implements `ppermute` over all replicas; only pairs on different devices send messages.

    Each device builds a table of all arrays that its replicas may receive: its own k arrays, one
    row for each message from another device, and a row of zeros for replicas without a sender.
    Each replica then reads its row. For the ring 0 -> 1 -> 2 -> 3 -> 0 on two devices, device 0
    has the table [x0, x1, x3, zeros], in which replica 0 reads row 2 and replica 1 reads row 0.
    """
    num_devices, k = jax.lax.axis_size(axis), jax.lax.axis_size(LOCAL_AXIS)
    local_arrays = jax.lax.all_gather(x, LOCAL_AXIS)  # [k, ...]
    table = [local_arrays]
    row_of_zeros = -1  # the last one
    row_of_replica = [row_of_zeros] * (num_devices * k)
    # This is right for a sender on the same device. The next loop corrects all other targets.
    for source, target in options["perm"]:
        row_of_replica[target] = source % k
    for message_index, pairs in enumerate(_list_messages(options["perm"], k)):
        local_sender = [0] * num_devices  # for each device, which of its k arrays it sends
        for source, target in pairs:
            local_sender[source // k] = source % k
            row_of_replica[target] = k + message_index
        outgoing = local_arrays[_look_up(local_sender, jax.lax.axis_index(axis))]
        device_pairs = [(source // k, target // k) for source, target in pairs]
        incoming = jax.lax.ppermute(outgoing, axis, device_pairs)
        table.append(incoming[None])
    table.append(jnp.zeros_like(local_arrays[:1]))
    return jnp.concatenate(table)[_look_up(row_of_replica, _index(axis))]


def _list_messages(pairs: Sequence[tuple[int, int]], k: int) -> list[list[tuple[int, int]]]:
    """Splits (source, target) pairs of replicas into groups that each fit one device `ppermute`.

    In a `ppermute`, no device may send or receive twice. Pairs within one device, which holds k
    replicas, are left out. For k = 2, the pairs (0, 2), (1, 3), (2, 0), (3, 1) give the groups
    [(0, 2), (2, 0)] and [(1, 3), (3, 1)].
    """
    groups: list[list[tuple[int, int]]] = []
    for source, target in pairs:
        source_device, target_device = source // k, target // k
        if source_device == target_device:
            continue
        for group in groups:
            is_sending = any(sender // k == source_device for sender, _ in group)
            is_receiving = any(receiver // k == target_device for _, receiver in group)
            if not is_sending and not is_receiving:
                group.append((source, target))
                break
        else:
            groups.append([(source, target)])
    return groups


def _position_in_group(axis: str, groups: Any) -> jax.Array:
    """Returns this replica's position within its group of `axis_index_groups`.

    For the groups [[0, 2], [1, 3]], the replicas 0 to 3 have the positions 0, 0, 1, 1. None stands
    for one group of all replicas.
    """
    if groups is None:
        return _index(axis)
    position_of = {replica: index for group in groups for index, replica in enumerate(group)}
    positions = [position_of[replica] for replica in sorted(position_of)]
    return _look_up(positions, _index(axis))


def _all_gather_in_group(axis: str, groups: Any, x: jax.Array) -> jax.Array:
    """All-gathers `x` within this replica's group, as [members, ...]; None is one group of all.

    A group may cut across devices, so its arrays are fetched by one cyclic shift for each other
    member. In the group [a, b, c], b collects [x_b, x_c, x_a], and rolls that by its position, 1,
    to get [x_a, x_b, x_c].
    """
    if groups is None:
        return jax.lax.all_gather(jax.lax.all_gather(x, LOCAL_AXIS), axis, tiled=True)
    if len(set(map(len, groups))) > 1:
        raise NotImplementedError(
            f"`axis_index_groups` of different sizes are not supported, got {groups}"
        )
    size = len(groups[0])
    by_distance = [x]  # Entry d is the array of the member d places after this one.
    for distance in range(1, size):
        pairs = [(group[(i + distance) % size], group[i]) for group in groups for i in range(size)]
        by_distance.append(_permute(axis, {"perm": pairs}, x))
    return jnp.roll(jnp.stack(by_distance), _position_in_group(axis, groups), axis=0)


def _reduce(collective: Any, plain: Any, axis: str, options: Any, x: jax.Array) -> jax.Array:
    """Implements `psum`, `pmax` or `pmin`: first within each device, then across devices.

    `plain` is the matching array reduction, such as ``jnp.sum``, for `axis_index_groups`.
    """
    # The collective may also reduce over other named axes, or over array axes, into which an inner
    # `jax.vmap` turns its named one. Those need no translation.
    other_axes = tuple(other for other in options.get("axes", ()) if other != axis)
    if other_axes:
        x = collective(x, other_axes)
    if groups := options["axis_index_groups"]:
        return plain(_all_gather_in_group(axis, groups, x), axis=0).astype(x.dtype)
    return collective(collective(x, LOCAL_AXIS), axis)


def _gather(axis: str, options: Any, x: jax.Array) -> jax.Array:
    """Implements `all_gather` over all replicas."""
    stacked = _all_gather_in_group(axis, options["axis_index_groups"], x)
    dimension = options["all_gather_dimension"]
    stacked = jnp.moveaxis(stacked, 0, dimension)
    return jax.lax.collapse(stacked, dimension, dimension + 2) if options["tiled"] else stacked


def _sum_and_scatter(axis: str, options: Any, x: jax.Array) -> jax.Array:
    """Implements `psum_scatter`: sums over all replicas, and keeps this replica's slice."""
    total, dimension = _RULES["psum"](axis, options, x), options["scatter_dimension"]
    length = x.shape[dimension] // options["axis_size"]
    start = length * _position_in_group(axis, options["axis_index_groups"])
    part = jax.lax.dynamic_slice_in_dim(total, start, length, dimension)
    return part if options["tiled"] else part.squeeze(dimension)


def _all_to_all(axis: str, options: Any, x: jax.Array) -> jax.Array:
    """Implements `all_to_all` over all replicas, with one `all_to_all` between the devices.

    Each replica cuts `x` into one part for every replica, and concatenates the parts that it gets.
    For 4 replicas, split axis 0 and concatenation axis 1, [8, 3] gives [2, 12].
    """
    if options["axis_index_groups"]:
        raise NotImplementedError("`all_to_all` with `axis_index_groups` is not supported")
    split_axis, concat_axis = options["split_axis"], options["concat_axis"]
    num_devices, k = jax.lax.axis_size(axis), jax.lax.axis_size(LOCAL_AXIS)
    # Cut the split axis into one part per receiver: [receiving device, local receiver, ...].
    parts = x.reshape(*x.shape[:split_axis], num_devices, k, -1, *x.shape[split_axis + 1 :])
    parts = jnp.moveaxis(parts, (split_axis, split_axis + 1), (0, 1))
    # All that this device sends: [receiving device, local sender, local receiver, ...].
    outgoing = jax.lax.all_gather(parts, LOCAL_AXIS, axis=1)
    # All that it receives: [sending device, local sender, local receiver, ...].
    incoming = jax.lax.all_to_all(outgoing, axis, 0, 0)
    own_parts = incoming[:, :, jax.lax.axis_index(LOCAL_AXIS)]
    # Put the two axes of senders before the concatenation axis, and merge the three.
    by_sender = jnp.moveaxis(own_parts, (0, 1), (concat_axis, concat_axis + 1))
    return jax.lax.collapse(by_sender, concat_axis, concat_axis + 3)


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
