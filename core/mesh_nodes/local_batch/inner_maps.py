"""Runs a ``jax.shard_map`` from the user's step within each node, in local-batch mode.

The ``shard_map`` was traced for the full mesh, so the shapes and collectives in its body assume
every index of the inter-node axis. Each node emulates all these indices on its local arrays, with a
``jax.vmap`` that replaces the inter-node axis. Collectives over this axis then stay within the
node. If the user's code never refers to the inter-node axis, no array is mapped over it, and the
``jax.vmap`` adds no cost.
"""

import functools
import math
from collections.abc import Sequence
from typing import Any

import jax
import jax.numpy as jnp
from jax.extend.core import JaxprEqn
from jax.interpreters import batching

from ...jax_tools import annotations, jaxprs
from ..mapping import MAPPED, Nodes, on_each_local_node
from ..partitioning import conversions, shardings
from ..partitioning.distributions import Distribution, Kind, shape_of, type_of
from ..partitioning.evaluation import evaluate
from ..partitioning.plans import Plan

_POSITIONS = "gossamer.positions"  # the axis of that ``jax.vmap``


def run_map(equation: JaxprEqn, body: Plan, operands: Sequence[Any], nodes: Nodes) -> list[Any]:
    """Evaluates a ``shard_map`` for one node, inside the ``jax.vmap`` over all."""
    in_specs, out_specs = equation.params["in_specs"], equation.params["out_specs"]
    sharded = list(map(functools.partial(_find_blocks, nodes), equation.invars, in_specs))
    joined = list(map(functools.partial(_find_blocks, nodes), equation.outvars, out_specs))
    slow = nodes.axis_name

    def of_positions(*arrays: jax.Array) -> list[jax.Array]:
        def of_position(*arrays: jax.Array) -> list[jax.Array]:
            return evaluate(body, arrays, manual)

        in_axes = tuple(None if held is None else 0 for held in sharded)
        results = jax.vmap(of_position, in_axes, 0, _POSITIONS, nodes.num_positions)(*arrays)
        return [x[0] if held is None else x for x, held in zip(results, joined, strict=True)]

    @jax.custom_batching.custom_vmap
    def on_node(node: jax.Array, operands: list[Any]) -> list[jax.Array]:
        # Traced for the types of the results alone: `node` is batched, which leads to the rule.
        zeros = [jnp.zeros(shape_of(x), type_of(x).dtype) for x in equation.outvars]
        return list(map(functools.partial(_to_positions, nodes), zeros, joined))

    @on_node.def_vmap
    def on_all(size: int, is_batched: list[Any], node: jax.Array, operands: list[Any]) -> Any:
        def on_node_rows(*blocks: jax.Array) -> tuple[jax.Array, ...]:
            own = [x[0] if is_row else x for x, is_row in zip(blocks, is_batched[1], strict=True)]
            return tuple(result[None] for result in of_positions(*own))

        inside = functools.partial(_inside_node, nodes)
        mapped = jax.shard_map(
            on_each_local_node(on_node_rows, nodes, tuple(is_batched[1]), True),
            mesh=nodes.mesh,
            in_specs=tuple(map(inside, in_specs, is_batched[1])),
            out_specs=tuple(inside(spec, True) for spec in out_specs),
            axis_names=manual_axes,
            check_vma=False,  # The body was checked when it was traced.
        )
        return list(mapped(*operands)), [True] * len(out_specs)

    manual_axes = {slow, *equation.params["newly_manual_axes"]}
    manual = nodes.on_manual_axes(manual_axes)
    positioned = list(map(functools.partial(_to_positions, nodes), operands, sharded))
    results = on_node(jax.lax.axis_index(MAPPED), positioned)
    pairs = zip(results, joined, strict=True)
    return [x if held is None else conversions.unshard(x, held) for x, held in pairs]


def bind_in_body(equation: JaxprEqn, operands: Sequence[Any], nodes: Nodes) -> Sequence[Any]:
    """Evaluates an equation of a map's body, where types do not tell what varies."""
    name = equation.primitive.name
    if name == "pvary":
        return operands
    if name != "sharding_constraint":
        equation = shardings.without_types(equation)
    equation = _rename_axis(equation, nodes.axis_name)
    if name == "psum_invariant":
        return jax.lax.psum(list(operands), equation.params["axes"])
    if can_be_batched(equation):
        return jaxprs.bind(equation, operands)
    return jax.custom_batching.sequential_vmap(lambda *x: jaxprs.bind(equation, x))(*operands)


def can_be_batched(equation: JaxprEqn) -> bool:
    """Tells whether ``jax.vmap`` takes an equation; its rule for `ragged_dot` refuses most uses."""
    has_rule = equation.primitive in batching.fancy_primitive_batchers
    return has_rule and not equation.primitive.name.startswith("ragged_dot")


def _rename_axis(equation: JaxprEqn, axis_name: str) -> JaxprEqn:
    """Lets a collective over the slow axis run over the positions inside a node."""
    options = dict(equation.params)
    for key in options.keys() & {"axes", "axis_name"}:
        if options[key] == axis_name:
            options[key] = _POSITIONS
        elif isinstance(options[key], tuple):
            options[key] = tuple(_POSITIONS if x == axis_name else x for x in options[key])
    return equation.replace(params=options)


def _find_blocks(nodes: Nodes, variable: Any, spec: jax.P) -> Distribution | None:
    """Tells how a spec deals an array to the positions on the slow axis; None if it does not."""
    for dimension, names in enumerate(spec):
        axes = annotations.as_axes(names)
        if nodes.axis_name in axes:
            outer = axes[: axes.index(nodes.axis_name) + 1]
            num_blocks = math.prod(nodes.mesh.shape[axis] for axis in outer)
            block = shape_of(variable)[dimension] // num_blocks
            return Distribution(Kind.SHARDED, dimension, block)
    return None


def _to_positions(nodes: Nodes, array: Any, held: Distribution | None) -> jax.Array:
    array = jnp.asarray(array)
    return array if held is None else conversions.partition(array, held, nodes.num_positions)


def _inside_node(nodes: Nodes, spec: jax.P, is_stacked: bool) -> jax.P:
    """Returns the spec of an array [nodes?, positions?, ...]."""
    has_positions = any(annotations.restrict(spec, (nodes.axis_name,)))
    leading = [nodes.axis_name] * is_stacked + [None] * has_positions
    return jax.P(*leading, *annotations.restrict(spec, nodes.inner_axes))
