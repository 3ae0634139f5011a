"""Implements `from_checkpoint`, which resumes a training run on any number of nodes.

Replicated arrays are restored unchanged. If the number of nodes has changed, each new node receives
the mean of each per-node array over the old nodes. All distributed transforms average over the
nodes, so the mean preserves what the old nodes would have contributed:

- Error-feedback residuals and accumulated gradients: everything that has not been sent yet is still
  applied later, in full.
- Local parameters, and per-node copies of the last synchronized parameters: the average model is
  unchanged, and includes every node's local steps.
- Moments of a local optimizer: training continues from the nodes' mean estimate, without a new
  warmup.
- Correction terms of D2 and gradient tracking, and compressed gossip's differences from the
  neighbors: these terms still sum to zero over the nodes, as they must on any communication graph.

A state in which all nodes are identical is valid whichever nodes communicate with each other.
This would not be true if each new node inherited the state of a subset of the old nodes.
"""

import math
import os
from collections.abc import Collection, Iterator
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np

from .. import processes
from ..jax_tools import paths
from ..jax_tools.paths import Arrays, Path
from ..replicas import shards
from ..replicas.node_mark import is_per_node
from ..runs import buckets, checkpoint_folder, host_values, manifest
from ..runs import checkpoint as fit_checkpoint
from . import older_states, replica_axes, shared_state, state_parts
from .state import OFFSETS, is_in_state, plain_name
from .stored_arrays import Shapes, StoredArrays, is_random_key, open_checkpoint, stored_shape

NO_ARRAYS = "no_arrays"  # the only key in the tree of a state without any; orbax needs a leaf


def from_checkpoint(checkpoint: Any, template: Any) -> Any:
    """Restores an `across_nodes` training run, on the same or a different number of nodes.

    On the same number of nodes, every array is restored bit for bit. On a different number, each
    new node receives the mean of the old nodes' local error-feedback residuals, parameters and
    optimizer moments. This preserves the result of `mean_model`, and gradients that have not been
    sent yet are still applied later. States of earlier releases are converted to today's structure.
    All processes must call this function.

    For a checkpoint of `Checkpointer`, it also verifies the checksums, and gives each process its
    own host values, such as its data position. It also reads a step of `fit`, such as
    "run/checkpoints/1000", into the whole state that `fit` was given.

    Args:
        checkpoint: an Orbax checkpoint directory that all processes can read, or the saved pytree
            itself, as returned by ``flax.serialization.msgpack_restore``.
        template: a freshly initialized training state on the new mesh, with the structure that was
            saved, such as ``(weights, optimizer.init(weights))``, a ``TrainState`` or an
            ``nnx.State``. Its leaves may be ``jax.ShapeDtypeStruct`` objects with shardings. An
            entry that is ``...`` is not restored.

    Returns:
        A pytree with the shapes, dtypes and shardings of `template`. Floats stay floats where
        `template` has integers.

    Raises:
        FileNotFoundError: if the directory contains no checkpoint.
        ValueError: if the checkpoint was saved for a different model or optimizer, is damaged, or
            has different host values for each of another number of processes.

    Example:
        >>> mesh = gossamer.make_mesh((1,), ("data",))
        >>> local = gossamer.local_steps(optax.sgd(0.1), 10)
        >>> optimizer = gossamer.across_nodes(local, mesh)
        >>> saved = jnp.ones(2), optimizer.init(jnp.ones(2))  # or a folder: "checkpoints/1000"
        >>> new = jnp.zeros(2), optimizer.init(jnp.zeros(2))
        >>> weights, opt_state = gossamer.from_checkpoint(saved, new)
        >>> weights.tolist()
        [1.0, 1.0]
    """
    if not isinstance(checkpoint, str | os.PathLike):
        return restore(open_checkpoint(checkpoint), template)
    folder = checkpoint_folder.locate(checkpoint)
    buckets.forget_listings(folder)  # A running job may have added this step.
    if folder.name == "default":  # the item of a step, whose files the step's manifest lists
        folder = folder.parent
    try:
        has_manifest = folder.is_dir() and manifest.verify(folder, is_collective=True)
    except manifest.DamagedError as error:
        raise ValueError(
            f"`checkpoint` is damaged: in {folder}, {error}. Restore an earlier step."
        ) from None
    if fit_checkpoint.is_checkpoint(folder):
        return fit_checkpoint.load(folder, template)
    return restore(open_checkpoint(checkpoint), template, folder if has_manifest else None)


def restore(stored: StoredArrays, template: Any, folder: checkpoint_folder.Location = None) -> Any:
    """Fills a template with stored arrays, and with the host values in a checkpoint's folder."""
    skipped = {path for path, leaf in state_parts.flatten(template)[0].items() if leaf is ...}
    skipped.add(replica_axes.PATH)
    values = {} if folder is None else host_values.read(folder, lambda x: not _is_below(x, skipped))
    nodes, structure = state_parts.flatten(template, whole=values)
    if unmatched := values.keys() - nodes.keys():
        raise _describe_mismatch("checkpoint", min(unmatched))
    restored = {
        path: state_parts.fit_to_template(x, nodes[path], path) for path, x in values.items()
    }

    not_from_arrays = {*skipped, *values, (NO_ARRAYS,)}
    shapes = {path: x for path, x in stored.shapes.items() if not _is_below(path, not_from_arrays)}
    leaves = {
        path: leaf
        for path, leaf in nodes.items()
        if path not in not_from_arrays and (path in shapes or not state_parts.is_function(leaf))
    }
    restored |= _restore_arrays(stored._replace(shapes=shapes), leaves)
    return state_parts.share_variables(structure.unflatten((nodes | restored).values()), template)


def _is_below(path: Path, roots: Collection[Path]) -> bool:
    return any(path[:length] in roots for length in range(len(path) + 1))


def _restore_arrays(stored: StoredArrays, leaves: dict[Path, Any]) -> dict[Path, Any]:
    """Reads the arrays that correspond to a template's leaves, for the template's nodes."""
    shapes = {path: stored_shape(leaf) for path, leaf in leaves.items()}
    shardings = _find_shardings(leaves)
    upgrade = older_states.upgrade(stored, shapes)
    expected = {path: shape for path, shape in shapes.items() if path not in upgrade.missing}
    stored = upgrade.stored
    kept = {path: shape for path, shape in stored.shapes.items() if path not in upgrade.unused}
    sources = _find_sources(*_without_omitted(kept, expected))
    resized = {path: x for path, x in sources.items() if stored.shapes[x] != shapes[path]}
    unchanged = {path: x for path, x in sources.items() if path not in resized}

    as_stored = stored.read({source: shardings[path] for path, source in unchanged.items()})
    restored = {path: _cast_like(as_stored[x], leaves[path]) for path, x in unchanged.items()}

    def read_means(sources: dict[Path, Path]) -> Iterator[tuple[Path, jax.Array]]:
        for group in _group_by_memory(sources, stored.shapes, shapes):
            targets = {x: jax.ShapeDtypeStruct(leaves[x].shape, leaves[x].dtype) for x in group}
            yield from _read_means(stored, group, targets, {x: shardings[x] for x in group}).items()

    restored.update(read_means(resized))
    # A frozen weight's offsets are zero, unless the mask is newer than the checkpoint.
    on_mesh = {
        path: offsets
        for path, offsets in upgrade.frozen_offsets.items()
        if isinstance(shardings[path], jax.NamedSharding)
    }
    for path, mean_offset in read_means(on_mesh):
        restored[path] = restored[path] + mean_offset
    for path in leaves:
        # Omitted from a small checkpoint, missing from an older layout, or the count of steps that
        # a fixed graph did not have.
        if path not in sources:
            restored[path] = jnp.zeros(shapes[path], leaves[path].dtype, device=shardings[path])
    return restored | older_states.take_fingerprints(upgrade, restored)


def _without_omitted(stored: Shapes, new: Shapes) -> tuple[Shapes, Shapes]:
    """Returns the arrays that must match: all, unless only the shared state was saved."""
    mark = (shared_state.MARK,)
    if mark not in stored:
        return stored, new
    omitted = shared_state.find_local(new)
    stored = {path: shape for path, shape in stored.items() if path != mark}
    return stored, {path: shape for path, shape in new.items() if path not in omitted}


def _find_shardings(leaves: dict[Path, Any]) -> dict[Path, Any]:
    """Tells where each leaf of the template belongs; None for those that are not JAX's."""
    given = {path: getattr(leaf, "sharding", None) for path, leaf in leaves.items()}
    on_mesh = {
        path: sharding
        for path, sharding in given.items()
        if isinstance(sharding, jax.NamedSharding) and isinstance(sharding.mesh, jax.sharding.Mesh)
    }
    for path in filter(is_per_node, leaves):
        if path not in on_mesh:
            raise ValueError(
                "the per-node arrays in `template` must be sharded over the new mesh, but "
                f"{paths.show(plain_name(path))} is not. Use the state returned by the optimizer's "
                "`init`, or `jax.ShapeDtypeStruct` leaves with shardings."
            )
    # Counters begin on a single device. Restored there, they could not enter a step on the mesh.
    everywhere = next((jax.NamedSharding(x.mesh, jax.P()) for x in on_mesh.values()), None)
    shardings = {}
    for path, leaf in leaves.items():
        if path in on_mesh or (_is_placed(leaf) and (everywhere is None or _is_pinned(leaf))):
            shardings[path] = given[path]
        else:
            shardings[path] = everywhere if hasattr(leaf, "sharding") else None
    return shardings


def _is_placed(leaf: Any) -> bool:
    """Whether a leaf without a mesh is anywhere but where a new array of this process would be."""
    sharding = getattr(leaf, "sharding", None)
    if sharding is None or isinstance(sharding, jax.NamedSharding) or processes.are_several():
        return False
    default = jax.local_devices()[0]
    is_on_default = sharding.device_set == {default}
    return _is_pinned(leaf) or not is_on_default


def _is_pinned(leaf: Any) -> bool:
    """Whether the user has put an array on its device; a counter only happens to be there."""
    return isinstance(leaf, jax.Array) and leaf.committed and leaf.ndim > 0


def _find_sources(stored: Shapes, new: Shapes) -> dict[Path, Path]:
    """Finds the stored array for each new one, and refuses to leave any out."""
    old_nodes, new_nodes = (
        {shape[0] for path, shape in shapes.items() if is_per_node(path)}
        for shapes in (stored, new)
    )
    if old_nodes == new_nodes:
        old_names, new_names = (
            {path: plain_name(path) for path in shapes} for shapes in (stored, new)
        )
    else:
        old_names, new_names = _name_for_any_graph(stored), _name_for_any_graph(new)
    by_name = {name: path for path, name in old_names.items()}
    if unmatched := by_name.keys() ^ set(new_names.values()):
        name = min(unmatched)
        raise _describe_mismatch("checkpoint" if name in by_name else "template", name)

    sources = {path: by_name[name] for path, name in new_names.items()}
    for path, source in sources.items():
        old_shape = stored[source][1:] if is_per_node(source) else stored[source]
        new_shape = new[path][1:] if is_per_node(path) else new[path]
        if old_shape != new_shape:
            raise ValueError(
                "`template` must have the same array shapes as the checkpoint, but "
                f"{paths.show(plain_name(path))} has shape {new_shape} in the template and "
                f"{old_shape} in the checkpoint. Use the same model and compression ratio (`rate`) "
                "as in the saved run. If the first axis indexes replicas, use the same number of "
                "replicas; only the state of `across_nodes` adapts to a different number."
            )
    return sources


def _describe_mismatch(side: str, name: Path) -> ValueError:
    return ValueError(
        f"`template` must have the same pytree structure as the checkpoint, but only the {side} "
        f"has {paths.show(name)}. Use the same model and optimizer as in the saved run. To "
        "continue a run that used a plain optax optimizer, use `gossamer.from_dense`."
    )


def _name_for_any_graph(shapes: Shapes) -> dict[Path, Path]:
    """Names arrays as if `compressed_mix` had a graph that does not change.

    It keeps public copies of the weights for each matrix of its graph, whose number depends on the
    nodes. Any of them will do for all, since each follows the weights. The count of steps, which
    only selects the matrix, gets no name.
    """
    names, counters = {}, set()
    for path in shapes:
        name = names[path] = plain_name(path)
        if is_in_state(name) and "copies" in name:
            position = name.index("copies")
            transform, field = name[:position], name[position + 2 :]  # around "copies" and a number
            if field[:1] in (("public",), ("pull",)):
                names[path] = *transform, *field
                counters.add((*transform, "step"))
    return {path: name for path, name in names.items() if name not in counters}


def _cast_like(stored: Any, leaf: Any) -> Any:
    """Gives a stored leaf the type that the template has."""
    if is_random_key(leaf):
        return stored if is_random_key(stored) else _as_keys(stored, leaf)
    if hasattr(leaf, "sharding"):
        return jnp.asarray(stored, state_parts.choose_dtype(stored, leaf))
    if not hasattr(leaf, "dtype"):
        return np.asarray(stored).item()
    return np.asarray(stored, state_parts.choose_dtype(stored, leaf))


def _as_keys(integers: Any, keys: Any) -> jax.Array:
    return jax.random.wrap_key_data(integers, dtype=keys.dtype)


def _group_by_memory(
    sources: dict[Path, Path], stored: Shapes, new: Shapes
) -> Iterator[dict[Path, Path]]:
    """Parts arrays into groups no larger than the new state, since a few nodes cannot hold all."""
    limit = sum(map(math.prod, new.values()))
    group, group_size = {}, 0
    for path, source in sources.items():
        size = math.prod(stored[source])
        if group and group_size + size > limit:
            yield group
            group, group_size = {}, 0
        group[path] = source
        group_size += size
    if group:
        yield group


def _read_means(
    stored: StoredArrays,
    sources: dict[Path, Path],
    targets: dict[Path, jax.ShapeDtypeStruct],
    shardings: dict[Path, jax.NamedSharding],
) -> Arrays:
    """Reads arrays of the old nodes, and gives their means to all new ones."""
    masses = _find_masses(stored.shapes)
    to_read = {}
    for path, source in sources.items():
        mesh, spec, shape = shardings[path].mesh, shardings[path].spec, targets[path].shape
        if is_per_node(path):
            spec, shape = jax.P(*spec[1:]), shape[1:]
        if is_per_node(source):
            # The old nodes need not divide among the new ones. So each device reads one part of
            # the elements, for all old nodes, and only their means are sent.
            spec = jax.P(None, *shards.complete(spec, shape, dict(mesh.shape)))
        to_read[source] = jax.NamedSharding(mesh, spec)
        if source in masses:
            to_read[masses[source]] = jax.NamedSharding(mesh, jax.P())

    def average(arrays: Arrays) -> Arrays:
        means = {}
        for path, source in sources.items():
            array = arrays[source]
            if is_per_node(source):
                array = _mean(array, arrays[masses[source]] if source in masses else None)
            means[path] = jnp.broadcast_to(_cast_like(array, targets[path]), targets[path].shape)
        return means

    # Waiting frees these arrays before the next group is read.
    return jax.block_until_ready(jax.jit(average, out_shardings=shardings)(stored.read(to_read)))


def _find_masses(shapes: Shapes) -> dict[Path, Path]:
    """Finds the weights that `push_sum` mixes, each with the path of its masses w [nodes].

    Its nodes converge to the mean of w times the weights, not to the plain mean.
    """
    names, masses = set(map(plain_name, shapes)), {}
    own = list(filter(is_per_node, shapes))
    for mass in own:
        *transform, field = plain_name(mass)
        if field != "weight" or len(shapes[mass]) != 1 or (*transform, "step") not in names:
            continue
        root = mass[: mass.index("node_optimizer")]
        for path in own:
            if paths.starts_with(path, root) and (OFFSETS in path or "anchor" in path):
                masses[path] = mass
    return masses


def _mean(stacked: jax.Array, masses: jax.Array | None) -> jax.Array:
    """Averages an array [nodes, ...]. Counts, flags and random keys are those of the first node."""
    if not jnp.issubdtype(stacked.dtype, jnp.inexact):
        return stacked[0]
    wide = stacked.astype(jnp.promote_types(stacked.dtype, jnp.float32))
    if masses is not None:
        wide *= jnp.expand_dims(masses / masses.mean(), range(1, wide.ndim))
    return wide.mean(axis=0)
