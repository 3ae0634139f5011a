"""Studies that change parts of a training: their configurations, and a file of their errors."""

import json
from pathlib import Path

import filelock
import numpy as np

from ...core.files import whole_file


def merge(fields: dict, changes: dict) -> None:
    """Writes nested `changes` into the nested `fields` of a configuration, in place."""
    for name, value in changes.items():
        if isinstance(value, dict):
            merge(fields[name], value)
        else:
            fields[name] = value


def read_results(path: Path) -> dict[str, list[int]]:
    """Reads the word errors of each utterance, by the name of the run; a missing file has none."""
    return json.loads(path.read_text()) if path.exists() else {}


def store_result(name: str, errors: np.ndarray, path: Path) -> None:
    """Adds a run's word errors to the file; other processes may do so at the same time."""
    with filelock.FileLock(path.with_suffix(".lock")):
        known = read_results(path) | {name: [int(number) for number in errors]}
        lines = [f"  {json.dumps(key)}: {json.dumps(known[key])}" for key in sorted(known)]
        whole_file.write_text(path, "{\n" + ",\n".join(lines) + "\n}\n")
