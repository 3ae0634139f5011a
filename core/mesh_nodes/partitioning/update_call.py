"""Defines the JAX primitive that represents an `across_nodes` optimizer update in a traced step.

The whole update appears as a single jaxpr equation, which only `per_node` can evaluate.
"""

import dataclasses
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from typing import Any

import jax
from jax.extend.core import Primitive, jaxprs_in_params
from jax.interpreters import ad, batching

from ...gradient_compression.matrix_uses import Use
from ...jax_tools.paths import Arrays, Path
from ..mapping import Nodes


@dataclasses.dataclass(frozen=True, eq=False)
class UpdateCall:
    """One call of an optimizer of `across_nodes`.

    Its operands are the gradients, the state, its count of skipped gradients if it has one, the
    weights, further arguments and the state's `node_steps`, in this order. Its results, the
    updates and the new state, have the types of the first operands.
    """

    nodes: Nodes
    # From the operands and `uses` to the results, on one node, inside `jax.vmap`.
    run: Callable[[Sequence[jax.Array], Mapping[str, Use]], list[jax.Array]]
    average: Callable[[Arrays], Arrays]  # see `Exchange.average`
    trace: Callable[[], Any]  # see `survey.trace_update`
    names: tuple[Path, ...]  # of the weights
    gradient_bytes: tuple[int, ...]  # of each; 0 for one that the optimizer does not read
    operands_vary: tuple[bool, ...]  # whether each may differ between the nodes
    results_vary: tuple[bool, ...]
    weights: range  # their positions among the operands
    period: int  # updates from one exchange to the next
    is_diloco: bool  # see `Survey`
    inertia: dict[Path, Path]  # see `anchors.find_inertia`
    followers: frozenset[Path]  # see `Sharing`
    uses: Mapping[str, Use] = dataclasses.field(default_factory=dict)  # see `weight_uses`

    @property
    def has_early_means(self) -> bool:
        """Tells whether the nodes' weights are also averaged before the first exchange."""
        return not self.is_diloco

    @property
    def num_gradients(self) -> int:
        """The number of arrays of weights."""
        return len(self.names)

    @property
    def weights_vary(self) -> bool:
        """Tells whether each node has weights of its own, as with local steps and gossip."""
        return any(self.results_vary[: self.num_gradients])


def _refuse_transformation(*operands: Any, call: UpdateCall) -> Any:
    raise ValueError(
        "the `update` of an `across_nodes` optimizer cannot be called inside `jax.vmap`, "
        "`jax.grad` or `jax.shard_map`. Call it directly in the step function, or in one of the "
        "step's loops or conditional branches."
    )


update_p = Primitive("update_across_nodes")
update_p.multiple_results = True
update_p.def_abstract_eval(lambda *types, call: types[: len(call.results_vary)])
ad.primitive_jvps[update_p] = _refuse_transformation
batching.fancy_primitive_batchers[update_p] = _refuse_transformation


def find_calls(jaxpr: Any) -> Counter[UpdateCall]:
    """Counts the updates of a jaxpr, at any depth; those in a scan once for each iteration."""
    calls: Counter[UpdateCall] = Counter()
    for equation in jaxpr.eqns:
        if equation.primitive is update_p:
            calls[equation.params["call"]] += 1
        for inner in jaxprs_in_params(equation.params):
            for call, times in find_calls(inner).items():
                if equation.primitive.name == "shard_map":
                    _refuse_transformation(call=call)
                calls[call] += times * equation.params.get("length", 1)
    return calls
