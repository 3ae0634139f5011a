"""Batched runs of a sampler over temperatures and replicas."""

import functools
from collections.abc import Callable
from typing import Any

import jax
import jax.numpy as jnp

from ....core.jax_tools.trees import run_once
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
    starts = ("order", "random") if how == "both" else (how,)

    def init_one(how: str, key: jax.Array, temperature: Any) -> Any:
        state = sampler.init(key, temperature, _ordered(sampler.model) if how == "order" else how)
        if how != "order" or not isinstance(state, State):
            return state
        signs = jnp.asarray(stagger(sampler.model)[-len(state.spins) :], state.spins.dtype)
        return state._replace(spins=state.spins * signs)

    def in_turn(key: jax.Array, is_even: jax.Array, temperature: jax.Array) -> Any:
        even, odd = (init_one(how, key, temperature) for how in (starts[0], starts[-1]))
        return jax.tree.map(functools.partial(jnp.where, is_even), even, odd)

    def begin(key: jax.Array, temperatures: jax.Array) -> Any:
        keys = jax.random.split(key, (len(temperatures), replicas))
        init_all = jax.vmap(jax.vmap(in_turn, (0, 0, None)), (0, None, 0))
        return init_all(keys, jnp.arange(replicas) % 2 == 0, temperatures)

    lowest = temperatures.min()
    jax.eval_shape(lambda: init_one(starts[0], key, lowest))  # complains where an argument is wrong
    return run_once(begin, key, temperatures)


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

    def run_one(key: jax.Array, state: Any) -> tuple[Any, Snapshot]:
        def measure(state: Any, key: jax.Array):
            state, _ = jax.lax.scan(
                lambda carry, subkey: sampler.step(subkey, carry),
                state,
                jax.random.split(key, sweeps),
            )
            return state, snapshot(sampler.model, state.spins)

        return jax.lax.scan(measure, state, jax.random.split(key, measurements))

    @functools.partial(jax.jit, donate_argnums=1)
    def run(key: jax.Array, states: Any) -> tuple[Any, Snapshot]:
        shape = states.temperature.shape
        return jax.vmap(jax.vmap(run_one))(jax.random.split(key, shape), states)

    return run
