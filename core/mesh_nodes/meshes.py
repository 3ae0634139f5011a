"""Creates a device mesh whose first axis spans machines, and finds a mesh's inter-node axis.

A machine is a GPU host, a CPU process or a TPU slice. A node is the group of devices at one index
of the inter-node axis, and acts as one data-parallel replica. That axis has the lowest bandwidth,
so identifiers call it the slow axis.
"""

import contextlib
import math
from collections.abc import Sequence
from typing import Any

import jax
import numpy as np
from jax.experimental import mesh_utils

from ..guards import user_warnings
from ..jax_tools import simulated_devices

DEFAULT_AXIS = "learner"  # of all transforms; in a mesh without it, it stands for the slow axis
_DATA_AXES = ("replica", "data", "batch", "dp")  # what programs call their data-parallel axis


def make_mesh(
    axis_shapes: Sequence[int],
    axis_names: Sequence[str],
    axis_types: Sequence[jax.sharding.AxisType] | None = None,
) -> jax.sharding.Mesh:
    """Creates a device mesh like ``jax.make_mesh``, with the first axis spanning machines.

    A machine is a GPU host, a CPU process or a TPU slice. After ``jax.distributed.initialize``,
    each index along the first axis is one node: a machine, part of a machine, or several
    consecutive machines. In the last case, the remaining axes span the machines within a node.

    On a single machine, the mesh uses the local devices. If there are too few, the mesh uses
    simulated CPU devices, which requires calling this function before any JAX computation. That
    leaves an accelerator idle: to run several nodes on it, create a mesh that fits the machine, and
    pass `num_nodes` to `across_nodes`.

    Args:
        axis_shapes: the number of nodes, followed by the sizes of the axes within a node.
        axis_names: a name for each axis.
        axis_types: the type of each axis. Defaults to ``Auto``, as in ``jax.sharding.Mesh``, which
            works for code with or without shardings. ``jax.make_mesh`` defaults to ``Explicit``.

    Example:
        >>> mesh = gossamer.make_mesh((1, 1), ("data", "fsdp"))
    """
    shape, names = tuple(axis_shapes), tuple(axis_names)
    if not shape or len(shape) != len(names) or min(shape) < 1:
        raise ValueError(
            "`axis_shapes` must have one positive size for each name in `axis_names`, got "
            f"{shape} for {names}. For example, for two machines with four devices each, use "
            'make_mesh((2, 4), ("data", "fsdp")).'
        )
    types = tuple(axis_types or [jax.sharding.AxisType.Auto] * len(shape))
    size = math.prod(shape)
    if not jax.distributed.is_initialized():
        _ask_for_cpu_devices(size)
    devices = jax.devices()
    machines = number_machines(devices)
    if not machines.any():  # All devices are on machine 0.
        mesh = jax.make_mesh(shape, names, types, devices=_real_or_simulated_devices(size))
        _warn_of_idle_hosts(mesh, devices)
        return mesh

    num_machines = machines.max() + 1
    by_machine = [list(np.array(devices)[machines == number]) for number in range(num_machines)]
    counts = [len(machine_devices) for machine_devices in by_machine]
    num_nodes = shape[0]
    node_size = size // num_nodes  # in devices
    # Either each machine holds a whole number of nodes, or each node several equal machines.
    machines_hold_nodes = all(count % node_size == 0 for count in counts)
    are_machines_equal = len(set(counts)) == 1
    nodes_hold_machines = num_nodes > 1 and are_machines_equal and len(counts) % num_nodes == 0
    if size != len(devices) or not (machines_hold_nodes or nodes_hold_machines):
        raise ValueError(
            f"`axis_shapes` must match the cluster, got {shape} for {len(counts)} machines with "
            f"{counts} devices. The product of the sizes must equal the total number of devices. "
            "Set the first size to the number of machines, or to a number of equal-sized groups "
            "of machines (at least two)."
        )
    if machines_hold_nodes:
        blocks = []
        for machine_devices in by_machine:
            nodes_on_machine = len(machine_devices) // node_size
            blocks.append(_lay_out((nodes_on_machine, *shape[1:]), machine_devices))
        return jax.sharding.Mesh(np.concatenate(blocks), names, axis_types=types)

    mesh = jax.sharding.Mesh(_tile(shape, by_machine), names, axis_types=types)
    if (found := find_slow_axis(mesh)) != names[0]:
        user_warnings.warn(
            f"mesh axes {names[0]!r} and {found!r} both span machines, and {found!r} will be used "
            f"as the inter-node axis because of its name. Pass {names[0]!r} to `across_nodes` as "
            f"`axis_name` to override this, or rename {names[0]!r} to 'replica'."
        )
    return mesh


def find_slow_axis(mesh: jax.sharding.Mesh) -> str:
    """Returns the inter-node axis of a mesh.

    That is "learner" if it exists. Otherwise, among the axes that span machines (or all axes, on
    one machine), a name such as "data" is preferred, and else the first.
    """
    if DEFAULT_AXIS in mesh.axis_names:
        return DEFAULT_AXIS
    machines = number_machines(list(mesh.devices.flat)).reshape(mesh.devices.shape)
    # An axis spans machines if the machine number changes along it.
    spanning = [name for i, name in enumerate(mesh.axis_names) if np.diff(machines, axis=i).any()]
    candidates = spanning or mesh.axis_names
    data_axes = [name for name in candidates if name in _DATA_AXES]
    for name in data_axes:
        if mesh.shape[name] > 1:
            return name
    return data_axes[0] if data_axes else candidates[0]


def warn_of_split_machines(mesh: jax.sharding.Mesh, axis_name: str) -> None:
    """Logs if a mesh over several machines has more nodes than machines, which may be intended."""
    num_machines = int(number_machines(list(mesh.devices.flat)).max()) + 1
    num_nodes = mesh.shape[axis_name]
    if not 1 < num_machines < num_nodes:
        return
    # The suggested mesh: a new first axis of machines, and the old axes within one machine.
    nodes_per_machine = math.ceil(num_nodes / num_machines)
    inside = {**mesh.shape, axis_name: nodes_per_machine}
    new_axis = "machine" if DEFAULT_AXIS in inside else DEFAULT_AXIS
    user_warnings.log(
        f"the mesh axis {axis_name!r} creates {num_nodes} nodes (data-parallel replicas) on only "
        f"{num_machines} machines, which increases the traffic between machines and lets more "
        "replicas drift apart. For one node per machine, use "
        f"gossamer.make_mesh({(num_machines, *inside.values())}, {(new_axis, *inside)}), pass "
        f"{new_axis!r} to `across_nodes` as `axis_name`, and shard the batch over "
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
    # A physical axis of a TPU slice is split only if the shape has no other layout, such as (8, 2)
    # on 4 x 4 chips.
    return mesh_utils.create_device_mesh(shape, devices, allow_split_physical_axes=True)


def _tile(shape: Sequence[int], by_machine: Sequence[Sequence[Any]]) -> np.ndarray:
    """Arranges equal machines as blocks of a device array of `shape`.

    `by_machine` lists the devices of each machine. Machines are spread over the earliest axes,
    because the last axes carry the most traffic. For the shape (2, 4, 2), four machines of four
    devices form a grid (2, 2, 1) of blocks (1, 2, 2).
    """
    grid: list[int] = []  # the number of machines along each axis
    remaining_machines = len(by_machine)
    for size in shape:
        machines_along_axis = math.gcd(size, remaining_machines)
        grid.append(machines_along_axis)
        remaining_machines //= machines_along_axis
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
            "without a device. To use all processes, choose `axis_shapes` whose sizes have the "
            f"product {len(devices)}, the total number of devices."
        )


def _ask_for_cpu_devices(number: int) -> None:
    """Lets the CPU simulate devices, unless the program has chosen a number or JAX has begun."""
    if simulated_devices.count_requested() is not None:
        simulated_devices.reserve_threads()
        return
    with contextlib.suppress(RuntimeError):  # JAX's answer once it has made its devices
        simulated_devices.request(number)


def _real_or_simulated_devices(number: int) -> list[Any]:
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
            f"the mesh needs {number} devices, but JAX is already initialized with "
            f"{len(devices)}. To simulate more devices on the CPU, call `make_mesh` before "
            "creating any array or querying JAX's devices or processes, or start Python with "
            f"JAX_NUM_CPU_DEVICES={number}. In a notebook, restart the kernel first."
        )
    user_warnings.warn(
        f"the mesh needs {number} devices, but this machine has only {len(devices)} "
        f"({devices[0].device_kind}), so the whole mesh is simulated on the CPU. To train on "
        f'the accelerator instead, use `gossamer.parallelize(step, sizes, engine="auto")`, or a '
        "smaller mesh with `gossamer.across_nodes(optimizer, mesh, num_nodes=...)`."
    )
    return simulated[:number]
