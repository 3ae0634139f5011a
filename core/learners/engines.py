"""Maps a per-replica function over all learners.

The package's docstring describes the engines. `annotations.as_axes` turns an axis name into a tuple
of names, and `annotations.restrict` keeps only the given mesh axes in a partition spec.
"""

import functools
import sys
from collections.abc import Callable, Collection, Mapping, Sequence
from typing import Any

import jax
import jax.numpy as jnp
from jax.core import Tracer

from ..guards import user_warnings
from ..jax_tools import annotations, global_arrays
from ..programs import split_step
from ..programs.cluster_programs import keep_programs
from ..replicas import device_layout, separate_devices
from ..wire import notes
from .layout import Engine, first_devices, lay_out
from .leading_axis import AxisName, list_other_axes, spec_of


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
    pmap_devices = first_devices(layout.num_learners, devices) if engine == "pmap" else None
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
