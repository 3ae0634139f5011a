"""Implements `across_nodes`, which adapts a distributed optimizer to ``jax.jit`` and shardings.

Gossamer's distributed transforms are written from the view of one replica, and communicate over a
named axis. The wrapper makes each node of the mesh one replica. Its ``init`` adds a leading node
axis to the state arrays that differ between nodes. Its ``update`` emits a single jaxpr equation,
which `per_node` later evaluates with `exchange`.
"""

import functools
import itertools
from collections.abc import Callable, Mapping, Sequence
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
import optax

from ..gossip.local_sgd import OuterState
from ..gradient_compression.matrix_uses import Use
from ..guards import user_warnings
from ..jax_tools import annotations, paths, trees
from ..replicas import chain_order, frozen, surroundings
from ..replicas.lean_steps import LeanState
from ..replicas.node_mark import is_per_node
from ..wire import notes
from . import anchors, reassignment, sharing, skips, stray_arrays
from .exchange import Exchange
from .mapping import MAPPED, Nodes
from .meshes import DEFAULT_AXIS, warn_of_split_machines
from .partitioning.update_call import UpdateCall, update_p
from .state import State, actual_spec, find_placements, stack
from .survey import Survey, shapes_of, survey, trace_update

_ALONE = "gossamer.alone"  # an axis of one learner


def across_nodes(
    optimizer: optax.GradientTransformation | optax.MultiSteps,
    mesh: jax.sharding.Mesh,
    axis_name: str = "learner",
    *,
    num_nodes: int | None = None,
) -> optax.GradientTransformationExtraArgs:
    """Wraps an optimizer for multi-node training, with one data-parallel replica per node.

    A node is the group of devices at one index of the mesh axis `axis_name`. Wrap the training step
    in `per_node` too. Parameters keep their shapes and shardings.

    Use it for a training step that is written for the global batch with ``jax.jit`` and shardings.
    For ``pmap``-style code, where every array has a leading replica axis, use `parallelize` with
    the unwrapped optimizer instead.

    Wrap the entire optimizer, including gradient clipping and ``optax.MultiSteps``. With
    ``MultiSteps`` as the outermost wrapped transform, only the last microbatch of each update sends
    gradients.

    Args:
        optimizer: an optimizer containing a gossamer transform that communicates between replicas,
            such as `diloco`, `sparse_adamw`, `low_rank_adamw`, `local_steps`, `dpsgd` or
            `delay_by_one`. For a dense AdamW baseline, use `sparse_adamw` with ``rate=1``.
        mesh: the device mesh used for training. Its axes must be all ``Auto`` or all ``Explicit``.
        axis_name: the inter-node mesh axis, which crosses the low-bandwidth links. Parameters must
            not be sharded over it. The default is, in order of preference, the axis named by the
            optimizer, an axis named "learner", or the axis that spans machines. On a single
            machine, the fallback is an axis named "data", "batch", "dp" or "replica", or else the
            first axis.
        num_nodes: the number of nodes, a multiple of the size of `axis_name`; by default that size.
            With more, consecutive nodes share a device, with the results of separate ones up to
            rounding, and the mesh's other axes must have the size 1. So a mesh of a single GPU runs
            any number of nodes whose state fits its memory.

    Returns:
        An optimizer whose state holds a per-node copy of each array that differs between nodes,
        such as an error-feedback residual. These arrays are annotated so that Linen and NNX shard
        them over `axis_name`.

    Example:
        >>> mesh = gossamer.make_mesh((1, 1), ("data", "fsdp"))
        >>> sparse = gossamer.sparse_adamw(1e-3)
        >>> optimizer = gossamer.across_nodes(sparse, mesh, num_nodes=16)
    """
    given_nodes = Nodes(mesh, axis_name, num_nodes)
    if isinstance(optimizer, optax.MultiSteps):  # whose own conversion drops extra arguments
        functions: Any = optimizer.init, optimizer.update
        optimizer = optax.GradientTransformationExtraArgs(*functions)
    inner = optax.with_extra_args_support(optimizer)
    surveys: dict[Any, Survey] = {}  # by the weights' names and shapes, since each takes a trace
    placements = {}  # of the weights as `init` has seen them, which a traced step cannot
    strays: dict[Any, set[int]] = {}  # by the weights' shapes: what `init` has put on the mesh
    in_training = set()  # the shapes of those weights for which a step has been traced
    report_reset = functools.cache(_report_reset)  # once

    def examine(params: Any) -> tuple[Survey, Nodes]:
        shapes = tuple(paths.flatten(params)), _shapes(params)
        if shapes not in surveys:
            surveys[shapes] = survey(inner, params, given_nodes)
        found = surveys[shapes]
        slow_axis = found.axis_name if axis_name == DEFAULT_AXIS else axis_name
        return found, Nodes(mesh, slow_axis, num_nodes).as_traced()

    def init(params: Any) -> Any:
        params = trees.materialize(params)
        first_state = inner.init(params)  # before any trace: `straight_through` reads the values
        if trees.is_placeholder(params):
            zero = jnp.zeros([], jnp.int32)
            return State(first_state, zero, params, zero, zero)
        found, nodes = examine(params)
        _check_weights(params, nodes.axis_name)
        warn_of_split_machines(mesh, nodes.axis_name)
        if _shapes(params) in in_training and any(found.sharing.differs) and nodes.number > 1:
            report_reset()
        seen = find_placements(params, nodes.inner_axes)
        placements.update({name: x for name, x in seen.items() if x.spec is not None})
        state = _lay_out(first_state, params, found, nodes)
        if positions := stray_arrays.find(state, params, mesh):
            strays[_shapes(params)] = positions
        return stray_arrays.replicate(state, positions, mesh)

    def update(updates: Any, state: Any, params: Any = None, **extra_args: Any) -> tuple[Any, Any]:
        _check_inside_per_node()
        params = _with_gradients(params, updates)
        weights = updates if params is None else params
        found, nodes = examine(weights)
        in_training.add(_shapes(weights))
        # What sends every byte anyway can have the mean at once, and clip as dense training does.
        stored = found.sharing.stored
        takes_mean = found.is_uncompressed and not any(stored.state + stored.weights)
        of_node = sharing.apply(found.sharing, inner)
        trace = functools.partial(trace_update, of_node, shapes_of(weights), nodes)
        if takes_mean:
            of_node = _alone(of_node, found.axis_name)
        if inertia := anchors.find_inertia(state.node_optimizer):
            with_anchors = anchors.put_in(state.node_optimizer, state.node_offsets)
            state = state._replace(node_optimizer=with_anchors)
            extra_args["anchor_is_current"] = True
        of_node, extra_arrays = _bind_options(of_node, extra_args)
        exchange = Exchange(of_node, nodes.on_automatic_axes(), state, weights, found, placements)
        if nodes.number > 1:
            notes.note(*_describe(found, state, takes_mean))

        arrays, structure = jax.tree.flatten(state.node_optimizer)
        operands = updates, arrays, state.node_skips, params, {"extra_arrays": extra_arrays}
        call = _as_call(exchange, operands, state, nodes, found, takes_mean, inertia, trace)
        results = update_p.bind(*jax.tree.leaves(operands), state.node_steps, call=call)
        updates, arrays, counts = jax.tree.structure(operands[:3]).unflatten(results)
        num_steps = jnp.asarray(optax.safe_increment(state.node_steps))
        offsets = jax.tree.map(jnp.copy, state.node_offsets)  # `per_node` sets them, if they change
        inner_state = structure.unflatten(arrays)
        if inertia:
            inner_state, offsets = anchors.take_out(inner_state, offsets)
        fingerprint = jax.tree.map(jnp.copy, state.node_fingerprint)  # `per_node` sets it too
        state = State(inner_state, num_steps, offsets, counts, fingerprint)
        return updates, stray_arrays.replicate(state, strays.get(_shapes(weights), ()), nodes.mesh)

    return optax.GradientTransformationExtraArgs(init, update)


def _lay_out(first_state: Any, params: Any, found: Survey, nodes: Nodes) -> State:
    """Turns the first state of one node into that of all."""
    first_state, stored = sharing.drop_unused(found.sharing, first_state), found.sharing.stored
    _check_accumulation(jax.tree.structure(first_state).unflatten(stored.state), found.period)
    inner_state = anchors.leave_out(_stack_own(stored.state, first_state, nodes), params)
    # With local steps or gossip, each node's weights are kept as offsets from the program's.
    offsets = fingerprint = None
    if any(stored.weights):
        weights, structure = jax.tree.flatten(params)
        pairs = zip(stored.weights, weights, strict=True)
        zeros = structure.unflatten(trees.wide_zeros(x) if flag else None for flag, x in pairs)
        offsets = _stack_own([True] * sum(stored.weights), zeros, nodes)
        fingerprint = jnp.zeros(reassignment.SIZE, jnp.int32)
    num_steps = jnp.zeros([], jnp.int32)
    return State(inner_state, num_steps, offsets, skips.init(params, nodes), fingerprint)


def _report_reset() -> None:
    user_warnings.log(
        "reinitializing the optimizer state discards the local updates that the nodes "
        "have made since they last synchronized. To reset the optimizer during training without "
        "losing these updates, first assign `params = gossamer.mean_model(params, opt_state)`."
    )


def _with_gradients(params: Any, gradients: Any) -> Any:
    """Leaves out what has no gradient, as the functions and sizes in a module of equinox."""
    if len(jax.tree.leaves(params)) <= len(jax.tree.leaves(gradients)):
        return params

    def keep(gradient: Any, weight: Any) -> Any:
        return None if gradient is None else weight

    return jax.tree.map(keep, gradients, params, is_leaf=lambda x: x is None)


def _shapes(params: Any) -> tuple[tuple[int, ...], ...]:
    return tuple(map(jnp.shape, jax.tree.leaves(params)))


def _as_call(
    exchange: Exchange,
    operands: Any,
    state: State,
    nodes: Nodes,
    found: Survey,
    takes_mean: bool,
    inertia: dict[paths.Path, paths.Path],
    trace: Callable[[], Any],
) -> UpdateCall:
    """Describes an update for `per_node`; `operands` are those of `UpdateCall`, as five trees."""
    structure = jax.tree.structure(operands)
    is_frozen = [name in found.sharing.frozen for name in frozen.list_names(operands[0])]

    def run(arrays: Sequence[jax.Array], uses: Mapping[str, Use]) -> list[jax.Array]:
        # Traced for the types of the results alone: `node` is batched, which leads to the rule.
        @jax.custom_batching.custom_vmap
        def on_nodes(node: jax.Array, gradients: Any, state: Any, *others: Any) -> Any:
            return gradients, state

        on_nodes.def_vmap(functools.partial(exchange.batching_rule, uses))
        node = jax.lax.axis_index(MAPPED)
        gradients, own_state, counts, *others = structure.unflatten(arrays[:-1])
        trained = [None if flag else x for flag, x in zip(is_frozen, arrays, strict=False)]
        counts = jax.tree.map(lambda x: skips.advance(x, trained), counts)
        return jax.tree.leaves((on_nodes(node, gradients, own_state, *others), counts))

    num_gradients, _, num_counts, num_weights, num_extra = map(len, map(jax.tree.leaves, operands))
    state_varies = [*map(is_per_node, paths.flatten(state.node_optimizer)), *[True] * num_counts]
    num_state = len(state_varies)
    needed = zip(found.sharing.needs_gradient, jax.tree.leaves(operands[0]), strict=True)
    weights_vary = state.node_offsets is not None
    return UpdateCall(
        nodes=nodes,
        run=run,
        average=exchange.average,
        trace=functools.cache(trace),
        names=tuple(paths.flatten(operands[0])),
        gradient_bytes=tuple(trees.count_bytes(x) if flag else 0 for flag, x in needed),
        operands_vary=(
            *[not takes_mean] * num_gradients,
            *state_varies,
            *[weights_vary] * num_weights,
            *[False] * (num_extra + 1),
        ),
        results_vary=(*found.sharing.differs, *state_varies),
        weights=range(num_gradients + num_state, num_gradients + num_state + num_weights),
        period=found.period,
        is_diloco=found.is_diloco,
        inertia=inertia,
        followers=found.sharing.followers,
    )


def _alone(
    optimizer: optax.GradientTransformationExtraArgs, axis_name: str
) -> optax.GradientTransformationExtraArgs:
    """Runs an optimizer as the only learner, so that its exchanges send nothing."""

    def update(updates: Any, state: Any, params: Any = None, **extra_args: Any) -> Any:
        def of_learner() -> Any:
            with surroundings.axis_alias(axis_name, _ALONE):
                return optimizer.update(updates, state, params, **extra_args)

        return jax.vmap(of_learner, out_axes=None, axis_name=_ALONE, axis_size=1)()

    return optax.GradientTransformationExtraArgs(optimizer.init, update)


def _bind_options(
    optimizer: optax.GradientTransformationExtraArgs, extra_args: dict[str, Any]
) -> tuple[optax.GradientTransformationExtraArgs, list[Any]]:
    """Binds what is no array among an update's further arguments, such as a trainer's objective.

    Returns:
        An optimizer that takes the remaining arrays as `extra_arrays`; and these arrays.
    """
    leaves, structure = jax.tree.flatten(extra_args)
    is_array = [isinstance(leaf, jax.Array | np.ndarray | np.number) for leaf in leaves]
    options = [None if flag else leaf for flag, leaf in zip(is_array, leaves, strict=True)]

    def update(updates: Any, state: Any, params: Any = None, **others: Any) -> Any:
        arrays = iter(others.pop("extra_arrays"))
        given = structure.unflatten(next(arrays) if x is None else x for x in options)
        return optimizer.update(updates, state, params, **given, **others)

    bound = optax.GradientTransformationExtraArgs(optimizer.init, update)
    return bound, list(itertools.compress(leaves, is_array))


def _describe(found: Survey, state: State, takes_mean: bool) -> list[notes.Fact]:
    """Returns what the report should tell of an optimizer."""
    if takes_mean:
        return [notes.Cause("`rate=1` disables compression; use a higher compression ratio")]
    if state.node_offsets is not None:
        what = (
            "each node trains a local copy of the parameters; the returned parameters lag behind "
            "the nodes' average (`mean_model`), and editing them between steps shifts each copy "
            "by the same amount instead of overwriting it"
        )
        return [notes.Difference(what)]
    if found.nonlinear_at is not None:
        what = (
            "the optimizer clips or scales each node's local gradient instead of the global "
            f"gradient, at {found.nonlinear_at}"
        )
        return [notes.Difference(what)]
    return []


def _stack_own(is_own: Any, tree: Any, nodes: Nodes) -> Any:
    """Gives each node a copy of those leaves of a tree that are flagged in `is_own`."""

    def stack_if(is_own: Any, node: Any) -> Any:
        if not jax.tree.leaves(node):
            return None  # a box around what a mask has left out, on which programs trip
        return stack(node, nodes) if any(jax.tree.leaves(is_own)) else node

    # The flags get the structure of `tree`, with its boxes, so that the two can be mapped.
    is_own = jax.tree.structure(tree).unflatten(jax.tree.leaves(is_own))
    return jax.tree.map(stack_if, is_own, tree, is_leaf=annotations.is_box)


def _check_inside_per_node() -> None:
    try:
        jax.lax.axis_size(MAPPED)
    except NameError:  # JAX's error for an axis that nothing maps
        raise ValueError(
            "an `across_nodes` optimizer was called outside `per_node`, so this step computes the "
            "gradient of the whole batch and communicates as much as dense training. Compute the "
            "gradient and call the optimizer in one step function, and wrap it: "
            "jax.jit(gossamer.per_node(step, mesh, batch=...))."
        ) from None


def _check_weights(params: Any, axis_name: str) -> None:
    """Refuses weights that are sharded over the nodes, as far as that can be seen."""
    for path, weight in jax.tree.leaves_with_path(params, is_leaf=annotations.is_box):
        if jax.tree.leaves(weight) and any(actual_spec(weight, (axis_name,))):
            raise ValueError(
                "each node must hold a full copy of the parameters, but "
                f"{trees.join(path) or 'the array'} is sharded over the inter-node axis "
                f"{axis_name!r}, so every step would fetch it over the low-bandwidth links. Use "
                "one mesh axis for the nodes and a different axis for sharding the parameters."
            )


def _check_accumulation(is_own: Any, period: int) -> None:
    """Looks at the uses of ``optax.MultiSteps``, by which of its arrays differ between nodes."""
    for accumulation in trees.find(is_own, optax.MultiStepsState):
        nodes = jax.tree.leaves(accumulation, is_leaf=chain_order.is_own_state)
        communicates = any(map(chain_order.is_own_state, nodes))
        # `apply_if_finite` around it is refused with its own remedy, when the step is traced.
        is_guarded = trees.find(trees.find(is_own, optax.ApplyIfFiniteState), optax.MultiStepsState)
        if accumulation.mini_step and communicates and not is_guarded:
            raise ValueError(
                "`optax.MultiSteps` must not skip updates based on a node's local gradient, "
                "because the other nodes would wait for the node that skipped. Remove "
                "`should_skip_update_fn`; `across_nodes` already skips non-finite gradients."
            )
        # As the inner optimizer of local steps, it sends nothing.
        outer_steps = trees.find(accumulation, LeanState) + trees.find(accumulation, OuterState)
        is_local = period > 1 and not outer_steps
        if accumulation is not is_own and not is_local:
            user_warnings.warn(
                "`optax.MultiSteps` sends gradients between nodes for every microbatch unless it "
                "is the outermost transform passed to `across_nodes`. Move the other transforms "
                "inside `optax.MultiSteps`."
            )
