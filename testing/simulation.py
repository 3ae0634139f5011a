"""Devices that the CPU simulates."""

import jax

from ..core.jax_tools import simulated_devices


def simulate_devices(number: int = 8) -> None:
    """Makes JAX simulate at least `number` CPU devices.

    Call this function before creating any JAX array. A test suite can then build device meshes of
    several sizes. JAX's default backend does not change. XLA also gets two threads for each device,
    without which a training loop can hang, unless you have set ``PJRT_NPROC`` or ``NPROC``.

    Example:
        >>> gossamer.testing.simulate_devices(8)
        >>> len(jax.devices("cpu")) >= 8
        True
    """
    if number < 1:
        raise ValueError(f"`number` must be at least 1, got {number}.")
    if (simulated_devices.count_requested() or 1) >= number:
        simulated_devices.reserve_threads()
        return
    try:
        simulated_devices.request(number)
    except RuntimeError:  # JAX's answer once it has made its devices
        if (present := len(jax.devices("cpu"))) < number:
            raise ValueError(
                f"cannot simulate {number} CPU devices, because JAX is already initialized with "
                f"{present}. Call `gossamer.testing.simulate_devices()` before creating any JAX "
                "array, for example at the top of conftest.py, or start Python with "
                f"JAX_NUM_CPU_DEVICES={number}."
            ) from None
