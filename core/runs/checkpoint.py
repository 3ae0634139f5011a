"""The checkpoints of `fit`: one pytree of arrays, and one JSON object of plain metadata.

`checkpoint_store` makes them atomic, and finds the newest good one. Leaves are stored under their
tree paths ("params.encoder.kernel") with shape and dtype, so the error for another model names the
leaves that differ. Only the first process writes, so the hosts need no shared disk until they
resume. Nothing is pickled.

    checkpoints/<step>/state   the arrays, as an orbax (OCDBT) store
    checkpoints/<step>/record  the metadata, and the shape, dtype and CRC-32 of each leaf, as JSON

The "record" is that JSON object, and an "entry" describes one leaf in it. A "draft" is a checkpoint
that is not published yet, and the "manifest" is a file with the checksums of the others. A training
state has a leading axis of replicas. `processes.largest` is the maximum of a value over all
processes, and so also a barrier.
"""

import contextlib
import sys
import zlib
from collections.abc import Collection
from pathlib import Path
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from jax.experimental import multihost_utils

from .. import learners, processes
from ..gradient_compression import error_feedback, stored_states
from ..guards.texts import show
from ..jax_tools import global_arrays
from . import divergence, host_values, manifest, orbax_errors
from .checkpoint_folder import ORBAX_MARKS, Layout, Location, Owner
from .checkpoint_store import Store
from .host_values import ProcessCountError
from .orbax_access import can_store, for_orbax, open_orbax

_ITEMS = frozenset({"state", "record"})


def save(
    folder: str | Path,
    step: int,
    state: Any,
    metadata: Any = None,
    *,
    keep: int = 2,
    protected: Collection[int] = (),
    continued_step: int | None = None,
    keeps_later: bool = True,
) -> None:
    """Writes a checkpoint atomically.

    Once it was read back, it replaces a checkpoint of the same step, and later ones are renamed to
    "<step>-skipped-<n>". Old ones are removed, except for the last in which an array was finite.
    With several processes all must call this: each gathers the whole state, the first writes it,
    and the others wait.

    Args:
        folder: the folder of all checkpoints of a run.
        step: number of finished steps >= 0, the name of the checkpoint.
        state: pytree of arrays; typed random keys are allowed.
        metadata: any JSON-serializable value.
        keep: number of newest checkpoints that stay, >= 1.
        protected: steps of older checkpoints that stay too.
        continued_step: the step that the run has resumed from or saved last, by default `step`.
            All checkpoints after it are renamed, and so never removed.
        keeps_later: if False, checkpoints after `step` are removed instead, as in a folder that
            holds only the best state.

    Raises:
        OSError: if it cannot be written, or not read back.
    """
    if keep < 1:
        raise ValueError(f"`keep` must be at least 1, got {keep}.")
    device_leaves = _flatten(state)
    host_leaves = {name: _to_host(leaf) for name, leaf in device_leaves.items()}
    entries = {
        name: _describe(leaf) | {"random_key": _prng_impl_name(leaf)}
        for name, leaf in device_leaves.items()
    }
    # A leaf whose value differs between processes is stored for all of them, [processes, ...].
    for name in _find_differing(device_leaves, host_leaves):
        host_leaves[name] = _stack_processes(host_leaves[name])
        entries[name]["process_count"] = jax.process_count()

    # Each process calls `processes.largest` exactly once below, with whether it has failed. So the
    # others wait for the first one, and learn of its failure.
    try:
        if processes.is_first():
            for name, entry in entries.items():
                entry["crc32"] = _checksum(host_leaves[name])
            content = {"metadata": metadata, "leaves": entries}
            store = Store(
                folder,
                _LAYOUT,
                keep=keep,
                protected=protected,
                continued_step=continued_step,
                keeps_later=keeps_later,
            )
            _write(store, step, host_leaves, content)
    except Exception:
        processes.largest(True)
        raise
    has_first_failed = processes.largest(False)
    if has_first_failed:
        raise OSError(f"the first process has failed to save step {step} in {folder}.")


def _find_differing(on_device: dict[str, Any], leaves: dict[str, np.ndarray]) -> list[str]:
    """Lists the names of the leaves whose values differ between processes, by their checksums.

    `on_device` has the state's leaves, and `leaves` their NumPy copies. An array that is sharded
    over several processes has one global value, so it is not compared.
    """
    if not processes.are_several():
        return []
    local_names = [
        name for name, leaf in on_device.items() if getattr(leaf, "is_fully_addressable", True)
    ]
    own_checksums = {name: _checksum(leaves[name]) for name in local_names}
    first, *others = processes.collect(own_checksums)  # an all-gather
    return [name for name in first if any(other.get(name) != first[name] for other in others)]


def _stack_processes(value: np.ndarray) -> np.ndarray:
    """Gathers one array from each process, as bytes, since JAX would round 64-bit types."""
    stacked = multihost_utils.process_allgather(np.frombuffer(value.tobytes(), np.uint8))
    return np.frombuffer(stacked.tobytes(), value.dtype).reshape(-1, *value.shape)


def _write(store: Store, step: int, leaves: dict[str, np.ndarray], content: Any) -> None:
    """Saves host arrays and their record through orbax, reads them back, and waits for the end."""
    from orbax import checkpoint as orbax  # Imported here because it takes long.

    record = {"content": content, "crc32": manifest.sum_json(content)}
    stored = {}
    for name, array in leaves.items():
        if array.size:  # orbax accepts no empty array; the record is enough to restore those.
            stored[name] = array.view(np.uint8) if _is_stored_as_bytes(array.dtype) else array
    items = {"state": orbax.args.StandardSave(stored), "record": orbax.args.JsonSave(record)}
    # The scan finds NaN and infinity. These NumPy arrays are copies of the run's JAX arrays.
    scan = divergence.start_scan(leaves, are_device_arrays=True)
    # Reading the draft back verifies its checksums before it is published.
    store.start_saving(step, items, scan, complete=lambda draft, _: _read(draft))
    store.wait()


def restore(
    folder: str | Path, template: Any, *, step: int | None = None
) -> tuple[int, Any, Any] | None:
    """Loads the newest checkpoint that is intact and has not diverged.

    Args:
        folder: the folder given to `save`.
        template: pytree of the structure, shapes and dtypes of the saved state, of arrays or of
            `jax.ShapeDtypeStruct`; arrays that are committed to devices give their sharding.  A
            state of another number of replicas gets the mean of the stored ones in each, and
            float32 takes what was stored in half precision.
        step: the saved step to load instead, whatever its values are.

    Returns:
        (step, state, metadata), or None where there is no checkpoint.  Damaged checkpoints, and
        those whose weights have become NaN, are skipped with a warning.

    Raises:
        ValueError: if all checkpoints are damaged, `step` is damaged or not saved, or the stored
            tree is not the template's.

    Example:
        >>> from gossamer.core.runs.checkpoint import restore, save
        >>> save("checkpoints", 3, {"weight": jnp.ones(2)}, {"note": "three steps"})
        >>> restore("checkpoints", {"weight": jnp.zeros(2)})
        (3, {'weight': Array([1., 1.], dtype=float32)}, {'note': 'three steps'})
    """
    found = Store(folder, _LAYOUT).restore(_read, initial=_flatten(template), chosen_step=step)
    if found is None:
        return None
    step, (leaves, content) = found
    state = _unflatten(template, leaves, content["leaves"], Path(folder, str(step)))
    return step, state, content["metadata"]


def is_checkpoint(path: Location) -> bool:
    """Returns whether a path is the folder of one step that `save` has written."""
    if not isinstance(path, Path) or not path.is_dir():  # `save` does not write into buckets.
        return False
    return _find_owner(path, {entry.name for entry in path.iterdir()}) is not None


def load(path: Path, template: Any) -> Any:
    """Returns the state in the folder of one step; `template` is as for `restore`."""
    leaves, content = _read(path)
    return _unflatten(template, leaves, content["leaves"], path)


def _select_own_values(leaves: dict[str, np.ndarray], entries: dict[str, Any], path: Path) -> None:
    """Replaces, in place, each leaf that was saved as [processes, ...] by this process's slice.

    `save` stacks the leaves whose values differ between processes. If the number of processes has
    changed since, a float leaf gets the first process's value, and any other leaf raises.
    """
    stacked = {name: leaves[name] for name, entry in entries.items() if "process_count" in entry}
    taken_from_first = []
    for name, by_process in stacked.items():
        has_count_changed = len(by_process) != jax.process_count()
        if has_count_changed and jnp.issubdtype(by_process.dtype, jnp.inexact):
            leaves[name] = by_process[0]
            taken_from_first.append(name)
        else:
            leaves[name] = select_own(by_process, f"`{name}`", path)
    if taken_from_first:
        host_values.report_first_floats(path, taken_from_first)


def check_writable(folder: str | Path) -> None:
    """Raises OSError in all processes, if the first cannot write checkpoints into a folder."""
    existed = Path(folder).exists()  # The probe below creates the folder.
    error = Store(folder, _LAYOUT).find_write_error() if processes.is_first() else None
    if processes.is_first() and not existed:
        with contextlib.suppress(OSError):  # Only a run with a checkpoint has the folder.
            Path(folder).rmdir()
    if processes.largest(error is not None):
        raise error or OSError(f"{folder}: the first process cannot write a checkpoint there.")


def steps(folder: str | Path) -> list[int]:
    """The steps of the finished checkpoints in a folder, in rising order."""
    return Store(folder, _LAYOUT).list_steps()


def select_own(of_processes: Any, subject: str, path: Path) -> Any:
    """Returns this process's entry of a sequence that has one for each process that saved."""
    if len(of_processes) != jax.process_count():
        raise ProcessCountError(
            f"{path} was saved by {len(of_processes)} processes with different values of "
            f"{subject}, which cannot be divided among {jax.process_count()}. Resume with "
            f"{len(of_processes)} processes."
        )
    return of_processes[jax.process_index()]


def _find_owner(checkpoint: Location, names: set[str]) -> Owner | None:
    """Decides from a folder's entry `names` whether `save` wrote it; None if it did not.

    A user's folder may also have a number as its name.
    """
    if manifest.NAME in names:
        # `Checkpointer` writes a manifest too, but has neither a "state" nor a "record" folder.
        is_ours = bool(names & _ITEMS)
    else:
        # Releases up to 0.8.0 wrote no manifest. Other programs have orbax write a "state" too, but
        # no "record" beside it.
        has_foreign_entries = bool(names - _ITEMS - ORBAX_MARKS)
        is_ours = "record" in names and not has_foreign_entries
    return Owner.GOSSAMER if is_ours else None


_LAYOUT = Layout(_ITEMS, _find_owner)


def _read(checkpoint: Location) -> tuple[dict[str, np.ndarray], dict[str, Any]]:
    """Reads a checkpoint's arrays by name, and its record; verifies the record's checksums."""
    try:
        with orbax_errors.without_logs():
            leaves, content = _read_items(for_orbax(checkpoint))
    except Exception as error:  # A store can break in as many ways as it has layers.
        raise manifest.DamagedError(orbax_errors.reason(error)) from error
    for name, entry in content["leaves"].items():
        if _checksum(leaves[name]) != entry["crc32"]:
            raise manifest.DamagedError(f"the checksum of {name} is wrong")
    return leaves, content


def _read_items(checkpoint: str) -> tuple[dict[str, np.ndarray], dict[str, Any]]:
    """Reads a checkpoint's record and arrays through orbax; only the record is verified here."""
    from orbax import checkpoint as orbax

    with open_orbax() as reader:
        arguments = orbax.args.Composite(record=orbax.args.JsonRestore())
        record = reader.restore(checkpoint, args=arguments).record
        content = record["content"]
        if record["crc32"] != manifest.sum_json(content):
            raise ValueError("the checksum of its record is wrong")
        # Empty arrays need no reading: the record tells their shape and dtype.
        leaves = {
            name: np.zeros(entry["shape"], jnp.dtype(entry["dtype"]))
            for name, entry in content["leaves"].items()
            if 0 in entry["shape"]
        }
        if len(leaves) < len(content["leaves"]):
            arguments = orbax.args.Composite(state=orbax.args.StandardRestore())
            leaves |= reader.restore(checkpoint, args=arguments).state
    for name, entry in content["leaves"].items():
        # Undo the view as uint8 of dtypes that orbax lacks. A random key's is no NumPy dtype.
        if not entry["random_key"] and _is_stored_as_bytes(dtype := jnp.dtype(entry["dtype"])):
            leaves[name] = leaves[name].view(dtype)
    return leaves, content


def _is_stored_as_bytes(dtype: np.dtype) -> bool:
    """Whether a dtype is one that orbax lacks, such as uint4, and is stored viewed as uint8."""
    return dtype.itemsize == 1 and not can_store(dtype)


def _flatten(tree: Any) -> dict[str, Any]:
    """The leaves by their paths, such as "params.dense.kernel"."""
    leaves = {}
    for path, leaf in jax.tree_util.tree_leaves_with_path(tree):
        name = jax.tree_util.keystr(path, simple=True, separator=".")
        if name in leaves:
            raise ValueError(f"`state` must not have two leaves named {name}; rename one.")
        leaves[name] = leaf
    return leaves


def _unflatten(template, leaves, entries, path):
    """Rebuilds the template's tree from stored leaves; raises if names, shapes or dtypes differ.

    Older optimizer states, half-precision leaves and another number of replicas are converted
    first. `leaves` has the stored arrays by name, and `entries` their descriptions in the record.
    `path` is the checkpoint's folder, for messages.
    """
    if any(leaf is ... for leaf in jax.tree.leaves(template)):
        raise ValueError(f"`template` must be the whole state that `fit` has saved in {path}.")
    _select_own_values(leaves, entries, path)
    # Old checkpoints may have error-feedback residuals of arrays that the template leaves out.
    template = error_feedback.as_stored(template, leaves)
    # `expected` and `stored` map each name to a shape and a dtype. Each conversion below updates
    # `stored` along with the arrays, so that the two must be equal in the end.
    expected = {name: _describe(leaf) for name, leaf in _flatten(template).items()}
    leaves, entries = _convert_optimizer(leaves, entries, expected)
    stored = {
        name: {"shape": entry["shape"], "dtype": entry["dtype"]} for name, entry in entries.items()
    }

    for name in stored.keys() & expected.keys():
        is_half_precision = stored[name]["dtype"].endswith("float16")  # also bfloat16
        if is_half_precision and expected[name]["dtype"] == "float32":
            leaves[name] = leaves[name].astype(np.float32)
            stored[name]["dtype"] = "float32"

    counter_name = _find_replica_counter(stored, expected)  # of a leaf [replicas], or None
    if counter_name:
        (num_learners,) = expected[counter_name]["shape"]
        leaves = _resize_replica_axis(leaves, stored, counter_name, num_learners, path)

    # Asynchronous runs up to release 0.3 stored no running statistics; they get the template's.
    is_asynchronous = counter_name == "steps"
    if is_asynchronous and not any(map(_is_statistic, stored)):
        initial_statistics = {
            name: leaf for name, leaf in _flatten(template).items() if _is_statistic(name)
        }
        leaves = leaves | initial_statistics
        stored |= {name: expected[name] for name in initial_statistics}
        entries = entries | {name: {"random_key": None} for name in initial_statistics}

    if expected != stored:
        raise ValueError(
            f"`template` must have the tree of the checkpoint {path}, but "
            f"{_difference(expected, stored)}; continue with the configuration it was saved under, "
            "or choose another run folder."
        )
    restored = [
        to_device(leaves[name], leaf, entries[name]["random_key"])
        for name, leaf in _flatten(template).items()
    ]
    return jax.tree.unflatten(jax.tree.structure(template), restored)


def _convert_optimizer(
    leaves: dict[str, np.ndarray], entries: dict[str, Any], expected: dict[str, Any]
) -> tuple[dict[str, np.ndarray], dict[str, Any]]:
    """Converts an older release's optimizer state to the expected leaves and their entries."""
    leaves = stored_states.convert_arrays(leaves, expected)
    # Leaves that the conversion has created need the expected dtype, and an entry in the record.
    for name in leaves.keys() - entries.keys():
        leaves[name] = leaves[name].astype(jnp.dtype(expected[name]["dtype"]))
        entries = entries | {name: _describe(leaves[name]) | {"random_key": None}}
    return leaves, {name: entries[name] for name in leaves}


def _find_replica_counter(stored: dict[str, Any], expected: dict[str, Any]) -> str | None:
    """Names the leaf whose length is the number of replicas; None for a state without replicas.

    A training state with replicas has a counter of shape [replicas]: "skipped" in a `TrainState`,
    and "steps" in an asynchronous run. `stored` and `expected` map the names of the checkpoint's
    and the template's leaves to their shapes and dtypes.
    """
    is_training_state = any(name.partition(".")[0] == "params" for name in stored)
    if not is_training_state:
        return None
    for name in ("skipped", "steps"):
        if name not in stored or name not in expected:
            continue
        # Without replicas, the counter is a scalar.
        if len(stored[name]["shape"]) == 1 and len(expected[name]["shape"]) == 1:
            return name
    return None


def _is_statistic(name: str) -> bool:
    return name.partition(".")[0] == "statistics"


def _resize_replica_axis(
    leaves: dict[str, np.ndarray],
    stored: dict[str, Any],
    counter: str,
    num_learners: int,
    path: Path,
) -> dict[str, np.ndarray]:
    """Changes the number of replicas: each new one gets the mean of the stored ones.

    Every leaf is [stored replicas, ...], and is returned as [num_learners, ...]. `stored` has the
    shape and dtype of each leaf, and is updated to match. `counter` names a leaf of the shape
    [stored replicas].
    """
    if (num_stored := stored[counter]["shape"][0]) == num_learners:
        return leaves
    if processes.is_first():
        show(
            f"{path}: {num_learners} learners begin from the mean of its {num_stored}.",
            file=sys.stderr,
        )
    for entry in stored.values():
        entry["shape"] = [num_learners, *entry["shape"][1:]]

    def resize(name: str, x: np.ndarray) -> np.ndarray:
        """Returns one stored leaf with `num_learners` copies of its mean over the replicas."""
        if name == "steps":  # Asynchronous replicas continue from their mean step count.
            return np.full(num_learners, x.sum() // num_stored, x.dtype)
        # Random keys are stored as raw integers; as typed keys, `replicate` splits them.
        is_key = stored[name]["dtype"].startswith("key")
        mean = learners.average(jax.random.wrap_key_data(jnp.asarray(x)) if is_key else x)
        copies = learners.replicate(mean, num_learners)
        return np.asarray(jax.random.key_data(copies) if is_key else copies)

    return {name: resize(name, x) for name, x in leaves.items()}


def _difference(expected: dict[str, Any], stored: dict[str, Any], limit: int = 3) -> str:
    """Names the first few leaves in which two trees differ."""

    def show(entry):
        return f"{entry['dtype']}{entry['shape']}" if entry else "absent"

    names = [x for x in {**expected, **stored} if expected.get(x) != stored.get(x)]
    shown = [
        f"{name} is {show(stored.get(name))} there and {show(expected.get(name))} here"
        for name in names[:limit]
    ]
    more = f" (and {len(names) - limit} more)" if len(names) > limit else ""
    return ", ".join(shown) + more


def _describe(leaf: Any) -> dict[str, Any]:
    """Shape and dtype as JSON; typed random keys have the dtype "key<...>"."""
    return {"shape": list(jnp.shape(leaf)), "dtype": str(jnp.result_type(leaf))}


def _prng_impl_name(leaf: Any) -> str | None:
    """The generator of a typed random key, None for other arrays."""
    if jnp.issubdtype(jnp.result_type(leaf), jax.dtypes.prng_key):
        return str(jax.random.key_impl(leaf))
    return None


def _to_host(leaf: Any) -> np.ndarray:
    return global_arrays.gather(
        leaf if _prng_impl_name(leaf) is None else jax.random.key_data(leaf)
    )


def to_device(value: np.ndarray, like: Any, key_kind: str | None = None) -> jax.Array:
    """Puts a stored array on the devices of the template's leaf `like`; rewraps random keys."""
    array = jnp.asarray(value)
    if key_kind is not None:
        array = jax.random.wrap_key_data(array, impl=key_kind)
    # Uncommitted arrays must stay so, or they could not be combined with sharded ones.
    return global_arrays.put(array, like.sharding) if getattr(like, "committed", False) else array


def _checksum(array: np.ndarray) -> int:
    return zlib.crc32(np.ascontiguousarray(array).tobytes())
