"""Keeps CPUs from loading compiled programs whose collectives would run out of order.

XLA orders the collectives of a CPU's program by a resource that they all share. When it loads a
stored program, each branch and each loop body gets a resource of its own. Devices may then enter
collectives in different orders: they hang, or silently receive the array of another collective.
"""

import jax

from ..jax_tools import jax_cache
from ..wire import hlo, volume

# Programs that fail so with jax 0.10.2 are right with 0.12.1; releases in between are not trusted.
_LOADING_KEEPS_ORDER = jax.__version_info__ >= (0, 12, 1)


def survives_loading(compiled: jax.stages.Compiled) -> bool:
    """Returns whether a program for CPUs keeps the order of its collectives if it is stored."""
    if _LOADING_KEEPS_ORDER:
        return True
    program = hlo.read(compiled)
    nested = [body for name, body in program.computations.items() if name != program.entry]
    return not any(volume.is_collective(x) for body in nested for x in body.instructions)


def disable_unsafe_cache(mesh: jax.sharding.AbstractMesh) -> None:
    """Turns JAX's compilation cache off for this process, if programs for `mesh` may lose order.

    Call it before such a program is compiled. JAX has no switch for a single program.
    """
    if _LOADING_KEEPS_ORDER:
        return
    device = mesh.abstract_device
    if mesh.size > 1 and device is not None and device.device_kind == "cpu":
        jax_cache.turn_off(
            "this jax may reorder the collectives of a stored program for several CPUs; with jax "
            "0.12.1 or newer the cache stays on"
        )
