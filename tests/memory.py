"""Keeps a test process small: JAX holds on to every program that it has traced or compiled."""

import gc
from pathlib import Path

import jax

from gossamer.core.training.host_memory import release_freed_memory

# A process has 0.7 GB after collecting, and the largest test of the first tier adds as much again.
MOST_GROWTH_MEGABYTES = 250
MOST_PROGRAMS = 2500  # each takes several of the 65,530 memory maps that Linux allows a process


class Programs:
    """Tells when the programs of past tests take too much room, and forgets them."""

    def __init__(self):
        self._megabytes_without = _measure_megabytes()

    def are_too_many(self):
        has_grown = _measure_megabytes() > self._megabytes_without + MOST_GROWTH_MEGABYTES
        return has_grown or len(jax.devices()[0].client.live_executables()) > MOST_PROGRAMS

    def forget(self):
        """Those that are needed again come from the cache folder."""
        jax.clear_caches()
        gc.collect()
        release_freed_memory()
        self._megabytes_without = _measure_megabytes()


def _measure_megabytes():
    """The resident memory of this process on Linux; elsewhere 0."""
    status = Path("/proc/self/status")
    return (
        int(status.read_text().partition("VmRSS:")[2].split()[0]) / 1024 if status.exists() else 0
    )
