"""Evaluates the parts of a jaxpr that can be computed when only some of its inputs are known.

None represents an unknown array. The evaluator is meant for the cheap bookkeeping around an
optimizer update, such as a moving average of the parameters. It therefore also returns None for
matmuls, convolutions, collectives and operations with side effects.
"""

from collections.abc import Callable, Sequence
from typing import Any

import jax
from jax.extend.core import JaxprEqn, jaxprs_in_params

from ..jax_tools import jaxprs
from ..jax_tools.jaxprs import CONVOLUTIONS
from .mapping import Nodes
from .partitioning import shardings

LAYERS = {"dot_general", *CONVOLUTIONS}
# Returns the results of an equation that has a rule of its own, and None for others.
Override = Callable[[JaxprEqn, list[Any]], list[Any] | None]


def evaluate(jaxpr: Any, inputs: Sequence[Any], nodes: Nodes, override: Override) -> list[Any]:
    """Returns the results of a jaxpr, for inputs that all nodes share on automatic axes."""

    def of_body(body: Any, operands: list[Any]) -> list[Any]:
        return evaluate(body, operands, nodes, override)

    def run(equation: JaxprEqn, operands: list[Any]) -> Sequence[Any]:
        name, options = equation.primitive.name, equation.params
        if (results := override(equation, operands)) is not None:
            return results
        if (body := jaxprs.called_jaxpr(equation)) is not None:
            return of_body(body, operands)
        if name == "cond" and operands[0] is not None and not options.get("branches_platforms"):
            branches = [of_body(branch, operands[1:]) for branch in options["branches"]]
            return [_select(operands[0], each) for each in zip(*branches, strict=True)]
        if name == "scan":
            return _scan(of_body, options, operands)
        is_plain = not (name in LAYERS or equation.effects or [*jaxprs_in_params(options)])
        if is_plain and not jaxprs.names_an_axis(equation) and _are_known(operands):
            return shardings.bind(equation, operands, nodes, is_whole=True)
        return [None] * len(equation.outvars)

    def on_mesh(equation: JaxprEqn, operands: list[Any]) -> Sequence[Any]:
        with jax.sharding.use_abstract_mesh(nodes.mesh.abstract_mesh):
            return run(equation, operands)

    return jaxprs.interpret(jaxpr, inputs, on_mesh, lambda _, x: shardings.forget_type(x, nodes))


def evaluate_state(
    update: Any, state: list[Any], weights: list[Any], moves: list[Any], nodes: Nodes
) -> list[Any]:
    """Returns what is known of an optimizer's next state without the gradients.

    Args:
        update: the jaxpr from gradients, state and weights to updates and the new state.
        state: the arrays of the state.
        weights: the weights before the update.
        moves: the updates, for transforms that apply them to see the new weights.
        nodes: the slow axis.
    """
    move_of = {id(x): move for x, move in zip(weights, moves, strict=True) if x is not None}
    casts = []  # keeps them alive, so that their identities stay unique

    def apply_updates(equation: JaxprEqn, operands: list[Any]) -> list[Any] | None:
        known = [x for x in operands if x is not None]
        if len(known) != 1 or (move := move_of.get(id(known[0]))) is None:
            return None
        if equation.primitive.name == "convert_element_type":
            casts.append(known[0].astype(equation.params["new_dtype"]))
            move_of[id(casts[-1])] = move
            return casts[-1:]
        if equation.primitive.name == "add":
            return [known[0] + move.astype(known[0].dtype)]
        return None

    inputs = [*[None] * len(weights), *state, *weights]
    return evaluate(update, inputs, nodes, apply_updates)[len(weights) :]


def _are_known(arrays: Sequence[Any]) -> bool:
    return all(array is not None for array in arrays)


def _select(index: Any, alternatives: Sequence[Any]) -> Any:
    return jax.lax.select_n(index, *alternatives) if _are_known(alternatives) else None


def _scan(of_body: Callable[..., list[Any]], options: Any, operands: list[Any]) -> list[Any]:
    constants, carry, scanned = jaxprs.split_scan(options, operands)

    def where_known(arrays: list[Any], pattern: list[Any]) -> list[Any]:
        return [None if x is None else array for array, x in zip(arrays, pattern, strict=False)]

    def iterate(carry: list[Any], slices: list[Any]) -> tuple[list[Any], list[Any]]:
        results = of_body(options["jaxpr"], constants + carry + slices)
        return where_known(results, carry), results[len(carry) :]

    # What becomes unknown in one iteration is unknown in the next.
    slices = jax.tree.map(lambda x: jax.ShapeDtypeStruct(x.shape[1:], x.dtype), scanned)
    while True:
        after, _ = jax.eval_shape(iterate, carry, slices)
        if jax.tree.structure(after) == jax.tree.structure(carry):
            break
        carry = where_known(carry, after)
    carry, stacked = jax.lax.scan(iterate, carry, scanned, options["length"], options["reverse"])
    return [*carry, *stacked]
