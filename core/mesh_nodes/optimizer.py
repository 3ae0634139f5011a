"""An optimizer of learners, as one for a program of ``jax.jit`` and shardings."""

import itertools
import warnings
from collections.abc import Sequence
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
import optax

from .. import annotations, trees
from ..gossip import savings, surroundings
from ..wire import notes
from . import anchors, paths, stray_arrays
from .exchange import Exchange
from .mapping import MAPPED, Nodes
from .meshes import DEFAULT_AXIS
from .partitioning.update_call import UpdateCall, update_p
from .state import NodesState, actual_spec, find_placements, is_per_node, stack
from .survey import Survey, survey

_ALONE = "gossamer.alone"  # an axis of one learner


def across_nodes(
    optimizer: optax.GradientTransformation | optax.MultiSteps,
    mesh: jax.sharding.Mesh,
    axis_name: str = "learner",
) -> optax.GradientTransformationExtraArgs:
    """Makes each node of a mesh a learner of an optimizer; the step needs `per_node`.

    Put it around the whole optimizer, with its clipping and ``optax.MultiSteps``, whose
    microbatches then send no gradients. Weights keep their shapes and shardings.

    Args:
        optimizer: has a transform that exchanges between learners: `diloco`, `sparse_adamw`,
            `low_rank_adamw`, `local_steps`, `dpsgd`, `delay_by_one` or another of gossamer's.
        mesh: the program's mesh, of automatic or of explicit axes.
        axis_name: the axis of the mesh whose links are slow. No weight may be sharded over it.
            By default the one that the optimizer names, "learner", or the one that joins machines;
            on a single machine one called "data", "batch", "dp" or "replica", else the first.

    Returns:
        An optimizer whose state has one residual, or whatever else differs, for each node. These
        arrays are annotated, so that linen and nnx shard them over `axis_name`.

    Example:
        >>> mesh = gossamer.make_mesh((1, 1), ("data", "fsdp"))
        >>> optimizer = gossamer.across_nodes(gossamer.sparse_adamw(1e-3), mesh)
    """
    given_nodes = Nodes(mesh, axis_name)
    if isinstance(optimizer, optax.MultiSteps):  # whose own conversion drops extra arguments
        functions: Any = optimizer.init, optimizer.update
        optimizer = optax.GradientTransformationExtraArgs(*functions)
    inner = optax.with_extra_args_support(optimizer)
    surveys: dict[Any, Survey] = {}  # by the weights' names and shapes, since each takes a trace
    placements = {}  # of the weights as `init` has seen them, which a traced step cannot
    strays: dict[Any, set[int]] = {}  # by the weights' shapes: what `init` has put on the mesh

    def examine(params: Any) -> tuple[Survey, Nodes]:
        shapes = tuple(paths.flatten(params)), _shapes(params)
        if shapes not in surveys:
            surveys[shapes] = survey(inner, params, given_nodes)
        found = surveys[shapes]
        return found, Nodes(mesh, found.axis_name) if axis_name == DEFAULT_AXIS else given_nodes

    def init(params: Any) -> NodesState:
        first_state = inner.init(params)  # before any trace: `straight_through` reads the values
        found, nodes = examine(params)
        _check_weights(params, nodes.axis_name)
        own = found.own
        _check_accumulation(own.state)
        seen = find_placements(params, nodes.inner_axes)
        placements.update({name: x for name, x in seen.items() if x.spec is not None})
        # With local steps or gossip, each node's weights are kept as offsets from the program's.
        offsets = None
        if own.weights:
            zeros = jax.tree.map(_wide_zeros_like, params)
            offsets = _stack_own(jax.tree.map(lambda _: True, params), zeros, nodes)
        inner_state = anchors.leave_out(_stack_own(own.state, first_state, nodes), params)
        state = NodesState(inner_state, jnp.zeros([], jnp.int32), offsets)
        if positions := stray_arrays.find(state, params, mesh):
            strays[_shapes(params)] = positions
        return stray_arrays.replicate(state, positions, mesh)

    def update(
        updates: Any, state: Any, params: Any = None, **extra_args: Any
    ) -> tuple[Any, NodesState]:
        _check_inside_per_node()
        params = _with_gradients(params, updates)
        weights = updates if params is None else params
        found, nodes = examine(weights)
        # What sends every byte anyway can have the mean at once, and clip as dense training does.
        takes_mean = found.is_uncompressed and not any(map(is_per_node, paths.flatten(state)))
        of_node = _alone(inner, found.axis_name) if takes_mean else inner
        if inertia := anchors.find_inertia(state.node_optimizer):
            with_anchors = anchors.put_in(state.node_optimizer, state.node_offsets)
            state = state._replace(node_optimizer=with_anchors)
            extra_args["anchor_is_current"] = True
        of_node, extra_arrays = _bind_options(of_node, extra_args)
        automatic = nodes.on_automatic_axes()
        exchange = Exchange(of_node, automatic, state, weights, found.axis_name, placements)
        if nodes.number > 1:
            notes.note(*_describe(found, state, takes_mean))

        arrays, structure = jax.tree.flatten(state.node_optimizer)
        operands = updates, arrays, params, {"extra_arrays": extra_arrays}
        call = _as_call(exchange, operands, state, nodes, found, takes_mean, inertia)
        results = update_p.bind(*jax.tree.leaves(operands), state.node_steps, call=call)
        updates, arrays = jax.tree.structure(operands[:2]).unflatten(results)
        num_steps = jnp.asarray(optax.safe_increment(state.node_steps))
        offsets = jax.tree.map(jnp.copy, state.node_offsets)  # `per_node` sets them, if they change
        inner_state = structure.unflatten(arrays)
        if inertia:
            inner_state, offsets = anchors.take_out(inner_state, offsets)
        state = NodesState(inner_state, num_steps, offsets)
        return updates, stray_arrays.replicate(state, strays.get(_shapes(weights), ()), mesh)

    return optax.GradientTransformationExtraArgs(init, update)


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
    state: NodesState,
    nodes: Nodes,
    found: Survey,
    takes_mean: bool,
    inertia: dict[paths.Path, paths.Path],
) -> UpdateCall:
    """Describes an update for `per_node`; `operands` are those of `Exchange.batching_rule`."""
    structure = jax.tree.structure(operands)

    def run(arrays: Sequence[jax.Array]) -> list[jax.Array]:
        # Traced for the types of the results alone: `node` is batched, which leads to the rule.
        @jax.custom_batching.custom_vmap
        def on_nodes(node: jax.Array, gradients: Any, state: Any, *others: Any) -> Any:
            return gradients, state

        on_nodes.def_vmap(exchange.batching_rule)
        node = jax.lax.axis_index(MAPPED)
        return jax.tree.leaves(on_nodes(node, *structure.unflatten(arrays[:-1])))

    num_gradients, num_state, num_weights, num_extra = (len(jax.tree.leaves(x)) for x in operands)
    state_varies = list(map(is_per_node, paths.flatten(state.node_optimizer)))
    weights_vary = state.node_offsets is not None
    return UpdateCall(
        nodes=nodes,
        run=run,
        average=exchange.average,
        num_gradients=num_gradients,
        gradient_bytes=savings.count_bytes(operands[0]),
        operands_vary=(
            *[not takes_mean] * num_gradients,
            *state_varies,
            *[weights_vary] * num_weights,
            *[False] * (num_extra + 1),
        ),
        results_vary=(*[weights_vary] * num_gradients, *state_varies),
        weights=range(num_gradients + num_state, num_gradients + num_state + num_weights),
        period=found.period,
        has_early_means=not found.is_diloco,
        inertia=inertia,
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


def _describe(found: Survey, state: NodesState, takes_mean: bool) -> list[notes.Fact]:
    """Returns what the report should tell of an optimizer."""
    if takes_mean:
        return [notes.Cause("a rate of 1 is dense training; take a higher one")]
    if state.node_offsets is not None:
        what = (
            "each node has weights of its own; the program's lag behind their `mean_model`, and "
            "changing them between steps only shifts the nodes' by as much"
        )
        return [notes.Difference(what)]
    if found.nonlinear_at is not None:
        what = f"the optimizer clips or scales a node's own gradient, at {found.nonlinear_at}"
        return [notes.Difference(what)]
    return []


def _stack_own(is_own: Any, tree: Any, nodes: Nodes) -> Any:
    """Gives each node a copy of those arrays of a tree that are flagged in `is_own`."""

    def stack_if(is_own: Any, node: Any) -> Any:
        if not jax.tree.leaves(node):
            return None  # a box around what a mask has left out, on which programs trip
        return stack(node, nodes.mesh, nodes.axis_name) if any(jax.tree.leaves(is_own)) else node

    # The flags get the structure of `tree`, with its boxes, so that the two can be mapped.
    is_own = jax.tree.structure(tree).unflatten(jax.tree.leaves(is_own))
    return jax.tree.map(stack_if, is_own, tree, is_leaf=annotations.is_box)


def _check_inside_per_node() -> None:
    try:
        jax.lax.axis_size(MAPPED)
    except NameError:  # JAX's error for an axis that nothing maps
        raise ValueError(
            "this step computes the gradient of the whole batch, which sends every byte of dense "
            "training; wrap it: jax.jit(gossamer.per_node(step, mesh, batch=...)). One function "
            "must both compute the gradient and call the optimizer."
        ) from None


def _wide_zeros_like(weight: jax.Array) -> jax.Array:
    return jnp.zeros_like(weight, jnp.promote_types(weight.dtype, jnp.float32))


def _check_weights(params: Any, axis_name: str) -> None:
    """Refuses weights that are sharded over the nodes, as far as that can be seen."""
    for path, weight in jax.tree.leaves_with_path(params, is_leaf=annotations.is_box):
        if jax.tree.leaves(weight) and any(actual_spec(weight, (axis_name,))):
            raise ValueError(
                f"each node must hold all weights, but {trees.join(path) or 'the array'} is "
                f"sharded over {axis_name!r}, so that every step would fetch it over the slow "
                "links; give the mesh one axis for the nodes and another for the weights."
            )


def _check_accumulation(is_own: Any) -> None:
    """Looks at the uses of ``optax.MultiSteps``, by which of its arrays differ between nodes."""
    for accumulation in trees.find(is_own, optax.MultiStepsState):
        if accumulation.mini_step:
            raise ValueError(
                "`optax.MultiSteps` must not skip by a node's own gradient, since the others would "
                "wait for that node; leave out `should_skip_update_fn`. Gradients that are not "
                "finite are left out anyway."
            )
        if accumulation is not is_own:
            warnings.warn(
                "`optax.MultiSteps` sends gradients for every microbatch unless it is the "
                "outermost part of the optimizer; put the other transforms inside it.",
                stacklevel=3,
            )
