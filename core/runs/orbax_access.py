"""Opens orbax for one process or for all, and knows which paths and types it accepts.

orbax is imported inside the functions, because that takes long.
"""

import functools
import math
import os
from collections.abc import Callable
from typing import Any

import jax
import jax.numpy as jnp

from ..guards import paths
from .checkpoint_folder import Location, is_in_bucket


def open_orbax() -> Any:
    """Returns an orbax checkpointer that involves no other process."""
    from orbax import checkpoint as orbax

    single_process = orbax.options.MultiprocessingOptions(
        primary_host=jax.process_index(), active_processes={jax.process_index()}
    )
    return orbax.Checkpointer(_make_handler(single_process), multiprocessing_options=single_process)


def open_collective_orbax(
    seconds: float, wait_for_all: Callable[[], object], barrier_name: str | None
) -> Any:
    """Returns an orbax checkpointer of all processes, which writes in the background.

    Args:
        seconds: the time after which a write fails.
        wait_for_all: the barrier after writing. orbax's own would wait out its timeout for a
            process whose write has failed, and no other save could begin meanwhile.
        barrier_name: if given, the barriers before writing use the coordinator under this unique
            name, and no device.
    """
    from orbax import checkpoint as orbax

    def barrier(*, key: str, timeout_ms: int) -> None:  # orbax requires this signature
        wait_for_all()

    all_processes = orbax.options.MultiprocessingOptions()
    if barrier_name is not None:
        all_processes = orbax.options.MultiprocessingOptions(
            active_processes=set(range(jax.process_count())), barrier_sync_key_prefix=barrier_name
        )
    options = orbax.AsyncOptions(timeout_secs=math.ceil(seconds), barrier_sync_fn=barrier)
    return orbax.AsyncCheckpointer(
        _make_handler(all_processes), async_options=options, multiprocessing_options=all_processes
    )


def _make_handler(multiprocessing_options: Any) -> Any:
    from orbax import checkpoint as orbax

    options = orbax.CompositeOptions(multiprocessing_options=multiprocessing_options)
    return orbax.CompositeCheckpointHandler(composite_options=options)


def can_store(dtype: Any) -> bool:
    """Returns whether orbax accepts arrays of a type; it lacks a few, such as uint4."""
    return jnp.issubdtype(dtype, jax.dtypes.prng_key) or _is_type_of_tensorstore(dtype.name)


@functools.cache
def _is_type_of_tensorstore(name: str) -> bool:
    """Whether TensorStore, in which orbax stores arrays, knows the dtype of this name."""
    import tensorstore

    try:
        tensorstore.dtype(name)
    except ValueError:
        return False
    return True


def for_orbax(checkpoint: Location) -> str:
    """Returns a checkpoint's path in a form that orbax accepts: absolute, and not a pattern."""
    if is_in_bucket(checkpoint):
        return os.fspath(checkpoint)
    return os.path.join(paths.plain_path(os.path.realpath(checkpoint.parent)), checkpoint.name)
