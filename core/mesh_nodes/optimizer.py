"""An optimizer of learners, as one for a program of ``jax.jit`` and shardings."""

import warnings
from typing import Any

import jax
import jax.numpy as jnp
import optax

from .. import annotations, trees
from ..wire import notes
from .exchange import Exchange
from .mapping import MAPPED, Nodes
from .ownership import find_ownership
from .state import NodesState, actual_spec, stack


def across_nodes(
    optimizer: optax.GradientTransformation | optax.MultiSteps,
    mesh: jax.sharding.Mesh,
    axis_name: str = "learner",
) -> optax.GradientTransformationExtraArgs:
    """Makes each node of a mesh a learner of an optimizer; the step needs `per_node`.

    Put it around the whole optimizer, with its clipping and ``optax.MultiSteps``, whose
    microbatches then send no gradients. Weights keep their shapes and shardings.

    Args:
        optimizer: has a transform that exchanges over `axis_name`: `sparse_adamw`, `sparse_sgd`,
            `low_rank`, `local_steps`, `dpsgd`, `delay_by_one` or another of gossamer's.
        mesh: the program's mesh, of automatic or of explicit axes.
        axis_name: the axis of the mesh whose links are slow. No weight may be sharded over it.

    Returns:
        An optimizer whose state has one residual, or whatever else differs, for each node. These
        arrays are annotated, so that linen and nnx shard them over `axis_name`.

    Example:
        >>> mesh = jax.make_mesh((1, jax.device_count()), ("node", "fsdp"))
        >>> sparse = gossamer.sparse_adamw(1e-3, axis_name="node")
        >>> optimizer = gossamer.across_nodes(sparse, mesh, "node")
    """
    nodes = Nodes(mesh, axis_name)
    if isinstance(optimizer, optax.MultiSteps):  # whose own conversion drops extra arguments
        functions: Any = optimizer.init, optimizer.update
        optimizer = optax.GradientTransformationExtraArgs(*functions)
    inner = optax.with_extra_args_support(optimizer)

    def stack_own(is_own: Any, tree: Any) -> Any:
        def stack_if(is_own: Any, node: Any) -> Any:
            if not jax.tree.leaves(node):
                return None  # a box around what a mask has left out, on which programs trip
            return stack(node, mesh, axis_name) if any(jax.tree.leaves(is_own)) else node

        # The flags get the structure of `tree`, with its boxes, so that the two can be mapped.
        is_own = jax.tree.structure(tree).unflatten(jax.tree.leaves(is_own))
        return jax.tree.map(stack_if, is_own, tree, is_leaf=annotations.is_box)

    def init(params: Any) -> NodesState:
        _check_weights(params, axis_name)
        own = find_ownership(inner, params, axis_name, nodes.number)
        _check_accumulation(own.state)
        # With local steps or gossip, each node's weights are kept as offsets from the program's.
        offsets = None
        if own.weights:
            zeros = jax.tree.map(_wide_zeros_like, params)
            offsets = stack_own(jax.tree.map(lambda _: True, params), zeros)
        inner_state = stack_own(own.state, inner.init(params))
        return NodesState(inner_state, jnp.zeros([], jnp.int32), offsets)

    def update(
        updates: Any, state: Any, params: Any = None, **extra_args: Any
    ) -> tuple[Any, NodesState]:
        node = _own_node(axis_name)
        notes.note(
            notes.Gradients(sum(x.size * x.dtype.itemsize for x in jax.tree.leaves(updates)))
        )
        arrays, structure = jax.tree.flatten(state.node_optimizer)
        exchange = Exchange(inner, nodes, state, updates if params is None else params)

        # Traced for the types of the results alone: `node` is batched, which leads to the rule.
        @jax.custom_batching.custom_vmap
        def on_nodes(node: jax.Array, gradients: Any, arrays: Any, *others: Any) -> Any:
            return gradients, arrays

        on_nodes.def_vmap(exchange.batching_rule)
        updates, arrays = on_nodes(node, updates, arrays, params, extra_args)
        num_steps = jnp.asarray(optax.safe_increment(state.node_steps))
        offsets = jax.tree.map(jnp.copy, state.node_offsets)  # `per_node` sets them, if they change
        return updates, NodesState(structure.unflatten(arrays), num_steps, offsets)

    return optax.GradientTransformationExtraArgs(init, update)


def _own_node(axis_name: str) -> jax.Array:
    try:
        return jax.lax.axis_index(MAPPED)
    except NameError:  # JAX's error for an axis that nothing maps
        raise ValueError(
            "this step computes the gradient of the whole batch, which sends every byte of dense "
            f'training; wrap it: jax.jit(gossamer.per_node(step, mesh, "{axis_name}", batch=...)).'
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
