"""Chooses where the replicas of `parallelize` run: their axes, devices and mesh.

`lay_out` checks the options, and returns that choice as a `Layout`. If there are fewer devices than
replicas, `device_layout` divides the replicas among them.
"""

import dataclasses
import math
from collections.abc import Mapping, Sequence
from typing import Any, Literal, get_args

import jax
import numpy as np

from ..replicas import device_layout
from .leading_axis import AxisName, axes_size

Engine = Literal["auto", "vmap", "shard_map", "pmap"]


@dataclasses.dataclass(frozen=True)
class Layout:
    """Where the replicas of `parallelize` run."""

    sizes: Mapping[str, int]  # the number of replicas along each named axis
    num_devices: int  # along these axes
    sharding: jax.NamedSharding | None  # of a leading replica axis, if ``shard_map`` runs them

    @property
    def num_learners(self) -> int:
        """The number of all replicas."""
        return math.prod(self.sizes.values())


def lay_out(
    num_learners: int | Mapping[str, int],
    engine: Engine,
    axis_name: AxisName = "learner",
    devices: Sequence[Any] | None = None,
    mesh: jax.sharding.Mesh | None = None,
) -> Layout:
    """Checks the options of `parallelize`, and chooses the devices of the replicas."""
    mesh = _find_mesh_of_axes(axis_name, mesh, engine)
    _check_engine(engine, devices, mesh)
    sizes = _name_axes(num_learners, axis_name, mesh)
    total = math.prod(sizes.values())
    if engine == "pmap" and len(sizes) > 1:
        raise ValueError(f'engine="pmap" maps one axis, got {sizes}. Use engine="auto".')
    if engine in ("vmap", "pmap"):
        return Layout(sizes, 1 if engine == "vmap" else total, None)

    mesh_shape = sizes
    if engine == "auto" and mesh is None:
        available = jax.devices() if devices is None else devices
        mesh_shape = device_layout.choose_mesh_shape(sizes, len(available))
        # Replicas do not share devices if a process would be left without any, nor if the caller
        # has set a mesh that uses the devices otherwise.
        used = available[: math.prod(mesh_shape.values())]
        idle_processes = {x.process_index for x in available} - {x.process_index for x in used}
        cannot_share = idle_processes or not jax.sharding.get_abstract_mesh().empty
        if not mesh_shape or (len(used) < total and cannot_share):
            return Layout(sizes, 1, None)
    return Layout(sizes, math.prod(mesh_shape.values()), _shard_axes(mesh_shape, devices, mesh))


def _check_engine(
    engine: Engine, devices: Sequence[Any] | None, mesh: jax.sharding.Mesh | None
) -> None:
    """Raises if the engine is unknown, or cannot use the given devices or mesh."""
    if engine not in get_args(Engine):
        raise ValueError(f'`engine` must be "auto", "vmap", "shard_map" or "pmap", got {engine!r}.')
    if engine == "vmap" and devices is not None:
        raise ValueError(
            '`devices` must be None for engine="vmap", which runs on the device that holds its '
            "arguments. To choose a device, move the arguments there with `jax.device_put`."
        )
    if mesh is not None:
        if engine not in ("auto", "shard_map"):
            raise ValueError(
                f'`mesh` is for engine="shard_map", got {engine!r}. Omit `mesh` or change `engine`.'
            )
        if devices is not None:
            raise ValueError("`mesh` already specifies the devices; leave out `devices`.")


def _name_axes(
    num_learners: int | Mapping[str, int], axis_name: AxisName, mesh: jax.sharding.Mesh | None
) -> dict[str, int]:
    """Returns the number of replicas along each named axis."""
    if isinstance(num_learners, Mapping):
        if axis_name != "learner":
            raise ValueError(
                f"`num_learners` already names the axes, {tuple(num_learners)}; leave out "
                "`axis_name`."
            )
        sizes = dict(num_learners)
    elif isinstance(axis_name, str):
        sizes = {axis_name: num_learners}
    else:
        assert mesh is not None  # see `_find_mesh_of_axes`
        if axes_size(mesh, axis_name) != num_learners:
            raise _mesh_error(mesh, axis_name, num_learners)
        sizes = {axis: mesh.shape[axis] for axis in axis_name}
    if min(sizes.values(), default=0) < 1:
        raise ValueError(f"`num_learners` must be at least 1, got {num_learners}.")
    return sizes


def _shard_axes(
    mesh_shape: Mapping[str, int], devices: Sequence[Any] | None, mesh: jax.sharding.Mesh | None
) -> jax.NamedSharding:
    """Returns the sharding of a leading axis over mesh axes of these sizes."""
    axes, sizes = tuple(mesh_shape), tuple(mesh_shape.values())
    # Without either, use the mesh of `jax.set_mesh`; without that, make one of only these axes.
    if mesh is None and devices is None:
        mesh = _find_current_mesh()
    if mesh is None:
        grid = np.reshape(first_devices(math.prod(sizes), devices), sizes)
        mesh = jax.sharding.Mesh(grid, axes, axis_types=(jax.sharding.AxisType.Auto,) * len(axes))
    for axis, size in mesh_shape.items():
        if mesh.shape.get(axis) != size:
            raise _mesh_error(mesh, axis, size)
    return jax.NamedSharding(mesh, jax.P(axes))


def _mesh_error(mesh: jax.sharding.Mesh, axis_name: AxisName, size: int) -> ValueError:
    return ValueError(
        f"`mesh` must have an axis {axis_name!r} of size {size} (`num_learners`), got "
        f"{dict(mesh.shape)}. Set `axis_name` to an axis, or a tuple of axes, of that size."
    )


def _find_mesh_of_axes(
    axis_name: AxisName, mesh: jax.sharding.Mesh | None, engine: Engine
) -> jax.sharding.Mesh | None:
    """Returns `mesh`; if `axis_name` is a tuple, falls back to the current mesh or raises.

    Only a mesh knows the sizes of several axes.
    """
    if not isinstance(axis_name, tuple):
        return mesh
    mesh = _find_current_mesh() if mesh is None else mesh
    if mesh is None or engine not in ("auto", "shard_map"):
        raise ValueError(
            f"`axis_name` may be a tuple only for the axes of a mesh, got {axis_name}. Pass the "
            f"axes' sizes as `num_learners`, as in {dict.fromkeys(axis_name, 2)}, or pass "
            '`mesh=gossamer.make_mesh(sizes, names)` and `engine="shard_map"`.'
        )
    return mesh


def _find_current_mesh() -> jax.sharding.Mesh | None:
    """Returns the mesh of ``jax.set_mesh``, if there is one."""
    # `get_mesh` raises under a transformation, even if no mesh is set.
    if jax.sharding.get_abstract_mesh().empty or jax.sharding.get_mesh().empty:
        return None
    return jax.sharding.get_mesh()


def first_devices(num_learners: int, devices: Sequence[Any] | None) -> Sequence[Any]:
    """Returns one device per replica, from `devices` or all devices; raises if too few."""
    available = jax.devices() if devices is None else devices
    if len(available) < num_learners:
        raise ValueError(
            f"`num_learners` must not exceed the number of devices, got {num_learners} replicas on "
            f'{len(available)} device(s). Use engine="auto", or on CPU call '
            f"`gossamer.testing.simulate_devices({num_learners})` before creating any array. "
            f'Unlike jax.config.update("jax_num_cpu_devices", {num_learners}), it also gives XLA '
            "enough threads."
        )
    return list(available)[:num_learners]
