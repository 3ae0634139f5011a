"""Runs a traced training step on all nodes, and combines their outputs.

`divide` plans how each input and output is distributed across the nodes. `run` shards the inputs
and evaluates the plan under a ``jax.vmap`` over the nodes. Per-node optimizer state stays on its
node. Other outputs that differ between nodes are concatenated, averaged or summed.
"""

from collections.abc import Collection
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp

from ..jax_tools import annotations, paths
from ..jax_tools.paths import Arrays, Path
from ..replicas import node_mark
from . import followers, own_sums, own_weights, reassignment, state, weight_trees
from .local_batch.results import plan_local_step
from .mapping import Nodes, keep_own
from .partitioning import conversions
from .partitioning.distributions import (
    PARTIAL,
    REPLICATED,
    VARYING,
    Distribution,
    Kind,
    read_sharding,
)
from .partitioning.evaluation import evaluate
from .partitioning.planning import StepPlan, plan_step
from .tracing import TracedStep


class DividedStep(NamedTuple):
    """A step with the distributions of its arrays."""

    traced: TracedStep
    nodes: Nodes
    planned: StepPlan
    models: list[weight_trees.Model]  # whose weights differ between the nodes
    inputs: dict[Path, Distribution]
    joined: dict[Path, Distribution]  # the outputs that do not stay with their nodes
    local_metrics: list[Path]  # those of them that each node returns for itself
    stacked: set[Path]  # the outputs that are returned as [nodes, ...]
    is_local: bool  # whether each node runs the step on its own examples
    followers: list[Path]  # the outputs that are computed from the common weights


class Arguments(NamedTuple):
    """What a step is given that differs between the nodes, besides the optimizer's state."""

    batch: dict[Path, Distribution]
    accumulators: Collection[Path]
    accumulator_names: Collection[str]


def distribute(traced: TracedStep, given: Arguments, nodes: Nodes) -> dict[Path, Distribution]:
    """Returns how the nodes hold a step's arguments, apart from weights of their own."""
    # On automatic axes types name no sharding, so all other arguments count as replicated.
    inputs = {path: read_sharding(x.sharding, x.shape, nodes) for path, x in traced.inputs.items()}
    inputs |= given.batch | dict.fromkeys(filter(node_mark.is_per_node, inputs), VARYING)
    return inputs | dict.fromkeys(given.accumulators, PARTIAL)


def divide(
    traced: TracedStep,
    given: Arguments,
    nodes: Nodes,
    local_metrics: bool,
    part: TracedStep | None = None,
) -> DividedStep:
    """Plans a step. With its trace for one `part` of the batch, each node evaluates that."""
    new_sums = own_sums.find_results(traced, given.accumulators, given.accumulator_names)
    no_weights = {*given.batch, *given.accumulators, *new_sums}
    models = weight_trees.find_models(_without_shapes(traced, no_weights), given.batch)
    extended = [x and followers.with_conditions(x, models) for x in (traced, part)]
    if extended[0] and (not extended[1] or len(extended[0].outputs) == len(extended[1].outputs)):
        traced, part = extended[0], extended[1]
    inputs = distribute(traced, given, nodes)
    inputs |= {
        x.path: VARYING for each in models for x in each.weights if x.name not in each.shared
    }
    stacked = {*filter(node_mark.is_per_node, traced.outputs), *new_sums}
    staying = stacked | {
        x.path for each in models for x in each.new_weights if x.name not in each.shared
    }
    if part is None:
        planned = plan_step(traced.jaxpr, list(inputs.values()), nodes, local_metrics)
    else:
        planned = plan_local_step(part, traced, list(inputs.values()), nodes, local_metrics)

    results = {
        path: held for path, (held,) in zip(traced.outputs, planned.plan.results, strict=True)
    }
    common = _list_common(models, inputs, results)
    following = followers.choose(traced, models, *common, nodes)
    for path in *following, *filter(followers.is_condition, results):
        if results[path] != REPLICATED:
            staying.add(path)

    routes, joined = [], {}
    for path, held in results.items():
        stays = path in staying
        routes.append((held, REPLICATED) if stays and held.kind == Kind.SHARDED else (held,))
        if not stays:
            if held == VARYING and state.is_in_state(path):
                raise ValueError(state.went_apart(paths.show(path)))
            joined[path] = held
    planned = planned._replace(plan=planned.plan._replace(results=routes))
    numbers = [x for x in joined if traced.outputs[x].size == 1 and not state.is_in_state(x)]
    local = [path for path in numbers if local_metrics and joined[path] in (PARTIAL, VARYING)]
    return DividedStep(
        traced, nodes, planned, models, inputs, joined, local, stacked, part is not None, following
    )


def _list_common(
    models: list[weight_trees.Model],
    inputs: dict[Path, Distribution],
    outputs: dict[Path, Distribution],
) -> tuple[set[Path], set[Path]]:
    """Lists the arguments and the outputs that all nodes have without a message."""
    old, new = ({x for x, held in each.items() if held == REPLICATED} for each in (inputs, outputs))
    for model in models:
        old.update(weight.path for weight in model.weights)
        new.update(x.path for x in model.new_weights if x.name not in model.shared)
    return old, new


def _without_shapes(traced: TracedStep, hidden: Collection[Path]) -> TracedStep:
    """Keeps arrays that have the shapes of the weights from being taken for those."""

    def hide(types: dict[Path, Any]) -> dict[Path, Any]:
        return {x: jax.ShapeDtypeStruct((0,), bool) if x in hidden else types[x] for x in types}

    return traced._replace(inputs=hide(traced.inputs), outputs=hide(traced.outputs))


def run(
    step: DividedStep, arguments: Arrays, summed: Collection[str], mean_every: int | None
) -> Arrays:
    """Returns the outputs of a step; the last two arguments are those of `per_node`."""

    def on_automatic_axes(arguments: Arrays) -> Arrays:
        for model in step.models:
            average = model.call.average if model.call else reassignment.plain_average
            absorbed = reassignment.absorb(model.root, model.weights, arguments, average)
            arguments = arguments | absorbed
        own = own_weights.of_each_node(step.models, arguments)
        shared, of_nodes = _map(step, arguments | own)
        differing = {path: array for path, array in of_nodes.items() if path in step.joined}
        local = {path: differing.pop(path) for path in step.local_metrics}
        outputs = shared | of_nodes | _join(differing, step, summed)
        outputs |= keep_own(local, step.nodes.on_automatic_axes())
        for model in step.models:
            outputs |= own_weights.settle(model, arguments, outputs, mean_every)
        if step.followers:
            old, new = _list_common(step.models, step.inputs, step.joined)
            common = {x: arguments[x] for x in old}, {x: outputs[x] for x in new}
            followed = followers.recompute(step.traced, step.models, *common, step.nodes)
            outputs |= {path: followed[path] for path in step.followers}
        for model in step.models:
            if (path := (*(model.new_root or ()), state.FINGERPRINT)) in outputs:
                outputs[path] = reassignment.fingerprint(model.new_weights, outputs)
        return outputs

    with jax.sharding.use_abstract_mesh(step.nodes.mesh.abstract_mesh):
        if not step.nodes.mesh.explicit_axes:
            return on_automatic_axes(arguments)
        arguments = {
            x: _before_sharding(arguments[x], step.inputs[x], step.nodes) for x in arguments
        }
        types = {path: _find_type(step, path) for path in step.traced.outputs}
        typed: Any = jax.sharding.auto_axes(on_automatic_axes, out_sharding=types)
        return typed(arguments)


def _map(step: DividedStep, arguments: Arrays) -> tuple[Arrays, Arrays]:
    """Evaluates the plan, and returns the replicated outputs, and the others as [nodes, ...]."""
    nodes, mapped = step.nodes.on_automatic_axes(), {}
    for path, held in step.inputs.items():
        if held.kind == Kind.SHARDED:
            mapped[path] = conversions.shard(jnp.asarray(arguments[path]), held, nodes)
        elif held != REPLICATED:
            mapped[path] = nodes.spread(arguments[path])

    def on_node(own: Arrays) -> tuple[Arrays, Arrays]:
        inputs = [own.get(path, arguments[path]) for path in step.inputs]
        results = evaluate(step.planned.plan, inputs, nodes)
        outputs = dict(zip(step.traced.outputs, results, strict=True))
        shared = {path: x for path, x in outputs.items() if step.joined.get(path) == REPLICATED}
        return shared, {path: x for path, x in outputs.items() if path not in shared}

    shared, of_nodes = nodes.vmap(on_node, out_axes=(None, 0))(mapped)
    return shared, jax.tree.map(nodes.spread, of_nodes)


def _before_sharding(array: jax.Array, held: Distribution, nodes: Nodes) -> jax.Array:
    """Gathers examples inside a node that has them all; XLA would fetch its part from others."""
    spec = list(jax.typeof(array).sharding.spec)
    if held.kind != Kind.SHARDED or nodes.axis_name in annotations.as_axes(spec[held.dimension]):
        return array
    spec[held.dimension] = None
    return jax.reshard(array, jax.P(*spec))


def _find_type(step: DividedStep, path: Path) -> jax.P:
    """Returns the explicit sharding of an output."""
    traced, nodes = step.traced.outputs[path], step.nodes
    spec = list(traced.sharding.spec)
    if path in step.stacked:
        return jax.P(nodes.axis_name, *spec)
    held = step.joined.get(path, REPLICATED)
    # Rows of examples stay where they are, also if the batch came to all nodes whole.
    has_rows = held.kind == Kind.SHARDED and any(
        x.block == held.block for x in step.inputs.values()
    )
    if has_rows and not any(annotations.restrict(tuple(spec), (nodes.axis_name,))):
        spec[held.dimension] = (nodes.axis_name, *annotations.as_axes(spec[held.dimension]))
    return jax.P(*spec)


def _join(of_nodes: Arrays, step: DividedStep, summed: Collection[str]) -> Arrays:
    """Concatenates the sharded ones among arrays [nodes, ...], and averages the others.

    Raises:
        ValueError: for an array that has no mean, and that `summed` does not name.
    """
    held, joined, scalars = step.joined, {}, {}
    for path, array in of_nodes.items():
        is_own_sum = step.is_local and held[path] == VARYING and is_summed(path, summed)
        if held[path].kind == Kind.SHARDED:
            joined[path] = conversions.unshard(array, held[path])
        elif is_own_sum or not jnp.issubdtype(array.dtype, jnp.inexact):
            joined[path] = _sum_if_named(array, path, summed)
        elif array.ndim > 1 or jnp.iscomplexobj(array):
            joined[path] = conversions.mean_of_nodes(array)
        else:
            scalars[path] = array
    if scalars:  # Each message waits for a round trip, so they travel together.
        means = conversions.mean_of_nodes(jnp.stack(list(scalars.values()), axis=1))
        for (path, array), mean in zip(scalars.items(), means, strict=True):
            joined[path] = mean.astype(array.dtype)
    return joined


def is_summed(path: Path, summed: Collection[str]) -> bool:
    """Tells whether the argument `summed` of `per_node` names an output."""
    return any(key in summed for key in path)


def _sum_if_named(of_nodes: jax.Array, path: Path, summed: Collection[str]) -> jax.Array:
    if not is_summed(path, summed):
        raise ValueError(
            f"the step's output {paths.show(path)} differs between nodes, and its dtype "
            f"{of_nodes.dtype} cannot be averaged. To sum it over the nodes, pass "
            f'`summed="{path[-1]}"` to `per_node`; to average it, return it as a float.'
        )
    return jnp.sum(of_nodes, axis=0, dtype=None if of_nodes.dtype == bool else of_nodes.dtype)
