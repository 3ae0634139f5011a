"""Batched runs of a sampler over temperatures and replicas."""

import functools
from collections.abc import Callable
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np

from ..model.model import SpinModel
from ..model.pattern import stagger
from ..samplers.sampler import Sampler, State, require_ergodic
from .observables import Snapshot, ordered_component, snapshot


def start(
    sampler: Sampler, key: jax.Array, temperatures: Any, replicas: int = 1, how: str = "random"
) -> Any:
    """States at temperatures ``[num]`` with independent replicas.

    Args:
        sampler: of the states.
        key: random key.
        temperatures: ``[num]``, K.
        replicas: at each temperature.
        how: "random", "up", "plane"; "order", as the couplings ask for; or "both", by turns in
            order and at random, which reveals runs that do not equilibrate.

    Returns:
        A state with leaves ``[num, replicas, ...]``.
    """
    require_ergodic(sampler)
    temperatures = jnp.atleast_1d(jnp.asarray(temperatures, jnp.float32))
    keys = jax.random.split(key, (len(temperatures), replicas))

    def begin(how: str) -> Any:
        start = _ordered(sampler.model) if how == "order" else how
        sampler.init(key, temperatures[0], start)  # complains where an argument is wrong

        def one(key: jax.Array, temperature: jax.Array) -> Any:
            state = sampler.init(key, temperature, start)
            if how != "order" or not isinstance(state, State):
                return state
            signs = jnp.asarray(stagger(sampler.model)[-len(state.spins) :], state.spins.dtype)
            return state._replace(spins=state.spins * signs)

        return jax.jit(jax.vmap(jax.vmap(one, (0, None))))(keys, temperatures)

    if how != "both":
        return begin(how)
    turns = np.arange(replicas) % 2 == 0

    def choose(order: jax.Array, random: jax.Array) -> jax.Array:
        return jnp.where(turns.reshape((-1,) + (1,) * (order.ndim - 2)), order, random)

    return jax.tree.map(choose, begin("order"), begin("random"))


def _ordered(model: SpinModel) -> str:
    return "plane" if ordered_component(model) == "plane" else "up"


def advance(
    sampler: Sampler, *, measurements: int, sweeps: int = 1
) -> Callable[[jax.Array, Any], tuple[Any, Snapshot]]:
    """A jitted function that continues states and measures them, `sweeps` steps apart.

    Returns:
        ``(key, states) -> (states, series)`` for states ``[num, replicas, ...]`` of `start`; the
        leaves of the `Snapshot` have the shape ``[num, replicas, measurements, ...]``.
    """

    def one(key: jax.Array, state: Any) -> tuple[Any, Snapshot]:
        def measure(state: Any, key: jax.Array):
            state, _ = jax.lax.scan(
                lambda carry, each: sampler.step(each, carry), state, jax.random.split(key, sweeps)
            )
            return state, snapshot(sampler.model, state.spins)

        return jax.lax.scan(measure, state, jax.random.split(key, measurements))

    @functools.partial(jax.jit, donate_argnums=1)
    def run(key: jax.Array, states: Any) -> tuple[Any, Snapshot]:
        shape = states.temperature.shape
        return jax.vmap(jax.vmap(one))(jax.random.split(key, shape), states)

    return run
