"""Unrolled steps of a time-varying topology, compiled together so that communication overlaps.

A topology that changes chooses the mixing of a step by ``jax.lax.switch``, and what stands in a
branch cannot overlap with what stands outside: messages leave when the gradient is done, in either
order.  Here the whole step is the branch, gradient included, and inside it the topology is static.
Every distinct mixing of the period costs a copy of the step in the program, and its compilation: 3
for `topology.one_peer_exponential` of 8 learners, but 16 for a bank of 16 random rings.
"""

from collections.abc import Callable
from typing import Any

import jax

from ..jax_tools.trees import find
from . import gossip, mixing
from .mixing_matrix import Topology


def unroll(
    build: Callable[[Topology], Callable[..., Any]], topology: Topology, axis_name: str = "learner"
) -> Callable[..., Any]:
    """The step of a changing topology as a choice between steps of static ones.

    Its state must hold exactly one `gossip.MixState`.

    Args:
        build: gives the step for a topology, ``step(state, *arguments)``; called once for each
            distinct mixing, with a topology of period 1.
        topology: who averages with whom.
        axis_name: the axis of learners.

    Example:
        >>> from gossamer.core.gossip.unroll import unroll
        >>> loss = lambda weights, batch, key: (jnp.mean((batch @ weights - 1) ** 2), {})
        >>> def build(graph):
        ...     optimizer = gossamer.dpsgd(optax.sgd(0.1), graph)
        ...     return gossamer.train_step(loss, optimizer, axis_name="learner")
        >>> number = jax.device_count()
        >>> step = unroll(build, gossamer.topology.one_peer_exponential(number))
        >>> step = gossamer.parallelize(step, number, engine="shard_map")
    """

    def build_static(static):
        return build(Topology(topology.num_learners, (static,)))

    def step(state, *arguments):
        return mixing.choose(build_static, topology, _count(state), axis_name)(state, *arguments)

    return step


def _count(state: Any) -> jax.Array:
    """The number of the mixing step, from wherever in the state it is."""
    mix_states = find(state, gossip.MixState)
    if len(mix_states) != 1:
        raise ValueError(
            "`state` must hold the state of exactly one `gossip.mix` transform, got "
            f"{len(mix_states)}. `unroll` reads that transform's step counter to select the "
            "current mixing matrix, so the optimizer must contain one `mix` or `dpsgd`. With "
            "several time-varying topologies, run the training step without `unroll`."
        )
    return mix_states[0].step
