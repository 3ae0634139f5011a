"""Crash-safe checkpoints: orbax storage with checksums, and recovery of the last intact one.

A checkpoint holds one pytree of arrays and one JSON object of plain metadata, such as the state of
the data iterator. One folder rename publishes both, so a process killed while writing leaves the
previous checkpoint as the newest. Leaves are stored under their tree paths
("params.encoder.kernel") with shape, dtype and CRC-32: a flipped bit is detected (orbax alone
misses it), and the error for another model names the leaves that differ. Nothing is pickled.

    checkpoints/<step>/state   the arrays, as an orbax (OCDBT) store
    checkpoints/<step>/record  the metadata, the manifest of the leaves and their checksums, as JSON
"""

import json
import sys
import zlib
from pathlib import Path
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np

from .. import learners, processes
from ..gradient_compression import error_feedback
from ..guards import paths, user_warnings
from ..guards.texts import show
from . import _orbax_errors
from .checkpoint_folder import ORBAX_MARKS, CheckpointFolder, Layout, Location, Owner

_ITEMS = frozenset({"state", "record"})


def save(folder: str | Path, step: int, state: Any, metadata: Any = None, *, keep: int = 2) -> None:
    """Writes a checkpoint atomically.

    History is linear: checkpoints of this or later steps, left by a run that rolled back, are
    removed first; earlier ones after the new one was read back. With several processes all must
    call this: each gathers the whole state, the first writes it, and the others wait.

    Args:
        folder: the folder of all checkpoints of a run.
        step: number of finished steps >= 0, the name of the checkpoint.
        state: pytree of arrays; typed random keys are allowed.
        metadata: any JSON-serializable value.
        keep: number of newest checkpoints that stay, >= 1.

    Raises:
        OSError: if it cannot be written, or not read back.
    """
    if keep < 1:
        raise ValueError(f"`keep` must be at least 1, got {keep}.")
    on_device = _flatten(state)
    leaves = {name: _to_host(leaf) for name, leaf in on_device.items()}
    manifest = {
        name: _describe(leaf) | {"crc32": _checksum(leaves[name]), "random_key": _key_kind(leaf)}
        for name, leaf in on_device.items()
    }
    content = {"metadata": metadata, "leaves": manifest}
    record = {"content": content, "crc32": _checksum_json(content)}
    if processes.is_first():
        _write(folder, step, leaves, record, keep)
    processes.wait(f"checkpoint {step}")


def _write(
    folder: str | Path, step: int, leaves: dict[str, np.ndarray], record: Any, keep: int
) -> None:
    from orbax import checkpoint as orbax  # Imported here because it takes long.

    folder, path = Path(folder), Path(folder, str(step))
    entries = CheckpointFolder(folder, _LAYOUT)
    entries.prepare(step)
    # The store takes no array without elements; the manifest is enough to restore those.
    stored = {name: x for name, x in leaves.items() if x.size}
    arguments = orbax.args.Composite(
        state=orbax.args.StandardSave(stored), record=orbax.args.JsonSave(record)
    )
    with _orbax_errors.removing_on_failure(path):
        with _open(folder) as manager:
            manager.save(step, args=arguments, force=True)
        _read(folder, step)
    for earlier, owner in list(entries.list_checkpoints().items())[:-keep]:
        if owner is Owner.GOSSAMER:
            entries.remove(earlier)


def restore(folder: str | Path, template: Any) -> tuple[int, Any, Any] | None:
    """Loads the newest intact checkpoint.

    Args:
        folder: the folder given to `save`.
        template: pytree of the structure, shapes and dtypes of the saved state, of arrays or of
            `jax.ShapeDtypeStruct`; arrays that are committed to devices give their sharding.  A
            state of another number of learners gets the mean of the stored ones in each, and
            float32 takes what was stored in half precision.

    Returns:
        (step, state, metadata), or None where there is no checkpoint.  A damaged newest checkpoint
        is skipped with a warning.

    Raises:
        ValueError: if all checkpoints are damaged, or the stored tree is not the template's.

    Example:
        >>> from gossamer.core.runs.checkpoint import restore, save
        >>> save("checkpoints", 3, {"weight": jnp.ones(2)}, {"note": "three steps"})
        >>> restore("checkpoints", {"weight": jnp.zeros(2)})
        (3, {'weight': Array([1., 1.], dtype=float32)}, {'note': 'three steps'})
    """
    saved_steps = steps(folder)
    for step in reversed(saved_steps):
        try:
            leaves, content = _read(folder, step)
        except Exception as error:  # A store can break in as many ways as it has layers.
            user_warnings.warn(
                f"checkpoint {Path(folder) / str(step)} is damaged "
                f"({_orbax_errors.reason(error)}); trying the one before."
            )
            continue
        state = _unflatten(template, leaves, content["leaves"], Path(folder) / str(step))
        return step, state, content["metadata"]
    if saved_steps:
        raise ValueError(
            f"`folder` holds only damaged checkpoints, of steps {saved_steps} in {folder}; "
            "restore it from a backup, or remove it to start again."
        )
    return None


def steps(folder: str | Path) -> list[int]:
    """The steps of the finished checkpoints in a folder, in rising order."""
    return list(CheckpointFolder(folder, _LAYOUT).list_checkpoints())


def _find_owner(checkpoint: Location, names: set[str]) -> Owner | None:
    """Recognizes what `save` wrote; a folder of the user's may have a number for its name too."""
    # Other programs have orbax write a "state" too, but no "record" beside it.
    return Owner.GOSSAMER if "record" in names and names <= _ITEMS | ORBAX_MARKS else None


_LAYOUT = Layout(_ITEMS, _find_owner)


def _open(folder: str | Path):
    from orbax import checkpoint as orbax

    options = orbax.CheckpointManagerOptions(
        create=False,
        enable_async_checkpointing=False,
        # Orbax would have all processes write; each reads for itself.
        multiprocessing_options=orbax.options.MultiprocessingOptions(
            primary_host=jax.process_index(), active_processes={jax.process_index()}
        ),
    )
    return orbax.CheckpointManager(paths.plain_path(Path(folder).resolve()), options=options)


def _read(folder: str | Path, step: int) -> tuple[dict[str, np.ndarray], dict[str, Any]]:
    """Reads a checkpoint's arrays by name, and its JSON record; verifies all checksums."""
    from orbax import checkpoint as orbax

    with _orbax_errors.without_logs(), _open(folder) as manager:
        record = manager.restore(step, args=orbax.args.Composite(record=orbax.args.JsonRestore()))
        content = record.record["content"]
        if record.record["crc32"] != _checksum_json(content):
            raise ValueError("the checksum of its record is wrong")
        manifest = content["leaves"]
        # Empty arrays need no reading: the manifest tells their shape and dtype.
        leaves = {
            name: np.zeros(entry["shape"], jnp.dtype(entry["dtype"]))
            for name, entry in manifest.items()
            if 0 in entry["shape"]
        }
        if len(leaves) < len(manifest):
            arguments = orbax.args.Composite(state=orbax.args.StandardRestore())
            leaves |= manager.restore(step, args=arguments).state
    for name, entry in manifest.items():
        if _checksum(leaves[name]) != entry["crc32"]:
            raise ValueError(f"the checksum of {name} is wrong")
    return leaves, content


def _flatten(tree: Any) -> dict[str, Any]:
    """The leaves by their paths, such as "params.dense.kernel"."""
    leaves = {}
    for path, leaf in jax.tree_util.tree_leaves_with_path(tree):
        name = jax.tree_util.keystr(path, simple=True, separator=".")
        if name in leaves:
            raise ValueError(f"`state` must not have two leaves named {name}; rename one.")
        leaves[name] = leaf
    return leaves


def _unflatten(template, leaves, manifest, path):
    """The stored leaves in the tree of the template; raises if names, shapes or dtypes differ."""
    template = error_feedback.as_stored(template, leaves)
    expected = {name: _describe(leaf) for name, leaf in _flatten(template).items()}
    stored = {
        name: {"shape": entry["shape"], "dtype": entry["dtype"]} for name, entry in manifest.items()
    }
    # Leaves stored in half precision are widened where the template has float32.
    for name in stored.keys() & expected.keys():
        if stored[name]["dtype"].endswith("float16") and expected[name]["dtype"] == "float32":
            leaves[name], stored[name]["dtype"] = leaves[name].astype(np.float32), "float32"
    if counter := _find_learner_counter(stored, expected):
        leaves = _for_learners(leaves, stored, counter, expected[counter]["shape"][0], path)
    if counter == "steps" and not any(map(_is_statistic, stored)):
        # Asynchronous runs up to release 0.3 stored no statistics; they take the template's.
        fresh = {name: x for name, x in _flatten(template).items() if _is_statistic(name)}
        leaves = leaves | fresh
        stored |= {name: expected[name] for name in fresh}
        manifest = manifest | {name: {"random_key": None} for name in fresh}
    if expected != stored:
        raise ValueError(
            f"`template` must have the tree of the checkpoint {path}, but "
            f"{_difference(expected, stored)}; continue with the configuration it was saved under, "
            "or choose another run folder."
        )
    restored = [
        _to_device(leaves[name], leaf, manifest[name]["random_key"])
        for name, leaf in _flatten(template).items()
    ]
    return jax.tree.unflatten(jax.tree.structure(template), restored)


def _find_learner_counter(stored: dict[str, Any], expected: dict[str, Any]) -> str | None:
    """The leaf with one count for each learner, of a `TrainState` or of an asynchronous run."""
    if not any(name.partition(".")[0] == "params" for name in stored):
        return None
    for name in ("skipped", "steps"):
        if all(len(x.get(name, {}).get("shape", ())) == 1 for x in (stored, expected)):
            return name
    return None


def _is_statistic(name: str) -> bool:
    return name.partition(".")[0] == "statistics"


def _for_learners(
    leaves: dict[str, np.ndarray],
    stored: dict[str, Any],
    counter: str,
    num_learners: int,
    path: Path,
) -> dict[str, np.ndarray]:
    """Gives each of `num_learners` the mean of the stored ones, and updates `stored` to match."""
    if (before := stored[counter]["shape"][0]) == num_learners:
        return leaves
    if processes.is_first():
        show(
            f"{path}: {num_learners} learners begin from the mean of its {before}.", file=sys.stderr
        )
    for entry in stored.values():
        entry["shape"] = [num_learners, *entry["shape"][1:]]

    def spread(name: str, x: np.ndarray) -> np.ndarray:
        if name == "steps":  # Asynchronous learners go on from the step that they made together.
            return np.full(num_learners, x.sum() // before, x.dtype)
        is_key = stored[name]["dtype"].startswith("key")
        mean = learners.average(jax.random.wrap_key_data(jnp.asarray(x)) if is_key else x)
        rows = learners.replicate(mean, num_learners)
        return np.asarray(jax.random.key_data(rows) if is_key else rows)

    return {name: spread(name, x) for name, x in leaves.items()}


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


def _key_kind(leaf: Any) -> str | None:
    """The generator of a typed random key, None for other arrays."""
    if jnp.issubdtype(jnp.result_type(leaf), jax.dtypes.prng_key):
        return str(jax.random.key_impl(leaf))
    return None


def _to_host(leaf: Any) -> np.ndarray:
    return processes.gather(leaf if _key_kind(leaf) is None else jax.random.key_data(leaf))


def _to_device(value: np.ndarray, like: Any, key_kind: str | None) -> jax.Array:
    array = jnp.asarray(value)
    if key_kind is not None:
        array = jax.random.wrap_key_data(array, impl=key_kind)
    # Uncommitted arrays must stay so, or they could not be combined with sharded ones.
    return processes.put(array, like.sharding) if getattr(like, "committed", False) else array


def _checksum(array: np.ndarray) -> int:
    return zlib.crc32(np.ascontiguousarray(array).tobytes())


def _checksum_json(content: Any) -> int:
    return zlib.crc32(json.dumps(content, sort_keys=True).encode())
