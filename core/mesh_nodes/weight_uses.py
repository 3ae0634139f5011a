"""Tells each `diloco` optimizer in a traced training step how the model uses each parameter.

`diloco` uses this information to recognize hidden-layer matrices. An optimizer is called after the
model, and normally cannot inspect the model's computation. Under `per_node`, however, the optimizer
update is a single jaxpr equation that is evaluated only after the whole step has been traced. This
module analyzes the step's jaxpr, and attaches the result to the update equation.
"""

import dataclasses
from collections.abc import Collection, Sequence
from typing import Any

import jax.numpy as jnp
from jax.extend.core import JaxprEqn

from ..gradient_compression import matrix_uses
from ..jax_tools import jaxprs, paths
from ..jax_tools.paths import Path
from . import state
from .partitioning.update_call import UpdateCall, find_calls, update_p


def attach(jaxpr: Any, inputs: Sequence[Path], batch: Collection[Path]) -> Any:
    """Returns a step whose updates know the uses of their weights.

    Args:
        jaxpr: the closed jaxpr of the step.
        inputs: the paths of its arguments, in their order.
        batch: the paths of the examples; empty if the step makes its own.
    """
    calls = [call for call in find_calls(jaxpr) if call.is_diloco]
    if not calls:
        return jaxpr
    names = {name for call in calls for name in call.names}
    weights, examples = set(), set()
    for position, (path, array) in enumerate(zip(inputs, jaxpr.in_avals, strict=True)):
        if state.is_in_state(path):
            continue
        # Frozen weights count too: an adapter is hidden if a frozen head follows it.
        is_trained = any(path[start:] in names for start in range(len(path) + 1))
        is_weight = path not in batch and (is_trained or bool(batch))
        is_float = jnp.issubdtype(array.dtype, jnp.floating)
        (weights if is_weight and is_float else examples).add(position)

    reader = matrix_uses.Reader(jaxpr, weights, examples, update_p)
    uses = reader.list_uses()
    informed: dict[UpdateCall, UpdateCall] = {}
    for equation, positions in reader.updates:
        call = equation.params["call"]
        of_weights = zip(call.names, (positions[index] for index in call.weights), strict=False)
        by_name = {paths.show(name): uses[x] for name, x in of_weights if x in uses}
        informed.setdefault(call, dataclasses.replace(call, uses=by_name))

    def inform(equation: JaxprEqn) -> JaxprEqn:
        if equation.primitive is not update_p:
            return equation
        call = equation.params["call"]
        return equation.replace(params={"call": informed.get(call, call)})

    return jaxprs.rewrite(jaxpr, inform)
