"""Finds the parameters that an optimizer freezes, and the optimizer state that is never used.

Optax offers several ways to mask parameters. With all of them, the elements of a frozen parameter's
gradient never affect its update, so this module detects masks by data-flow analysis. Each function
accepts the jaxpr of an optimizer update, which maps (gradients, state, parameters) to (updates, new
state).
"""

from collections.abc import Collection
from typing import Any, NamedTuple

from jax.extend.core import JaxprEqn

from . import influence
from .partitioning.distributions import size_of


class Reach(NamedTuple):
    """The gradients that reach each result, in any number of updates; bit i is gradient i."""

    updates: list[int]
    state: list[int]


def follow_gradients(update: Any, num_weights: int, *, through_norms: bool) -> Reach:
    """Follows the gradients elementwise, or also through reductions to a single number."""
    gradients = [1 << i for i in range(num_weights)]
    pairs = zip(gradients, update.in_avals, strict=False)
    of_scalars = influence.union(bit for bit, array in pairs if array.size == 1)

    def rule(equation: JaxprEqn, bits: int) -> int:
        name = equation.primitive.name
        is_reduction = name.startswith("reduce_") or name == "dot_general"
        is_norm = is_reduction and size_of(equation.outvars[0]) == 1
        return bits & of_scalars if is_norm and not through_norms else bits

    def turn(results: list[int]) -> list[int]:
        inputs = [*gradients, *results[num_weights:], *[0] * num_weights]
        return influence.follow(update, inputs, rule)

    results = influence.repeat(turn, [0] * len(update.out_avals))
    return Reach(results[:num_weights], results[num_weights:])


def find_idle_state(update: Any, num_weights: int, candidates: Collection[int]) -> set[int]:
    """Returns those of some positions in the state that influence no update and no other state."""
    idle = set(candidates)
    if not idle:
        return idle
    state = [(i in idle) << i for i in range(len(update.out_avals) - num_weights)]
    results = influence.follow(update, [*[0] * num_weights, *state, *[0] * num_weights])
    while True:
        read = influence.union(x for i, x in enumerate(results, -num_weights) if i not in idle)
        needed = {i for i in idle if read >> i & 1}
        if not needed:
            return idle
        idle -= needed
