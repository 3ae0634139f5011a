"""The ``jax.vmap`` axes over the replicas that run on one device.

If all replicas of an axis are on one device, it is an ordinary `vmap` axis. If several devices have
several replicas each, `shared_devices` maps those of a device over `LOCAL_AXIS`.
"""

import contextvars
from collections.abc import Callable
from typing import Any

import jax

LOCAL_AXIS = "gossamer.on_one_device"
_SIMULATED_AXES = contextvars.ContextVar[tuple[str, ...]]("simulated_axes", default=())
# The mesh on which `separate_devices` pretends that no replicas share a device. Unlike a context
# variable, it is a part of the keys of JAX's caches. Creating it makes every jitted function
# compile again, so that happens here, with the first transform.
SEPARATE_MESH = jax.make_user_context(None)


def are_shared() -> bool:
    """Whether the replica being traced shares its device with other replicas."""
    try:
        jax.lax.axis_size(LOCAL_AXIS)
    except NameError:  # JAX's error for an axis that nothing maps
        return False
    return True


def list_local_axes() -> tuple[str, ...]:
    """Lists the ``jax.vmap`` axes over the replicas on the device of the one being traced."""
    return _SIMULATED_AXES.get() + (LOCAL_AXIS,) * are_shared()


def simulate_learners(
    function: Callable[..., Any], num_learners: int, axis_name: str
) -> Callable[..., Any]:
    """Maps a per-replica function over an axis whose replicas are all on one device."""

    def run_replica(*arguments: Any) -> Any:
        token = _SIMULATED_AXES.set((*_SIMULATED_AXES.get(), axis_name))
        try:
            return function(*arguments)
        finally:
            _SIMULATED_AXES.reset(token)

    return jax.vmap(run_replica, axis_name=axis_name, axis_size=num_learners)
