"""A file of results, in which a measurement is looked up before it is made."""

import json
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any

from ...core.files import caching, locks, whole_file


class NotMeasuredError(LookupError):
    """A result is missing, and was not asked for."""


class Results:
    """The results of one task.

    Args:
        path: the file, which may hold other tasks and be shared by several processes.
        task: the name of the task.
        measures: whether a missing result is measured, or raises `NotMeasuredError`.
    """

    def __init__(self, path: Path, task: str, measures: bool):
        self._path, self._task, self._measures = path, task, measures

    def look_up(self, name: str, measure: Callable[[], Any]) -> Any:
        """The stored result, else that of `measure`."""
        if self.is_missing(name):
            if not self._measures:
                raise NotMeasuredError(name)
            self.store(name, measure())
        return self._read()[f"{self._task}: {name}"]

    def is_missing(self, name: str) -> bool:
        """Whether the file lacks a result."""
        return f"{self._task}: {name}" not in self._read()

    def store(self, name: str, found: Any) -> None:
        """Shows a result, and writes it into the file."""
        rounded = json.loads(json.dumps(found), parse_float=lambda x: float(f"{float(x):.6g}"))
        print(f"{self._task}: {name}: {rounded}", file=sys.stderr)
        with locks.one_at_a_time(caching.cache_dir() / "results"):
            results = self._read() | {f"{self._task}: {name}": rounded}
            lines = (json.dumps({key: results[key]})[1:-1] for key in sorted(results))
            whole_file.write_text(self._path, "{\n" + ",\n".join(lines) + "\n}\n")

    def _read(self) -> dict[str, Any]:
        return json.loads(self._path.read_text()) if self._path.exists() else {}
