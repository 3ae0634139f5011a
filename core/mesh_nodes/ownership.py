"""Finds which parameters and optimizer state arrays differ between nodes.

The analysis starts from the gradients, which differ between nodes, and follows them through the
jaxpr of the optimizer update. The result of an all-reduce or all-gather is identical on all nodes,
as is any array computed only from identical arrays. Optimizers therefore need not declare which of
their arrays are replicated.

``jax.vmap`` uses the same rules to decide which arrays are batched. Applying the rules directly to
the jaxpr avoids retracing the optimizer for each candidate set of per-node arrays.
"""

from typing import Any, NamedTuple

from jax.extend.core import JaxprEqn, jaxprs_in_params

from ..jax_tools import annotations, jaxprs
from . import influence

_SHARING = {"psum", "pmax", "pmin", "all_gather"}  # give all nodes one result
_PARTING = {"axis_index", "all_to_all", "reduce_scatter"}  # give each node another


class Ownership(NamedTuple):
    """What each node has for itself when it runs an optimizer, with a flag for each array."""

    state: list[bool]
    weights: list[bool]


def find_ownership(
    update: Any, num_weights: int, axis_name: str, *, weights_together: bool = False
) -> Ownership:
    """Follows gradients that differ through any number of updates.

    Args:
        update: the jaxpr from gradients, state and weights to updates and the new state.
        num_weights: the number of arrays of weights.
        axis_name: by which the optimizer knows the nodes.
        weights_together: whether all weights count as differing once one does.
    """

    def is_one_of(collectives: set[str], equation: JaxprEqn) -> bool:
        if equation.primitive.name not in collectives:
            return False
        axes = equation.params.get("axes") or equation.params["axis_name"]
        return axis_name in annotations.as_axes(axes)

    def rule(equation: JaxprEqn, differs: int) -> int:
        if is_one_of(_SHARING, equation):
            return False
        # Any other program inside an equation, such as a linear solver's, may part the nodes too.
        nested = (x for body in jaxprs_in_params(equation.params) for x in jaxprs.walk(body))
        return differs or any(is_one_of(_PARTING, x) for x in (equation, *nested))

    def after_update(differ: list[int]) -> list[int]:
        weights, state = differ[:num_weights], differ[num_weights:]
        results = influence.follow(update, [1] * num_weights + state + weights, rule)
        if weights_together:
            results[:num_weights] = [any(results[:num_weights])] * num_weights
        return results

    differ = list(map(bool, influence.repeat(after_update, [0] * len(update.out_avals))))
    return Ownership(differ[num_weights:], differ[:num_weights])
