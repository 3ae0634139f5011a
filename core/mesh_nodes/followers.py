"""Updates moving averages of the parameters without inter-node communication.

A "follower" is a pytree that the training step computes from the parameters, such as an exponential
moving average, a teacher network or a target network. With local steps or gossip, each node has
different parameters. Followers computed from these local parameters would differ too, and averaging
them would send as many bytes as dense training.

The jaxpr equations that update the followers are therefore evaluated a second time, on the global
parameters that the step accepts and returns. Every node already has the global parameters, so
nothing is sent.
"""

from collections.abc import Collection
from typing import Any

import jax
import jax.numpy as jnp
from jax.extend.core import JaxprEqn, Literal

from ..jax_tools import paths
from ..jax_tools.paths import Arrays, Path
from . import partial_evaluation, state
from .local_batch import alignment
from .mapping import Nodes
from .partitioning.distributions import shape_of
from .partitioning.update_call import find_calls, update_p
from .tracing import TracedStep
from .weight_trees import Model

_CONDITION = "condition"  # the first key of the outputs that `with_conditions` adds
# Updates in one call from which followers are averaged at its end instead. That adds a tenth to
# the bytes of `diloco`, and is exact where a straight line between two far-apart weights is not.
_MANY_UPDATES = 1000


def with_conditions(traced: TracedStep, models: list[Model]) -> TracedStep:
    """Adds outputs for the conditions that select among followers, such as a guard's."""
    wanted = [path for model in models for path in (*model.followers, *_in_chain(model))]
    if not wanted:
        return traced
    flat = alignment.inline_calls(traced.jaxpr)
    variables = dict(zip(traced.outputs, flat.outvars, strict=True))
    needed = {variables[path] for path in wanted if not isinstance(variables[path], Literal)}
    conditions = {}  # as an ordered set
    for equation in reversed(flat.eqns):
        name, operands = equation.primitive.name, list(equation.invars)
        is_source = name in partial_evaluation.LAYERS or equation.primitive is update_p
        if is_source or needed.isdisjoint(equation.outvars):
            continue
        is_choice = name in ("select_n", "cond") and not isinstance(operands[0], Literal)
        if is_choice and not shape_of(operands[0]):
            conditions[operands.pop(0)] = None
        needed.update(x for x in operands if not isinstance(x, Literal))
    if not conditions:
        return traced
    added = {(_CONDITION, str(i)): variable.aval for i, variable in enumerate(conditions)}
    jaxpr = flat._replace(outvars=[*flat.outvars, *conditions])
    return traced._replace(jaxpr=jaxpr, outputs=traced.outputs | added)


def is_condition(path: Path) -> bool:
    """Tells whether an output was added by `with_conditions`."""
    return path[0] == _CONDITION


def choose(
    traced: TracedStep,
    models: list[Model],
    common_inputs: Collection[Path],
    common_outputs: Collection[Path],
    nodes: Nodes,
) -> list[Path]:
    """Returns the outputs that `recompute` replaces, given what all nodes have anyway."""
    calls = find_calls(traced.jaxpr)
    required = [path for model in models for path in _in_chain(model)]
    optional = [
        path
        for model in models
        for path in model.followers
        if path not in common_outputs and (not model.call or calls[model.call] < _MANY_UPDATES)
    ]
    if not required and not optional:
        return []

    def shapes(types: dict[Path, Any], chosen: Collection[Path]) -> dict[Path, Any]:
        return {x: jax.ShapeDtypeStruct(types[x].shape, types[x].dtype) for x in chosen}

    known = shapes(traced.inputs, common_inputs), shapes(traced.outputs, common_outputs)
    with jax.sharding.use_abstract_mesh(nodes.on_automatic_axes().mesh.abstract_mesh):
        found = jax.eval_shape(lambda old, new: recompute(traced, models, old, new, nodes), *known)
    if missing := [path for path in required if path not in found]:
        raise ValueError(
            f"{paths.show(missing[0])} tracks the parameters (for example as a moving average), "
            "and `per_node` cannot update it in a loop whose control flow depends on the batch. "
            "Wrap the loop body in `per_node` instead of the whole loop."
        )
    return required + [path for path in optional if path in found]


def recompute(
    traced: TracedStep, models: list[Model], arguments: Arrays, outputs: Arrays, nodes: Nodes
) -> Arrays:
    """Returns the outputs that follow from those arguments and outputs that all nodes share."""
    jaxpr, nodes = traced.jaxpr, nodes.on_automatic_axes()
    calls = find_calls(jaxpr)
    variables = dict(zip(traced.outputs, jaxpr.outvars, strict=True))
    conditions = {variables[path]: x for path, x in outputs.items() if is_condition(path)}

    def override(equation: JaxprEqn, operands: list[Any]) -> list[Any] | None:
        if len(equation.outvars) == 1 and equation.outvars[0] in conditions:
            return [conditions[equation.outvars[0]]]
        if equation.primitive is not update_p:
            return None
        model = next((x for x in models if x.call is equation.params["call"]), None)
        if model is None:
            return [None] * len(equation.outvars)
        # Several updates in one call divide the move of the common weights evenly.
        moves = {
            old.name: (outputs[new.path] - arguments[old.path]) / calls[equation.params["call"]]
            for old, new in zip(model.weights, model.new_weights, strict=True)
            if old.name not in model.shared
        }
        return _of_update(equation, operands, moves, nodes)

    inputs = [jax.tree.map(jnp.asarray, arguments.get(path)) for path in traced.inputs]
    results = partial_evaluation.evaluate(traced.jaxpr, inputs, nodes, override)
    return {path: x for path, x in zip(traced.outputs, results, strict=True) if x is not None}


def _of_update(equation: JaxprEqn, operands: list[Any], moves: Arrays, nodes: Nodes) -> list[Any]:
    """Returns the results of an optimizer's update that moves the weights as given."""
    call = equation.params["call"]
    update, updates = call.trace(), [moves.get(name) for name in call.names]
    arrays = operands[call.num_gradients : len(update.out_avals)]
    weights = [operands[position] for position in call.weights]
    results = updates + partial_evaluation.evaluate_state(update, arrays, weights, updates, nodes)
    results += [None] * (len(equation.outvars) - len(results))  # the count of skipped gradients
    types: list[Any] = [variable.aval for variable in equation.outvars]
    pairs = zip(results, types, strict=True)
    return [None if x is None else jnp.asarray(x, like.dtype) for x, like in pairs]


def _in_chain(model: Model) -> list[Path]:
    """Returns the outputs for followers that a transform keeps in the optimizer's state."""
    if model.call is None or model.new_root is None:
        return []
    return [(*model.new_root, state.OPTIMIZER, *path) for path in sorted(model.call.followers)]
