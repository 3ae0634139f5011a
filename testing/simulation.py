"""Devices that the CPU simulates."""

import os
import re

import jax


def simulate_devices(number: int = 8) -> None:
    """Makes JAX simulate at least `number` CPU devices.

    Call this function before creating any JAX array. A test suite can then build device meshes of
    several sizes. JAX's default backend does not change.

    Example:
        >>> gossamer.testing.simulate_devices(8)
        >>> len(jax.devices("cpu")) >= 8
        True
    """
    if number < 1:
        raise ValueError(f"`number` must be at least 1, got {number}.")
    if _count_chosen() >= number:
        return
    try:
        jax.config.update("jax_num_cpu_devices", number)
    except RuntimeError:  # JAX's answer once it has made its devices
        if (present := len(jax.devices("cpu"))) < number:
            raise ValueError(
                f"cannot simulate {number} CPU devices, because JAX is already initialized with "
                f"{present}. Call `gossamer.testing.simulate_devices()` before creating any JAX "
                "array, for example at the top of conftest.py, or start Python with "
                f"JAX_NUM_CPU_DEVICES={number}."
            ) from None


def _count_chosen() -> int:
    """Returns how many devices the program has asked for; JAX's option overrides XLA's."""
    if (configured := jax.config.values["jax_num_cpu_devices"]) >= 0:
        return configured
    in_flags = re.findall(r"host_platform_device_count=(\d+)", os.environ.get("XLA_FLAGS", ""))
    return int(in_flags[-1]) if in_flags else 1
