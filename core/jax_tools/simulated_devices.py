"""CPU devices that stand in for accelerators, and the threads that XLA needs to run them.

XLA's CPU client has one thread for each core or device, whichever is more. A device that waits in a
collective blocks its thread. If a loop dispatches steps without waiting for them, jax 0.10.2 can
block all threads, and aborts the process after 40 seconds.
"""

import os
import re

import jax

from ..guards import resources

_THREAD_VARIABLES = "PJRT_NPROC", "NPROC"  # XLA reads the first that is set, when JAX starts
_THREADS_PER_DEVICE = 2  # With this many, none of the guides' loops hung in 1,000 steps.


def count_requested() -> int | None:
    """Returns how many CPU devices the program has asked for; JAX's option overrides XLA's."""
    if (configured := jax.config.values["jax_num_cpu_devices"]) >= 0:
        return configured
    in_flags = re.findall(r"host_platform_device_count=(\d+)", os.environ.get("XLA_FLAGS", ""))
    return int(in_flags[-1]) if in_flags else None


def request(number: int) -> None:
    """Asks for CPU devices, and for their threads.

    Raises:
        RuntimeError: if JAX has already created another number of devices.
    """
    jax.config.update("jax_num_cpu_devices", number)
    reserve_threads()


def reserve_threads() -> None:
    """Gives XLA enough threads for the requested CPU devices, unless the user has set a number."""
    num_devices = count_requested() or 1
    num_threads = _THREADS_PER_DEVICE * num_devices
    is_set_by_user = any(name in os.environ for name in _THREAD_VARIABLES)
    if num_devices > 1 and num_threads > resources.count_cores() and not is_set_by_user:
        # Unlike `os.environ`, this is not taken for the user's value by a later call, and is not
        # copied into the environments that a program builds for its subprocesses.
        os.putenv(_THREAD_VARIABLES[0], str(num_threads))
