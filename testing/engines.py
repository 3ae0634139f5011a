"""An assertion for steps that are written for one worker, as under ``pmap`` or ``shard_map``."""

import functools
from collections.abc import Callable
from typing import Any

import jax

from ..core.learners import parallelize
from . import movement, results


def assert_same_on_devices(
    train: Callable[[Callable[..., Any]], Any],
    num_workers: int,
    *,
    axis_name: str = "learner",
    rtol: float = results.RTOL,
    atol: float = results.ATOL,
) -> None:
    """Asserts that training has the same results under ``vmap``, ``shard_map`` and ``pmap``.

    The returned weights must also agree to within 5% of the distance that training moved them.

    Args:
        train: a function ``train(wrap)`` that runs ``wrap(step)`` for a few training steps and
            returns a pytree of results. The wrapped step's inputs and outputs have a leading axis
            with one entry per data-parallel replica.
        num_workers: the number of replicas. Each replica needs a separate device.
        axis_name: the name of the replica axis.
        rtol: the relative tolerance for floating-point results. The default is loosened if any
            result is in half precision.
        atol: the absolute tolerance for floating-point results. The default is loosened if any
            result is in half precision.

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
    start = movement.Start(num_replica_axes=1)

    def observe(engine: Any) -> results.Results:
        @functools.cache
        def wrap(step: Callable[..., Any]) -> Callable[..., Any]:
            mapped = parallelize(step, num_workers, engine=engine, axis_name=axis_name)
            return start.record(mapped) if engine == "vmap" else mapped

        with jax.default_matmul_precision("highest"):
            observed = results.collect(train(wrap))
        if not observed or not wrap.cache_info().misses:
            raise ValueError(
                "`train` must call `wrap(step)` on its training step, and return a non-empty "
                "pytree of results to compare."
            )
        return observed

    expected = observe("vmap")
    relative, absolute = results.choose_tolerances(expected, rtol, atol)
    for engine in "shard_map", "pmap":
        complaint = f"the run under {engine} differs from the one under vmap"
        actual = observe(engine)
        results.assert_close(actual, expected, complaint, rtol=relative, atol=absolute)
        movement.assert_same_movement(actual, expected, start, complaint, rtol=rtol, atol=atol)
