"""Run folders: configuration, versions and seed of a run.

    config.json        the configuration, a dataclass as JSON
    versions.json      Python and package versions, platform and devices; revisions of hub models
    seed               the seed of the run, in decimal digits
    data.json          digests of what it was trained on, see `data_digest`
    metrics.jsonl      see `metrics`; beside it the event files of TensorBoard
    checkpoints/       see `checkpoint`; best/ keeps the best one by a validation metric
    traces/            event traces of asynchronous learners

Opening a folder again continues its run, and only that run: another configuration is refused.
"""

import dataclasses
import importlib.metadata
import json
import os
import platform
import re
from collections.abc import Callable, Collection
from pathlib import Path
from typing import Any

import numpy as np

from .. import processes
from ..files import locks, whole_file
from ..guards import user_warnings
from . import data_digest

PACKAGES = ("gossamer", "jax", "jaxlib", "flax", "optax", "orbax-checkpoint", "grain", "numpy")
OWN_FILES = {"versions.json", "seed", data_digest.FILE}

Upgrade = Callable[[dict[str, Any]], dict[str, Any]]
"""An application's ``upgrade_config``, which completes a configuration of an earlier release."""


def open_run(
    folder: str | Path,
    config: Any,
    *,
    seed: int,
    free_fields: Collection[str] = (),
    data: data_digest.Digests | None = None,
    upgrade: Upgrade = dict,
) -> Path:
    """Makes a run folder, or opens it again to continue the run in it.

    Args:
        folder: where the run lives.
        config: a dataclass (or dict) of numbers, strings, sequences, dicts and dataclasses.
        seed: the seed of the run.
        free_fields: dotted names of fields that may change when the run continues, such as
            "progress".
        data: digests of what the run is trained on, to be kept; see `data_digest.check`.
        upgrade: applied to the stored configuration before it is compared with `config`.

    Raises:
        ValueError: if the folder belongs to a run with another configuration or seed, or holds
            files but no run.  Fields that a configuration has gained since have their defaults.

    Example:
        >>> from gossamer.core.runs.run_folder import open_run
        >>> folder = open_run("runs/one", {"steps": 1000}, seed=0)
    """
    folder = Path(folder)
    content = as_json(config)
    is_new = bool(processes.largest(not (folder / "config.json").exists()))
    check_run(folder, config, seed=seed, free_fields=free_fields, upgrade=upgrade)
    if not is_new:
        if processes.is_first():
            _warn_of_other_versions(folder)
        return folder
    processes.wait("all looked at the run folder")
    if processes.is_first():
        _begin(folder, content, seed, data)
    processes.wait("the run folder is there")
    if not (folder / "config.json").exists():
        raise ValueError(
            f"`folder` must be on a disk that all processes see, got {folder}, which the first one "
            "made and this one does not see."
        )
    return folder


def check_run(
    folder: str | Path,
    config: Any,
    *,
    seed: int,
    free_fields: Collection[str] = (),
    upgrade: Upgrade = dict,
) -> None:
    """Raises as `open_run` would, without writing; call it before expensive work."""
    folder = Path(folder)
    if (folder / "config.json").exists() and (folder / "seed").exists():
        _check_same_run(folder, upgrade(read_config(folder)), config, seed, free_fields)
    elif folder.is_dir() and not _is_unused(folder):
        raise ValueError(
            f"`folder` must be new, empty or hold a run, got {folder} with other files; choose "
            "another folder with --run."
        )


def note_revisions(folder: Path, revisions: dict[str, str]) -> None:
    """Adds to versions.json the commits of the hub's models that a run starts from."""
    path = folder / "versions.json"
    if processes.is_first():
        whole_file.write_text(path, json.dumps(_read_json(path) | revisions, indent=2) + "\n")


def _read_json(path: Path) -> dict[str, Any]:
    """Loads a JSON object that a run has written."""
    try:
        content = json.loads(path.read_text(encoding="utf-8"))
    except (ValueError, RecursionError):
        content = None
    if not isinstance(content, dict):
        raise ValueError(f"{path}: is damaged; restore it from a backup, or train anew.")
    return content


def _begin(folder: Path, content: Any, seed: int, data: data_digest.Digests | None) -> None:
    folder.mkdir(parents=True, exist_ok=True)
    whole_file.write_text(folder / "versions.json", json.dumps(versions(), indent=2) + "\n")
    whole_file.write_text(folder / "seed", f"{seed}\n")
    if data is not None:
        whole_file.write_text(folder / data_digest.FILE, json.dumps(data, indent=2) + "\n")
    # The configuration comes last: a folder that has it is complete.
    whole_file.write_text(folder / "config.json", json.dumps(content, indent=2) + "\n")


def read_config(folder: str | os.PathLike[str]) -> dict[str, Any]:
    """The configuration stored in a run folder, as plain JSON values."""
    path = Path(folder) / "config.json"
    if not path.exists():
        raise ValueError(f"`folder` must hold a run, got {folder} without config.json.")
    return _read_json(path)


def as_json(config: Any) -> Any:
    """A configuration as plain JSON values: dataclasses become objects, tuples become lists."""
    return json.loads(json.dumps(config, default=_encode))


def versions() -> dict[str, Any]:
    """Versions of Python and of the packages that affect results, platform and devices."""
    import jax

    installed = {"python": platform.python_version()}
    for package in PACKAGES:
        try:
            installed[package] = importlib.metadata.version(package)
        except importlib.metadata.PackageNotFoundError:
            installed[package] = "absent"
    devices = [device.device_kind for device in jax.devices()]
    return installed | {
        "platform": platform.platform(),
        "backend": jax.default_backend(),
        "devices": devices,
    }


def _check_same_run(folder, stored, config, seed, free_fields):
    """Refuses a seed or configuration that differs from the folder's, but in `free_fields`."""
    stored = _with_new_fields(stored, config)
    stored_seed = int((folder / "seed").read_text(encoding="utf-8"))
    stored = _fields(stored) | {"run seed": stored_seed}
    requested = _fields(as_json(config)) | {"run seed": seed}
    different = [
        f"{name} is {_show(stored, name)} there and {_show(requested, name)} here"
        for name in {**stored, **requested}
        if _show(stored, name) != _show(requested, name) and name not in free_fields
    ]
    if different:
        raise ValueError(
            f"`config` must be that of the run in {folder}: " + ", ".join(different) + ". Choose "
            "another folder with --run, or continue with the stored configuration."
        )


def _with_new_fields(stored: Any, config: Any) -> Any:
    """A stored configuration with the defaults of fields that its dataclasses gained since."""
    if isinstance(stored, dict) and isinstance(config, dict):
        return {name: _with_new_fields(value, config.get(name)) for name, value in stored.items()}
    if not isinstance(stored, dict) or not dataclasses.is_dataclass(config):
        return stored
    completed = dict(stored)
    for field in dataclasses.fields(config):
        if field.name in stored:
            completed[field.name] = _with_new_fields(
                stored[field.name], getattr(config, field.name)
            )
        elif field.default_factory is not dataclasses.MISSING:
            completed[field.name] = as_json(field.default_factory())
        elif field.default is not dataclasses.MISSING:
            completed[field.name] = as_json(field.default)
    return completed


def _show(fields: dict[str, Any], name: str) -> str:
    return json.dumps(fields[name]) if name in fields else "absent"


def _warn_of_other_versions(folder: Path) -> None:
    """Warns if the versions or devices differ from those with which the run began."""
    stored = _read_json(folder / "versions.json")
    current = versions()
    different = [
        f"{name} {stored.get(name)} -> {current[name]}"
        for name in current
        if stored.get(name) != current[name]
    ]
    if different:
        user_warnings.warn(
            f"the run in {folder} continues under other versions, so that its results may differ "
            f"in the last bits: {', '.join(different)}."
        )


def _fields(content: Any, prefix: str = "") -> dict[str, Any]:
    """The leaves of nested JSON objects by their dotted names."""
    if not isinstance(content, dict):
        return {prefix.removesuffix("."): content}
    leaves = {}
    for name, value in content.items():
        leaves |= _fields(value, f"{prefix}{name}.")
    return leaves


def _encode(value: Any) -> Any:
    """Converts what `json` cannot write by itself: dataclasses, paths and NumPy's scalars."""
    if dataclasses.is_dataclass(value) and not isinstance(value, type):
        return dataclasses.asdict(value)
    if isinstance(value, os.PathLike):
        return os.fspath(value)
    if isinstance(value, np.generic):
        return value.item()
    raise TypeError(
        "`config` must hold numbers, strings, sequences, dicts and dataclasses, got "
        f"{type(value).__name__}; store a name instead of the object."
    )


def _is_unused(folder: Path) -> bool:
    """Whether a folder holds at most what an interrupted opening leaves, to be written anew."""
    names = {entry.name for entry in folder.iterdir()} - {locks.WRITER_LOCK}
    names = {name for name in names if not re.fullmatch(whole_file.DRAFT_PATTERN, name)}
    if not names or not names <= OWN_FILES:
        return not names
    # A user may have a data.json too. Ours follows the versions, which are written first and whole.
    try:
        return {"gossamer", "backend"} <= _read_json(folder / "versions.json").keys()
    except (OSError, ValueError):
        return False
