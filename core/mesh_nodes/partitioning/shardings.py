"""Applies the user's sharding constraints within each node of a partitioned training step.

The partitioned step runs on ``Auto`` mesh axes, because ``jax.vmap`` cannot map every reshape and
convolution on ``Explicit`` axes. Explicit output shardings in the user's code become sharding
constraints. The inter-node axis is removed from the sharding of every array that is mapped over the
nodes, because ``jax.vmap`` prepends this axis itself.
"""

import functools
from collections.abc import Sequence
from typing import Any

import jax
import numpy as np
from jax.extend.core import JaxprEqn, jaxprs_in_params

from ...jax_tools import annotations, jaxprs
from ...jax_tools.jaxprs import CONVOLUTIONS
from ...kernels import choice
from ..mapping import MAPPED, Nodes, on_each_node
from . import conversions
from .distributions import shape_of, type_of

# Samplers with a rejection loop inside one primitive; jax 0.10 has none for Poisson's distribution.
REJECTION_SAMPLERS = {"random_gamma", "random_poisson"}
# Under `vmap` these send messages. The nodes become groups of one convolution, whose images XLA
# gathers. It gathers the operands of the next three too, and a sampler's loop waits for all nodes.
_SENDING_UNDER_VMAP = {*CONVOLUTIONS, "top_k", "approx_top_k", "fft", *REJECTION_SAMPLERS}


def bind(
    equation: JaxprEqn, operands: Sequence[Any], nodes: Nodes, is_whole: bool
) -> Sequence[Any]:
    """Evaluates an equation; `is_whole` tells that all its operands are replicated."""
    name, options = equation.primitive.name, equation.params
    if name == "sharding_constraint":
        sharding = options["sharding"]
        if isinstance(sharding, jax.NamedSharding) and sharding.mesh.shape == nodes.mesh.shape:
            return [_constrain(operands[0], sharding.spec, nodes, is_whole)]
        return operands
    if name == "reshard":
        return [
            _constrain(operands[0], type_of(equation.outvars[0]).sharding.spec, nodes, is_whole)
        ]
    if name == "device_put":  # whose shardings `vmap` does not extend; it changes no value
        return operands
    if batch := choice.batch_of(equation):
        # Its jaxprs have the whole batch. And a kernel runs only on arrays that a device has alone.
        run = functools.partial(choice.choose_for_part, batch)
        return run(operands) if is_whole else conversions.apart(run, operands, nodes)
    if _has_body(equation):
        return _bind_with_body(equation, operands, nodes, is_whole)
    if is_whole and (name == "dynamic_update_slice" or name.startswith("scatter")):
        # Up to jax 0.11.2, XLA merges a write with the slices before it, and gets the result wrong
        # along a sharded dimension, as in `x.at[2:7].set(x[:5]).at[0].set(0)`. 0.12.2 does not.
        operands = jax.lax.optimization_barrier(list(operands))
    run = functools.partial(jaxprs.bind, without_types(equation))
    if name in _SENDING_UNDER_VMAP and not is_whole:
        results = conversions.apart(run, operands, nodes)
    elif is_whole and _rounds_weights(equation) and nodes.mesh.size > nodes.num_positions:
        results = _on_every_node(run, operands, nodes)
    elif name in REJECTION_SAMPLERS:
        results = keep_whole(run(operands), nodes)
    else:
        results = run(operands)
    # A whole array may yet be dealt to the nodes, which a constraint inside them would hinder.
    is_typed = any(isinstance(option, jax.NamedSharding) for option in options.values())
    return follow_types(equation, results, nodes) if is_typed and not is_whole else results


def keep_whole(draws: Sequence[Any], nodes: Nodes) -> Sequence[Any]:
    """Makes each node run all of the rejection loop that gave these replicated draws.

    If they are dealt to the nodes later, XLA would divide the loop too. The nodes would then ask
    each other in every turn whether it has ended.
    """
    if nodes.number == 1 or nodes.mesh.manual_axes:
        return draws
    return _on_every_node(list, draws, nodes)


def without_types(equation: JaxprEqn) -> JaxprEqn:
    """Takes the shardings out of an equation that has asked for those of its results."""
    typed = [key for key, x in equation.params.items() if isinstance(x, jax.NamedSharding)]
    return equation.replace(params=equation.params | dict.fromkeys(typed))


def follow_types(equation: JaxprEqn, results: Sequence[Any], nodes: Nodes) -> list[Any]:
    """Constrains the results of an equation that were sharded over explicit axes."""
    specs = [type_of(variable).sharding.spec for variable in equation.outvars]
    return [
        _constrain(result, spec, nodes, is_whole=False) if any(spec) else result
        for result, spec in zip(results, specs, strict=True)
    ]


def forget_type(constant: Any, nodes: Nodes) -> Any:
    """Brings a literal, or an array that the step closes over, onto the axes of `nodes`."""
    if isinstance(constant, np.ndarray) and jax.typeof(constant).sharding.mesh.manual_axes:
        return np.asarray(constant)  # A literal of JAX remembers the map in which it was made.
    if not isinstance(constant, jax.Array) or not jax.typeof(constant).sharding.mesh.explicit_axes:
        return constant
    return jax.reshard(constant, jax.NamedSharding(nodes.mesh, jax.P()))


def _constrain(array: Any, spec: jax.P, nodes: Nodes, is_whole: bool) -> jax.Array:
    def inside_node(names: Any) -> Any:
        if names is jax.P.UNCONSTRAINED:
            return names
        return tuple(x for x in annotations.as_axes(names) if x != nodes.axis_name) or None

    spec = spec if is_whole else jax.P(*map(inside_node, spec))
    return jax.lax.with_sharding_constraint(array, jax.NamedSharding(nodes.mesh, spec))


def maps_over_nodes(equation: JaxprEqn, nodes: Nodes) -> bool:
    """Tells whether an equation is a ``jax.shard_map`` that divides arrays over the slow axis."""
    if equation.primitive.name != "shard_map":
        return False
    # What JAX takes out of a scan, since no iteration changes it, may name it only for results.
    specs = *equation.params["in_specs"], *equation.params["out_specs"]
    return any(any(annotations.restrict(spec, (nodes.axis_name,))) for spec in specs)


def _rounds_weights(equation: JaxprEqn) -> bool:
    """Tells whether an equation is a product that changes the basis of a quantized weight."""
    names = str(equation.source_info.name_stack)
    return equation.primitive.name == "dot_general" and jaxprs.WEIGHT_BASIS in names


def _on_every_node(run: Any, operands: Sequence[Any], nodes: Nodes) -> Sequence[Any]:
    """Lets each node compute a replicated result itself; XLA would share the work among them."""
    on_node = jax.custom_batching.custom_vmap(lambda node, operands: list(run(operands)))

    @on_node.def_vmap
    def on_all(size: int, is_batched: Any, node: jax.Array, operands: Any) -> Any:
        results = on_each_node(run, nodes, (False,), False)(operands)
        return list(results), [False] * len(results)

    return on_node(jax.lax.axis_index(MAPPED), list(operands))


def _has_body(equation: JaxprEqn) -> bool:
    """Tells whether an equation has a jaxpr of arrays, and not just of scalars as a scatter."""
    bodies = jaxprs_in_params(equation.params)
    return any(shape_of(x) for body in bodies for x in body.invars)


def _bind_with_body(
    equation: JaxprEqn, operands: Sequence[Any], nodes: Nodes, is_whole: bool
) -> Sequence[Any]:
    """Evaluates an equation whose body keeps the shardings with which it was traced."""

    def unchanged(*operands: Any) -> Sequence[Any]:
        return list(jaxprs.bind(equation, operands))

    run: Any = unchanged
    shardings = [type_of(variable).sharding for variable in equation.invars]
    if any(sharding.mesh.explicit_axes for sharding in shardings):
        run = jax.sharding.explicit_axes(run, in_sharding=tuple(x.spec for x in shardings))
    if not maps_over_nodes(equation, nodes):
        return run(*operands)
    if not is_whole:
        raise ValueError(
            f"the `jax.shard_map` at {jaxprs.locate(equation)} maps over the inter-node axis "
            f"{nodes.axis_name!r}, so its inputs must not include parameters or gradients that "
            "differ between nodes."
        )

    # `vmap` refuses a second map over its axis, so that one runs in a batching rule, outside it.
    on_node = jax.custom_batching.custom_vmap(lambda node, operands: run(*operands))

    @on_node.def_vmap
    def on_all(size: int, is_batched: Any, node: jax.Array, operands: Any) -> Any:
        return run(*operands), [False] * len(equation.outvars)

    return on_node(jax.lax.axis_index(MAPPED), operands)
