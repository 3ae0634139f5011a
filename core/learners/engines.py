"""Maps a per-replica function over all learners, and chooses their devices.

The package's docstring describes the engines. `annotations.as_axes` turns an axis name into a tuple
of names, and `annotations.restrict` keeps only the given mesh axes in a partition spec.
"""

import dataclasses
import functools
import math
import sys
from collections.abc import Callable, Collection, Mapping, Sequence
from typing import Any, Literal, get_args

import jax
import jax.numpy as jnp
import numpy as np
from jax.core import Tracer

from ..guards import user_warnings
from ..jax_tools import annotations, global_arrays
from ..programs import split_step
from ..programs.cluster_programs import keep_programs
from ..replicas import device_layout, separate_devices
from ..wire import notes
from .leading_axis import AxisName, axes_size, list_other_axes, spec_of

Engine = Literal["auto", "vmap", "shard_map", "pmap"]


def parallelize(
    function: Callable[..., Any],
    num_learners: int | Mapping[str, int],
    *,
    engine: Engine = "vmap",
    axis_name: AxisName = "learner",
    devices: Sequence[Any] | None = None,
    mesh: jax.sharding.Mesh | None = None,
    donate_argnums: int | Sequence[int] = (),
    static_argnums: int | Sequence[int] = (),
) -> jax.stages.Wrapped:
    """Maps a function written for one data-parallel replica over all replicas.

    Use it for ``pmap``-style code, where every array has a leading replica axis, on any number of
    devices. If your training step is written for the global batch with
    ``jax.jit`` and shardings, use `across_nodes` and `per_node` instead.

    Args:
        function: a function that accepts and returns pytrees of one replica's arrays. Collectives
            inside it use `axis_name`.
        num_learners: the number of replicas, n >= 1. Or the sizes of several named axes, such as
            ``{"site": 2, "host": 4}``, whose product is n; the last axis varies fastest. Sums,
            means, extrema and ``axis_index`` may then name several axes at once.
        engine: the execution backend. "vmap" runs all replicas on one device. "shard_map" and
            "pmap" use one device per replica. "auto" uses as many devices as can share the replicas
            evenly, by ``shard_map`` across them and ``vmap`` within each, with equal results up to
            rounding. If `function` cannot run with several replicas per device, "auto" logs that
            and uses "vmap". "auto" also moves arguments that are committed to other devices, except
            inside an outer ``jax.jit``, where you must call `place` first.
        axis_name: the name of the replica axis inside `function`, unless `num_learners` names the
            axes. With a mesh, it may be a tuple of the mesh's axes.
        devices: the JAX devices to choose from, in replica order. Defaults to ``jax.devices()``.
            Must be None for "vmap".
        mesh: a custom mesh for "shard_map", whose replica axes have n devices. Defaults to the
            mesh set by ``jax.set_mesh``, if any.
        donate_argnums: the positions of arguments whose buffers may be reused for the outputs.
        static_argnums: the positions of non-array arguments that are the same for all replicas,
            such as options. As in ``jax.jit``, each new value triggers a recompilation.

    Returns:
        A jitted function whose arguments and outputs have one leading axis [n, ...] on every leaf.
        On a CPU cluster, it caches its compiled executables for the next run.

    Example:
        >>> shift = lambda x: jax.lax.ppermute(x, "learner", [(0, 1), (1, 2), (2, 0)])
        >>> gossamer.parallelize(shift, 3)(jnp.arange(3)).tolist()
        [2, 0, 1]
        >>> site_sum = lambda x: jax.lax.psum(x, "host")
        >>> step = gossamer.parallelize(site_sum, {"site": 2, "host": 2}, engine="auto")
        >>> step(jnp.arange(4)).tolist()
        [1, 1, 5, 5]
    """
    # A step in two parts, gradient and update, is mapped and compiled part by part.
    if isinstance(function, split_step.SplitStep) and not static_argnums:
        options: Any = {"engine": engine, "axis_name": axis_name, "devices": devices, "mesh": mesh}
        map_part = functools.partial(parallelize, num_learners=num_learners, **options)
        return split_step.jit_parts(function, map_part, donate_argnums)
    layout = lay_out(num_learners, engine, axis_name, devices, mesh)
    sizes, placement = layout.sizes, layout.sharding
    pmap_devices = _first_devices(layout.num_learners, devices) if engine == "pmap" else None
    static = {static_argnums} if isinstance(static_argnums, int) else set(static_argnums)

    @functools.wraps(function)
    def run(*arguments):
        """Maps `function` over the leading axis of the non-static arguments, with the engine."""
        arrays = [argument for position, argument in enumerate(arguments) if position not in static]
        _check_leading_axis(arrays, layout.num_learners)

        def per_learner(*arrays):
            """Calls `function` on one replica's arrays, with the static arguments put back."""
            remaining_arrays = iter(arrays)
            local_arguments = [
                argument if position in static else next(remaining_arrays)
                for position, argument in enumerate(arguments)
            ]
            return _call_and_check_mutations(function, local_arguments)

        def simulate() -> Any:
            return _on_any_mesh(device_layout.map_on_device(per_learner, sizes, {}), arrays)

        if engine == "pmap":
            ((axis, size),) = sizes.items()
            return jax.pmap(per_learner, axis, axis_size=size, devices=pmap_devices)(*arrays)
        if layout.num_devices == layout.num_learners:
            return _shard(per_learner, sizes, placement, arrays) if placement else simulate()

        # Replicas share devices. `measure_traffic` needs to know how separate ones would run.
        axes = tuple(sizes)
        if separate_mesh := separate_devices.find_mesh(axes):
            return _shard(per_learner, sizes, jax.NamedSharding(separate_mesh, jax.P(axes)), arrays)
        if not jax.sharding.get_abstract_mesh().manual_axes:  # else they are inside one node
            axis_types = (jax.sharding.AxisType.Auto,) * len(axes)
            notes.note(notes.SeparateMesh(axes, tuple(sizes.values()), axis_types))
        if placement is None:
            return simulate()
        share = functools.partial(_shard, per_learner, sizes, placement, arrays)
        return _share_or_simulate(share, simulate)

    jitted = jax.jit(run, donate_argnums=donate_argnums, static_argnums=static_argnums)
    if placement is None:
        return jitted
    # On a CPU cluster, this caches the executables on disk; elsewhere it changes nothing.
    jitted = keep_programs(jitted, placement.mesh, static)
    mapped: Any = _MovingArguments(jitted, placement, static) if engine == "auto" else jitted
    mapped.learner_sharding = placement  # by which `training.fit` reads only this host's data
    return mapped


def _shard(
    function: Callable[..., Any],
    sizes: Mapping[str, int],
    placement: jax.NamedSharding,
    arguments: Sequence[Any],
) -> Any:
    """Runs a per-replica function under ``jax.shard_map``, on arguments [replicas, ...]."""
    mesh_shape = {axis: placement.mesh.shape[axis] for axis in annotations.as_axes(*placement.spec)}
    mapped = jax.shard_map(
        device_layout.map_on_device(function, sizes, mesh_shape),
        mesh=placement.mesh,
        in_specs=placement.spec,
        out_specs=placement.spec,
        axis_names=set(mesh_shape),
        check_vma=False,  # With the checks, JAX would sum the gradients of shared values.
    )
    return mapped(*_shard_leading_axis(arguments, placement))


def place(
    tree: Any,
    num_learners: int | Mapping[str, int],
    *,
    engine: Engine = "vmap",
    axis_name: AxisName = "learner",
    devices: Sequence[Any] | None = None,
    mesh: jax.sharding.Mesh | None = None,
) -> Any:
    """Shards arrays [num_learners, ...] as `parallelize` with these options shards its results.

    A state placed elsewhere makes a multi-device step compile twice.  With several processes, all
    pass the same arrays, and each transfers the shards of its own devices.  An array that is
    sharded over other axes of the mesh stays so.

    Example:
        >>> from gossamer.core.learners import place
        >>> key = jax.random.key(0)
        >>> state = gossamer.init_state(jnp.zeros(3), optax.sgd(0.1), key, num_learners=8)
        >>> state = place(state, 8, engine="auto")
    """
    sharding = lay_out(num_learners, engine, axis_name, devices, mesh).sharding
    if sharding is None:
        return tree
    (replica_axes,) = sharding.spec
    other_axes = list_other_axes(sharding.mesh, replica_axes)

    def put(leaf: Any) -> jax.Array:
        """Shards the leading axis over the replicas, and keeps the sharding of the other axes."""
        # How the array is sharded within one replica.
        inside = annotations.restrict(spec_of(leaf)[1:], other_axes)
        spec = jax.P(replica_axes, *inside) if any(inside) else sharding.spec
        return global_arrays.put(leaf, sharding.update(spec=spec))

    return jax.tree.map(put, tree)


def learner_sharding(
    num_learners: int,
    *,
    axis_name: AxisName = "learner",
    devices: Sequence[Any] | None = None,
    mesh: jax.sharding.Mesh | None = None,
) -> jax.sharding.NamedSharding:
    """Returns the sharding that the "shard_map" engine uses for a leading replica axis.

    Data put there beforehand need not move when the function is called; under ``jax.distributed``,
    where no process holds all learners, arguments must be built with this sharding.

    Args:
        num_learners: number of learners n >= 1.
        axis_name: the name of the mesh axis.
        devices: JAX devices of the learners, in their order; the default is the first n of
            ``jax.devices()``.
        mesh: see `parallelize`.

    Example:
        >>> from gossamer.core.learners import learner_sharding
        >>> number = jax.device_count()
        >>> batch = jax.device_put(np.zeros((number, 32, 3)), learner_sharding(number))
        >>> batch.addressable_shards[0].data.shape  # what one device holds
        (1, 32, 3)
    """
    sharding = lay_out(num_learners, "shard_map", axis_name, devices, mesh).sharding
    assert sharding is not None
    return sharding


def _find_current_mesh() -> jax.sharding.Mesh | None:
    """Returns the mesh of ``jax.set_mesh``, if there is one."""
    # `get_mesh` raises under a transformation, even if no mesh is set.
    if jax.sharding.get_abstract_mesh().empty or jax.sharding.get_mesh().empty:
        return None
    return jax.sharding.get_mesh()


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


def _share_or_simulate(share: Callable[[], Any], simulate: Callable[[], Any]) -> Any:
    """Traces with several replicas per device; if that fails, logs it and uses ``jax.vmap``.

    `share` and `simulate` run the mapped function in these two ways, and return its results.
    """
    try:
        return share()
    except (NotImplementedError, KeyError, TypeError, ValueError) as error:
        # Besides collectives without a translation, JAX rejects code and arrays of other meshes.
        # An error in the user's function is raised again here, before any message.
        results = simulate()
        reason = f"{type(error).__name__}: {error}".partition("\n")[0].rstrip(".")
    user_warnings.log(
        'engine="auto" falls back to "vmap", which may use only one device, because tracing with '
        f'several replicas per device failed ({reason}). Pass engine="vmap" to silence this '
        "message."
    )
    return results


class _MovingArguments:
    """A jitted function that accepts arguments on any device, as the engine "vmap" does.

    ``jax.jit`` rejects arrays that are committed to other devices than its mesh has, such as a
    state restored by orbax. They are moved only after that error, so other calls pay nothing.
    """

    def __init__(self, jitted: Any, placement: jax.NamedSharding, static: Collection[int]):
        functools.update_wrapper(self, jitted, updated=())
        self._jitted, self._placement, self._static = jitted, placement, static

    def __call__(self, *arguments: Any, **keywords: Any) -> Any:
        return self._call(self._jitted, arguments, keywords)

    def lower(self, *arguments: Any, **keywords: Any) -> Any:
        """See ``jax.stages.Wrapped.lower``."""
        return self._call(self._jitted.lower, arguments, keywords)

    def trace(self, *arguments: Any, **keywords: Any) -> Any:
        """See ``jax.stages.Wrapped.trace``."""
        return self._jitted.trace(*arguments, **keywords)

    def __getattr__(self, name: str) -> Any:
        # `self._jitted` would recurse into this method while that attribute is not yet set.
        return getattr(object.__getattribute__(self, "_jitted"), name)

    def _call(self, function: Callable[..., Any], arguments: Sequence[Any], keywords: Any) -> Any:
        """Calls `function`; on an "incompatible devices" error, moves arguments and retries."""
        try:
            return function(*arguments, **keywords)
        except ValueError as error:
            if "incompatible devices" not in str(error):
                raise
        moved = [
            argument if position in self._static else jax.tree.map(self._move, argument)
            for position, argument in enumerate(arguments)
        ]
        return function(*moved, **keywords)

    def _move(self, leaf: Any) -> Any:
        if isinstance(leaf, Tracer):
            return jax.device_put(leaf, self._placement)
        return global_arrays.put(leaf, self._placement) if isinstance(leaf, jax.Array) else leaf


def _call_and_check_mutations(function: Callable[..., Any], arguments: Sequence[Any]) -> Any:
    """Calls a function, and raises if it changes a module of ``flax.nnx`` without returning it."""
    nnx = sys.modules.get("flax.nnx")
    if nnx is None:
        return function(*arguments)

    def weights() -> list[Any]:
        nodes = jax.tree.leaves(arguments, is_leaf=lambda x: isinstance(x, nnx.Param))
        return jax.tree.leaves([x for x in nodes if isinstance(x, nnx.Param)])

    before = weights()
    result = function(*arguments)
    # An in-place update replaces a weight's array, so identity shows what changed and is returned.
    returned_ids = {id(leaf) for leaf in jax.tree.leaves(result)}
    changed = (new for new, old in zip(weights(), before, strict=True) if new is not old)
    if any(id(leaf) not in returned_ids for leaf in changed):
        raise ValueError(
            "`function` modified an NNX module in place without returning it, so nothing would be "
            "trained; return the module and its optimizer, and pass them to the next call."
        )
    return result


def _shard_leading_axis(tree: Any, placement: jax.sharding.NamedSharding) -> Any:
    """Reshards the leading axis of arrays over the replica axis, if that mesh axis is explicit."""
    (axis,) = placement.spec
    if not set(annotations.as_axes(axis)) <= set(placement.mesh.explicit_axes):
        return tree

    def reshard(x):
        spec = jax.sharding.PartitionSpec(axis, *jax.typeof(x).sharding.spec[1:])
        return jax.reshard(x, jax.sharding.NamedSharding(placement.mesh, spec))

    return jax.tree.map(reshard, tree)


def _on_any_mesh(mapped: Callable[..., Any], arguments: Sequence[Any]) -> Any:
    """Calls a vmapped function, under ``auto_axes`` if its arguments are explicitly sharded.

    On explicit mesh axes, a sharding is part of an array's type, and `vmap` rejects arguments whose
    mapped axes are sharded differently. ``auto_axes`` leaves the shardings to the compiler instead.
    """
    shardings = [jax.typeof(leaf).sharding for leaf in jax.tree.leaves(arguments)]
    first_sharded = next((sharding for sharding in shardings if any(sharding.spec)), None)
    if first_sharded is None or not first_sharded.mesh.explicit_axes:
        return mapped(*arguments)
    # The results' replica axis is sharded like that of the first sharded argument.
    replica_spec = jax.sharding.PartitionSpec(first_sharded.spec[0])
    placement = jax.sharding.NamedSharding(first_sharded.mesh, replica_spec)
    return jax.sharding.auto_axes(mapped, out_sharding=placement)(*arguments)


def _first_devices(num_learners: int, devices: Sequence[Any] | None) -> Sequence[Any]:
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
        grid = np.reshape(_first_devices(math.prod(sizes), devices), sizes)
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


def _check_leading_axis(arguments: Any, num_learners: int) -> None:
    """Raises if the arguments have a leaf whose shape is not [num_learners, ...]."""
    for path, leaf in jax.tree_util.tree_leaves_with_path(arguments):
        shape = jnp.shape(leaf)
        if shape[:1] != (num_learners,):
            raise ValueError(
                f"every array argument must have a leading axis of {num_learners} replicas, got "
                f"shape {shape} at {jax.tree_util.keystr(path)}. Use `gossamer.replicate` to add "
                "this axis to values that all replicas share."
            )
