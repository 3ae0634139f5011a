"""Runs the optimizer update on all nodes, including its inter-node collectives.

`per_node` runs the training step under a ``jax.vmap`` over the nodes. The optimizer update escapes
this ``jax.vmap`` through a custom batching rule, which runs the optimizer under a ``jax.shard_map``
over only the inter-node axis. Inside the ``jax.shard_map``, the optimizer's transforms see each
node as an ordinary data-parallel replica. Their collectives are the update's only inter-node
communication, and the compiler still shards the arrays over the devices within a node.
"""

import math
from collections.abc import Callable, Mapping
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import optax

from ..gradient_compression.matrices import Evidence
from ..gradient_compression.matrix_uses import Use
from ..jax_tools import annotations, paths, trees
from ..jax_tools.paths import Arrays, Path
from ..replicas import frozen, in_place, non_finite, reductions, shards, surroundings
from ..replicas.node_mark import is_per_node, without_mark
from . import step_shardings
from .mapping import Nodes, on_each_node
from .state import Placement, Stacked, State, find_placements, went_apart
from .survey import Survey

SCOPE = "across_nodes"  # in the names of the optimizer's operations in a compiled step
_LARGE_BYTES = 2**26  # of weights, below which a few more copies matter to no machine


class _Layout(NamedTuple):
    """How a node's devices share a weight and its like. None leaves it to the compiler."""

    # During the exchange, over all devices, so that no two send the same. It extends the weight's
    # sharding. Any other would cost messages inside the node, but none between nodes.
    divided: jax.P | None = None
    placed: jax.P | None = None  # afterwards: as the program had it


class Exchange:
    """One update of an optimizer on all nodes.

    Args:
        optimizer: the optimizer of one node.
        nodes: the slow axis, of a mesh of automatic axes.
        state: as one node sees it.
        params: as one node sees them.
        found: the survey of the optimizer.
        placements: of the weights that `init` has seen, see `state.find_placements`.
    """

    def __init__(
        self,
        optimizer: optax.GradientTransformationExtraArgs,
        nodes: Nodes,
        state: State,
        params: Any,
        found: Survey,
        placements: dict[Path, Placement] | None = None,
    ):
        self._optimizer_axis, self._sharing = found.axis_name, found.sharing
        self._optimizer, self._nodes = optimizer, nodes
        self._has_exposed_state = found.has_exposed_state
        state_arrays, weights = paths.flatten(state.node_optimizer), paths.flatten(params)
        self._is_own = list(map(is_per_node, state_arrays))
        self._is_follower = [path in found.sharing.followers for path in state_arrays]
        self._names, self._is_diloco = list(weights), found.is_diloco
        stacked = _find_stacked(state, weights)
        # The state has kept the annotations, also where a trainer has unboxed the weights.
        self._annotations = {
            paths.show(name): tuple(stacked[name].spec[1:]) if name in stacked else ()
            for name in weights
        }
        # nnx swaps and strips the boxes of a state, so the optimizer is asked for its structure.
        self._structure = jax.tree.structure(jax.eval_shape(optimizer.init, params))
        has_own_weights = state.node_offsets is not None
        layouts = _find_layouts(params, stacked, nodes, placements or {}, has_own_weights)
        self._weight_layouts = [layouts.get(name, _Layout()) for name in weights]
        # An array of the state is laid out as the weight whose name and shape it has, if any.
        names = (
            paths.find_counterpart(without_mark(path), x, weights)
            for path, x in state_arrays.items()
        )
        self._state_layouts = [_Layout() if x is None else layouts.get(x, _Layout()) for x in names]

    def batching_rule(
        self, uses: Mapping[str, Use], size: int, is_batched: list[Any], node: Any, *operands: Any
    ) -> Any:
        """Updates all nodes, for ``jax.custom_batching.custom_vmap``.

        Args:
            uses: how the step uses the weights, by name, as far as that is known.
            size: of the mapped axis.
            is_batched: for `node` and each array of `operands`, whether it is [nodes, ...].
            node: is batched, and only that matters.
            *operands: the gradients, the arrays of the state, the weights, and extra arguments.

        Returns:
            The updates and the new arrays of the state; and which of them are [nodes, ...].
        """
        del size, node
        differs = tuple(is_batched[1:])
        self._check(differs[1])
        gradients = operands[0]
        evidence = {x: Evidence(names, uses.get(x)) for x, names in self._annotations.items()}
        options = {"evidence": evidence} if self._is_diloco else {}
        # Which results are [nodes, ...]: updates if the weights differ, and the nodes' own state.
        is_own = jax.tree.structure(gradients).unflatten(self._sharing.differs), self._is_own

        def on_node(*operands: Any) -> Any:
            # Under `shard_map` a node sees its part of [nodes, ...] as [1, ...].
            own = jax.tree.map(lambda is_stacked, x: x[0] if is_stacked else x, differs, operands)
            # A mean that the step has taken is sent in the shards that it is first asked for.
            layouts = zip(self._weight_layouts, jax.tree.leaves(differs[0]), strict=True)
            gradients = _shard(own[0], [None if varies else x.divided for x, varies in layouts])
            alias = surroundings.axis_alias(self._optimizer_axis, self._nodes.axis_name)
            with alias, jax.named_scope(SCOPE):
                results = self._update_in_place(gradients, own[1], own[2], own[3] | options)
            return jax.tree.map(lambda is_stacked, x: x[None] if is_stacked else x, is_own, results)

        return on_each_node(on_node, self._nodes, differs, is_own)(*operands), is_own

    def average(self, weights: Arrays) -> Arrays:
        """Returns the mean of some weights [nodes, ...]; each element leaves a node once."""
        layout_of = dict(zip(self._names, self._weight_layouts, strict=True))
        layouts = [layout_of.get(name, _Layout()) for name in weights]
        axis_name = self._nodes.axis_name
        if self._nodes.number == 1:  # XLA cannot partition a sum over an axis of one node.
            return {name: stacked[0] for name, stacked in weights.items()}

        def on_node(weights: list[jax.Array]) -> list[jax.Array]:
            wide = [x[0].astype(jnp.promote_types(x.dtype, jnp.float32)) for x in weights]
            with surroundings.axis_alias(self._optimizer_axis, axis_name):
                means = reductions.divided_mean(_divide(wide, layouts), axis_name)
            return _put_back(optax.tree.cast_like(means, weights), layouts)

        with jax.named_scope(SCOPE):
            means = on_each_node(on_node, self._nodes, (True,), False)([*weights.values()])
        return dict(zip(weights, means, strict=True))

    def _update_in_place(self, gradients: Any, arrays: list[jax.Array], *others: Any) -> Any:
        """Runs `_update`, on CPUs as a loop of one turn if the nodes' own state is large.

        XLA for CPUs otherwise copies each array of that state, since it loses and regains its axis
        of nodes. Accelerators do not, and there a loop would keep messages from overlapping.
        """
        is_on_cpus = self._nodes.mesh.devices.flat[0].platform == "cpu"
        is_large = trees.count_bytes(gradients) >= _LARGE_BYTES
        is_copied = is_on_cpus and is_large and not self._nodes.share_devices
        # A loop would also make the step compute the gradients of frozen weights.
        if not (is_copied and all(self._sharing.differs)):
            return self._update(gradients, arrays, *others)
        always = in_place.unknown_truth(jax.lax.axis_index(self._nodes.axis_name))
        return in_place.only_if(always, lambda x: self._update(*x, *others), (gradients, arrays))

    def _update(self, gradients: Any, arrays: list[jax.Array], params: Any, extra_args: Any) -> Any:
        """Returns the update of one node."""
        gradients, params = (_divide(tree, self._weight_layouts) for tree in (gradients, params))
        state = self._structure.unflatten(_divide(arrays, self._state_layouts))
        layouts = zip(trees.named_leaves(gradients), self._weight_layouts, strict=True)
        known_specs = {name: layout.divided for (name, _), layout in layouts}
        accumulates = isinstance(state, optax.MultiStepsState)
        # Otherwise a NaN would spoil the other microbatches, or stay in the state forever.
        if accumulates or self._has_exposed_state:
            with frozen.declare(self._sharing.frozen):
                gradients = non_finite.leave_out_bad(gradients)

        def update() -> tuple[Any, Any]:
            updates, new_state = self._optimizer.update(
                gradients, state, params, known_specs=known_specs, **extra_args
            )
            # `across_nodes` has traced the results with the types of the operands.
            new_arrays = optax.tree.cast_like(jax.tree.leaves(new_state), arrays)
            return optax.tree.cast_like(updates, gradients), self._structure.unflatten(new_arrays)

        updates, new_state = _only_when_due(update, state) if accumulates else update()
        # `followers` updates those, from the common weights.
        versions = zip(self._is_follower, arrays, jax.tree.leaves(new_state), strict=True)
        new_arrays = [old if is_follower else new for is_follower, old, new in versions]
        return _put_back(updates, self._weight_layouts), _put_back(new_arrays, self._state_layouts)

    def _check(self, arrays: list[bool]) -> None:
        """Refuses shared state that differs; it takes which arrays of the state are batched."""
        if any(differs and not own for differs, own in zip(arrays, self._is_own, strict=True)):
            raise ValueError(went_apart("the optimizer state that the nodes share"))


def _divide(tree: Any, layouts: list[_Layout]) -> Any:
    """Shards arrays for the exchange. Their placement keeps that from spreading to the program."""
    return _shard(_shard(tree, [x.placed for x in layouts]), [x.divided for x in layouts])


def _put_back(tree: Any, layouts: list[_Layout]) -> Any:
    """Undoes `_divide`."""
    return _shard(_shard(tree, [x.divided for x in layouts]), [x.placed for x in layouts])


def _shard(tree: Any, specs: list[jax.P | None]) -> Any:
    """Shards those leaves of a tree that have a spec; None stays None."""
    arrays, structure = jax.tree.flatten(tree)
    return structure.unflatten(
        array if spec is None else jax.lax.with_sharding_constraint(array, spec)
        for array, spec in zip(arrays, specs, strict=False)
    )


def _only_when_due(update: Callable[[], Any], state: optax.MultiStepsState) -> tuple[Any, Any]:
    """Runs the optimizer inside ``optax.MultiSteps`` only for the last microbatch of an update.

    optax runs it for each microbatch, and discards most results. Here it runs in a branch. Outside
    that only the accumulation is used, and JAX drops the rest.
    """
    update = jax.jit(update)  # traced once
    updates, accumulated = update()

    def wait() -> tuple[Any, Any]:
        return optax.tree.zeros_like(updates), state.inner_opt_state

    def exchange() -> tuple[Any, Any]:
        updates, new_state = update()
        return updates, new_state.inner_opt_state

    # `gradient_step` advances only with the last microbatch of an update.
    is_due = accumulated.gradient_step != state.gradient_step
    updates, inner_state = jax.lax.cond(is_due, exchange, wait)
    return updates, accumulated._replace(inner_opt_state=inner_state)


def _find_layouts(
    params: Any,
    stacked: dict[Path, Stacked],
    nodes: Nodes,
    placements: dict[Path, Placement],
    has_own_weights: bool,
) -> dict[Path, _Layout]:
    """Finds the layouts of the weights, but for small ones of which the nodes keep nothing."""
    axes = {axis: nodes.mesh.shape[axis] for axis in nodes.inner_axes if nodes.mesh.shape[axis] > 1}
    weights, layouts = paths.flatten(params), {}
    boxes = jax.tree.leaves_with_path(params, is_leaf=annotations.is_box)
    names_of = {paths.as_path(keys): annotations.names_of(node) for keys, node in boxes}
    of_step = step_shardings.find_specs(weights, nodes)
    for name, traced in find_placements(params, nodes.inner_axes).items():
        if name in weights and shards.is_divided_alone(weights[name], axes):
            by_rules = _follow_rules(names_of[name], weights[name].shape, axes)
            placed = _first_known(placements.get(name, traced).spec, by_rules)
            if not any(by_rules or traced.spec or ()):  # without an annotation
                placed = step_shardings.choose(of_step[name], placed)
            known = annotations.restrict(placed or (), tuple(axes))
            layouts[name] = _Layout(shards.complete(known, weights[name].shape, axes), placed)
    for name, node in stacked.items() if axes else ():
        names, shape = tuple(node.spec[1:]), weights[name].shape
        by_rules = _follow_rules(names, shape, axes)
        placed = _first_known(node.placement.spec, by_rules)
        known = by_rules or annotations.restrict(names, tuple(axes))
        if not any(known):  # without an annotation
            placed = step_shardings.choose(of_step[name], placed)
            # What a gradient compressor selects depends on the shards. So it follows the step's
            # shardings, but not those that `init` has seen, which are hidden if `init` is traced.
            if has_own_weights or of_step[name]:
                known = annotations.restrict(placed or (), tuple(axes))
        layouts[name] = _Layout(shards.complete(known, shape, axes), placed)
    return layouts


def _follow_rules(
    names: annotations.Names, shape: tuple[int, ...], axes: dict[str, int]
) -> jax.P | None:
    """Returns the sharding that logical axis rules give an array; None if they give it none."""
    spec = annotations.restrict(annotations.apply_rules(names), tuple(axes))
    if spec == annotations.restrict(names, tuple(axes)):
        return None
    # A rule may ask for more devices than a dimension has elements, as for a few heads.
    counts = [math.prod(axes[axis] for axis in annotations.as_axes(entry)) for entry in spec]
    fitting = zip(spec, shape, counts, strict=False)
    entries = [entry if length % count == 0 else None for entry, length, count in fitting]
    return jax.P(*entries) if any(entries) else None


def _first_known(*specs: jax.P | None) -> jax.P | None:
    return next((spec for spec in specs if spec is not None), None)


def _find_stacked(state: State, weights: Arrays) -> dict[Path, Stacked]:
    """Finds for each weight an array of the nodes' own state that has its name and shape."""
    found = {}
    for keys, node in jax.tree.leaves_with_path(state, is_leaf=lambda x: isinstance(x, Stacked)):
        if isinstance(node, Stacked):
            (array,) = jax.tree.leaves(node)
            name = paths.find_counterpart(without_mark(paths.as_path(keys)), array, weights)
            if name is not None:
                found[name] = node
    return found
