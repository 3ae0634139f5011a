"""Measurements that are made once: a test resumes by looking up what it has measured already.

A trial is a call of a function. Its result is kept in a file of its own, in a folder that is named
by all that the study depends on. So papers that share a study share its trials, and other data or
another plan can never find the results of this one.
"""

import hashlib
import json
from collections.abc import Callable, Iterable, Mapping, Sequence
from pathlib import Path
from typing import Any

import jax
import numpy as np
import safetensors
import safetensors.numpy

from .. import __version__
from ..core import trees
from ..core.files import whole_file
from ..core.runs import data_digest
from ..core.runs.progress import Amount

_LINES = 6  # of progress that a log gets for each group of trials


class Trials:
    """The trials in a folder."""

    def __init__(self, folder: Path):
        self.folder = folder

    def of(self, study: str, plan: Any, data: Iterable[Any] = ()) -> "Trials":
        """Returns the trials of a study, for a plan and the strings and arrays of its data."""
        # Another release may measure otherwise, so it shares no trials with this one.
        digests = data_digest.digest({"plan": [__version__, repr(plan)], "data": data})
        return Trials(self.folder / f"{study}-{_digest(json.dumps(digests))}")

    def each(
        self, doing: str, measure: Callable[..., Any], cases: Iterable[tuple[Any, ...]]
    ) -> list[Any]:
        """Returns ``measure(*case)`` for each case, as plain JSON values; shows the progress.

        Args:
            doing: what the trials are, for the user; a study's functions need different ones.
            measure: returns numbers, strings and arrays, in lists and dicts.
            cases: tuples whose `repr` tells them apart.
        """
        cases = list(cases)
        paths = [self.folder / f"{_digest(repr((doing, case)))}.json" for case in cases]
        results = [_read(path) for path in paths]
        missing = [number for number, result in enumerate(results) if result is None]
        if not missing:
            return results
        self.folder.mkdir(parents=True, exist_ok=True)  # or fails now, and not after the work
        with Amount(len(missing), doing, lines=_LINES) as amount:
            for number in missing:
                text = json.dumps(measure(*cases[number]), default=lambda x: np.asarray(x).tolist())
                whole_file.write_text(paths[number], text)
                results[number] = json.loads(text)  # as a resumed run will find it
                amount.advance(1)
        return results

    def arrays(self, name: Any, compute: Callable[[], dict[str, Any]]) -> dict[str, Any]:
        """Returns nested dicts of arrays, such as trained weights; `compute` makes them once."""
        path = self.folder / f"{_digest(repr(name))}.safetensors"
        try:
            named = safetensors.numpy.load_file(path)
        except (FileNotFoundError, safetensors.SafetensorError):
            leaves = trees.named_leaves(jax.device_get(compute()))
            # safetensors stores an array's memory as it lies, whatever its strides.
            named = {leaf: np.asarray(x, order="C") for leaf, x in leaves}
            self.folder.mkdir(parents=True, exist_ok=True)
            whole_file.write_bytes(path, safetensors.numpy.save(named))
        return trees.nest(named)


def by_key(results: Sequence[Mapping[str, Any]]) -> dict[str, Any]:
    """Turns the results of repetitions, nested dicts alike, into nested dicts of lists."""
    columns = {key: [result[key] for result in results] for key in results[0]}
    return {key: by_key(x) if isinstance(x[0], Mapping) else x for key, x in columns.items()}


def _digest(text: str) -> str:
    return hashlib.sha256(text.encode(errors="backslashreplace")).hexdigest()[:16]


def _read(path: Path) -> Any:
    """Reads a result; None if its file is missing or damaged, so that it is measured again."""
    try:
        return json.loads(path.read_text(encoding="utf-8"))
    except (FileNotFoundError, ValueError):
        return None
