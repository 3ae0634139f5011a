"""An assertion for steps that are written for one worker, as under ``pmap`` or ``shard_map``."""

import functools
from collections.abc import Callable
from typing import Any

import jax

from ..core.learners import parallelize
from . import results


def assert_same_on_devices(
    train: Callable[[Callable[..., Any]], Any],
    num_workers: int,
    *,
    axis_name: str = "learner",
    rtol: float = results.RTOL,
    atol: float = results.ATOL,
) -> None:
    """Fails unless a run gives the same results under ``vmap``, ``shard_map`` and ``pmap``.

    Args:
        train: a function ``train(wrap)`` that takes a few steps of ``wrap(step)``, and returns a
            tree of results. The wrapped step's arrays have a leading axis of workers.
        num_workers: the number of workers; each needs a device.
        axis_name: the name of their axis.
        rtol: the relative tolerance of floats; the default widens for half precision.
        atol: their absolute tolerance, likewise.

    Example:
        >>> gossamer.testing.simulate_devices(2)
        >>> optimizer = gossamer.dpsgd(optax.sgd(0.1), gossamer.topology.ring(2))
        >>> def step(params, state, gradient):
        ...     updates, state = optimizer.update(gradient, state, params)
        ...     return optax.apply_updates(params, updates), state
        >>> def train(wrap):
        ...     state = gossamer.replicate(optimizer.init(jnp.zeros(2)), 2)
        ...     return wrap(step)(jnp.eye(2), state, jnp.ones((2, 2)))
        >>> gossamer.testing.assert_same_on_devices(train, 2)
    """
    __tracebackhide__ = True

    def observe(engine: Any) -> results.Results:
        @functools.cache
        def wrap(step: Callable[..., Any]) -> Callable[..., Any]:
            return parallelize(step, num_workers, engine=engine, axis_name=axis_name)

        with jax.default_matmul_precision("highest"):
            observed = results.collect(train(wrap))
        if not observed or not wrap.cache_info().misses:
            raise ValueError("`train` must call `wrap(step)`, and return the results to compare.")
        return observed

    expected = observe("vmap")
    rtol, atol = results.choose_tolerances(expected, rtol, atol)
    for engine in "shard_map", "pmap":
        complaint = f"the run under {engine} differs from the one under vmap"
        results.assert_close(observe(engine), expected, complaint, rtol=rtol, atol=atol)
