"""Makes a mesh whose first axis joins machines, and finds that axis in any mesh."""

import contextlib
import math
import os
from collections.abc import Sequence
from typing import Any

import jax
import numpy as np
from jax.experimental import mesh_utils

from ..guards import user_warnings

DEFAULT_AXIS = "learner"  # of all transforms; in a mesh without it, it stands for the slow axis
_DATA_AXES = ("replica", "data", "batch", "dp")  # what programs call their data-parallel axis


def make_mesh(
    axis_shapes: Sequence[int],
    axis_names: Sequence[str],
    axis_types: Sequence[jax.sharding.AxisType] | None = None,
) -> jax.sharding.Mesh:
    """Makes a mesh as ``jax.make_mesh`` does, whose first axis joins the machines.

    A machine is a host of GPUs, a process on CPUs, or a slice of TPUs. After
    ``jax.distributed.initialize``, each position on that axis is a machine, a part of one, or
    several consecutive ones, which the next axes then join. A single machine takes its own devices.
    If it has too few, they are simulated on the CPU; for that, call this before JAX computes
    anything.

    Args:
        axis_shapes: the number of nodes, then the sizes of the axes inside a node.
        axis_names: a name for each axis.
        axis_types: by default automatic, as for ``jax.sharding.Mesh``, which suits a program with
            or without shardings. The default of ``jax.make_mesh`` is explicit.

    Example:
        >>> mesh = gossamer.make_mesh((1, 1), ("data", "fsdp"))
    """
    shape, names = tuple(axis_shapes), tuple(axis_names)
    if not shape or len(shape) != len(names) or min(shape) < 1:
        raise ValueError(
            f"`axis_shapes` must have a positive size for each of `axis_names`, got {shape} for "
            f'{names}; two machines of four devices are (2, 4), ("data", "fsdp").'
        )
    kinds = tuple(axis_types or [jax.sharding.AxisType.Auto] * len(shape))
    size = math.prod(shape)
    if not jax.distributed.is_initialized():
        _ask_for_cpu_devices(size)
    devices = jax.devices()
    machines = number_machines(devices)
    if not machines.any():
        mesh = jax.make_mesh(shape, names, kinds, devices=_enough_devices(size))
        _warn_of_idle_hosts(mesh, devices)
        return mesh

    by_machine = [list(np.array(devices)[machines == x]) for x in range(machines.max() + 1)]
    counts, node_size = list(map(len, by_machine)), size // shape[0]
    machines_hold_nodes = all(count % node_size == 0 for count in counts)
    nodes_hold_machines = shape[0] > 1 and len(set(counts)) == 1 and len(counts) % shape[0] == 0
    if size != len(devices) or not (machines_hold_nodes or nodes_hold_machines):
        raise ValueError(
            "`axis_shapes` must begin with the number of machines, or of two or more equal groups "
            f"of them, and have all their devices, got {shape} for {len(counts)} machines with "
            f"{counts} devices."
        )
    if machines_hold_nodes:
        blocks = [_lay_out((len(x) // node_size, *shape[1:]), x) for x in by_machine]
        return jax.sharding.Mesh(np.concatenate(blocks), names, axis_types=kinds)

    mesh = jax.sharding.Mesh(_tile(shape, by_machine), names, axis_types=kinds)
    if (found := find_slow_axis(mesh)) != names[0]:
        user_warnings.warn(
            f"both {names[0]!r} and {found!r} join machines, and by its name {found!r} is taken "
            f"for the slow axis. Pass {names[0]!r} to `across_nodes`, or call that axis 'replica'."
        )
    return mesh


def find_slow_axis(mesh: jax.sharding.Mesh) -> str:
    """Returns the axis that joins machines; on one machine that of the data, or else the first."""
    if DEFAULT_AXIS in mesh.axis_names:
        return DEFAULT_AXIS
    machines = number_machines(list(mesh.devices.flat)).reshape(mesh.devices.shape)
    joining = [name for i, name in enumerate(mesh.axis_names) if np.diff(machines, axis=i).any()]
    candidates = joining or mesh.axis_names
    of_data = [name for name in candidates if name in _DATA_AXES]
    return next((name for name in of_data if mesh.shape[name] > 1), (of_data or candidates)[0])


def warn_of_split_machines(mesh: jax.sharding.Mesh, axis_name: str) -> None:
    """Warns if a mesh over several machines has more nodes than machines."""
    num_machines = int(number_machines(list(mesh.devices.flat)).max()) + 1
    num_nodes = mesh.shape[axis_name]
    if not 1 < num_machines < num_nodes:
        return
    inside = {**mesh.shape, axis_name: -(-num_nodes // num_machines)}
    new_axis = "machine" if DEFAULT_AXIS in inside else DEFAULT_AXIS
    user_warnings.warn(
        f"the mesh axis {axis_name!r} makes {num_nodes} nodes of {num_machines} machines, which "
        "sends more bytes between the machines and lets more replicas drift apart. For one node "
        f"per machine, use gossamer.make_mesh({(num_machines, *inside.values())}, "
        f"{(new_axis, *inside)}), pass {new_axis!r} to `across_nodes`, and shard the batch over "
        f"{(new_axis, axis_name)}."
    )


def number_machines(devices: Sequence[Any]) -> np.ndarray:
    """Returns the machine of each device, counted from 0.

    JAX gives accelerators that fast links join one `slice_index`, whichever process drives them.
    """

    def machine(device: Any) -> int:
        return (
            device.process_index if device.platform == "cpu" else getattr(device, "slice_index", 0)
        )

    return np.unique(list(map(machine, devices)), return_inverse=True)[1]


def _lay_out(shape: Sequence[int], devices: Sequence[Any]) -> np.ndarray:
    """Arranges the devices of one machine along its fast links."""
    # A side of a slice is split only where the shape has no other layout, as (8, 2) on 4 x 4 chips.
    return mesh_utils.create_device_mesh(shape, devices, allow_split_physical_axes=True)


def _tile(shape: Sequence[int], by_machine: Sequence[Sequence[Any]]) -> np.ndarray:
    """Gives equal machines a block each. The earliest axes join them, since the last send most."""
    grid: list[int] = []  # the machines along each axis
    for size in shape:
        grid.append(math.gcd(size, len(by_machine) // math.prod(grid)))
    block_shape = [size // number for size, number in zip(shape, grid, strict=True)]
    blocks = np.empty(grid, dtype=object)
    for place, devices in zip(np.ndindex(*grid), by_machine, strict=True):
        blocks[place] = _lay_out(block_shape, devices)
    return np.block(blocks.tolist())


def _warn_of_idle_hosts(mesh: jax.sharding.Mesh, devices: Sequence[Any]) -> None:
    """Warns if a mesh for a part of a slice has no device of some process."""
    used = {device.process_index for device in mesh.devices.flat}
    if idle := {device.process_index for device in devices} - used:
        user_warnings.warn(
            f"the mesh {dict(mesh.shape)} leaves {len(idle)} of {len(idle) + len(used)} processes "
            f"without a device; to use them all, give `axis_shapes` the product {len(devices)}."
        )


def _ask_for_cpu_devices(number: int) -> None:
    """Lets the CPU simulate devices, unless the program has chosen a number or JAX has begun."""
    is_in_flags = "xla_force_host_platform_device_count" in os.environ.get("XLA_FLAGS", "")
    if jax.config.values["jax_num_cpu_devices"] < 0 and not is_in_flags:
        with contextlib.suppress(RuntimeError):  # JAX's answer once it has made its devices
            jax.config.update("jax_num_cpu_devices", number)


def _enough_devices(number: int) -> list[Any]:
    """Returns devices of the default back end if it has enough, and else simulated ones."""
    devices = jax.devices()
    if len(devices) >= number:
        return devices[:number]
    platforms = jax.config.values["jax_platforms"]
    if platforms and "cpu" not in platforms.split(","):
        raise ValueError(
            f"the mesh needs {number} devices, but this machine has {len(devices)}. To simulate "
            f"them on the CPU, start Python with JAX_PLATFORMS={platforms},cpu."
        )
    simulated = jax.devices("cpu")
    if len(simulated) < number:
        raise ValueError(
            f"the mesh needs {number} devices, but JAX has started with {len(devices)}. To "
            "simulate them, call `make_mesh` before any array is made or JAX is asked for its "
            f"devices or processes, or start Python with JAX_NUM_CPU_DEVICES={number}; a notebook "
            "must be restarted."
        )
    user_warnings.warn(
        f"the mesh needs {number} devices, and this machine has {len(devices)} of the kind "
        f"{devices[0].device_kind}, so it is simulated on the CPU."
    )
    return simulated[:number]
