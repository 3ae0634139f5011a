"""Measurements that are made once: a test resumes by looking up what it has measured already.

A trial is a call of a function. Its result is kept in a file of its own, with its origin and its
CPU time, in a folder that is named by all that the study depends on. So papers that share a study
share its trials, and other code, data, plans or seeds can never find the results of this one.

    code-DIGEST/STUDY-DIGEST/    the first digest is of the code, the second of all the rest
"""

import hashlib
import itertools
import json
import time
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from pathlib import Path
from typing import Any

import jax
import numpy as np
import safetensors
import safetensors.numpy

from ..core.files import whole_file
from ..core.jax_tools import trees
from ..core.runs import data_digest
from ..core.runs.progress import Amount
from . import code_digest, mapped_runs, origin

SEEDS_OF_A_RUN = 1000  # far more than a test has repetitions, so two runs share none
_LINES = 6  # of progress that a log gets for each group of trials


class Trials:
    """The trials in a folder, of the run with a `seed`."""

    def __init__(self, folder: Path, seed: int = 0):
        self.folder = folder
        self.seed = seed
        self._used: dict[Path, tuple[origin.Origin, float]] = {}  # shared with the studies

    def origins(self) -> list[origin.Origin]:
        """Returns the code, machines and CPU time behind the results that were asked for so far."""
        return origin.summarize(self._used.values())

    @property
    def first_seed(self) -> int:
        """The seed of this run's first repetition; further ones count up from it."""
        return self.seed * SEEDS_OF_A_RUN

    def seeds(self, number: int) -> range:
        """Returns the seeds of this run's first repetitions."""
        return range(self.first_seed, self.first_seed + number)

    def of(self, study: str, plan: Any, data: Iterable[Any] = ()) -> "Trials":
        """Returns the trials of a study, for a plan and the strings and arrays of its data."""
        digests = data_digest.digest({"plan": [self.seed, repr(plan)], "data": data})
        trials = Trials(self._of_this_code() / f"{study}-{_digest(json.dumps(digests))}", self.seed)
        trials._used = self._used
        return trials

    def are_outdated(self) -> bool:
        """Tells whether the folder has trials, but only such as other code measured."""
        return any(self.folder.glob("*")) and not self._of_this_code().exists()

    def _of_this_code(self) -> Path:
        return self.folder / f"code-{code_digest.of_package()}"

    def each(
        self, doing: str, measure: Callable[..., Any], cases: Iterable[tuple[Any, ...]]
    ) -> list[Any]:
        """Returns ``measure(*case)`` for each case, as plain JSON values; shows the progress.

        Args:
            doing: what the trials are, for the user; a study's functions need different ones.
            measure: returns numbers, strings and arrays, in lists and dicts.
            cases: tuples whose `repr` tells them apart.
        """
        groups = [[case] for case in cases]
        return self._look_up(doing, measure, groups, lambda cases: [measure(*cases[0])])

    def each_mapped(
        self, doing: str, measure: Callable[..., Iterable[Any]], cases: Iterable[tuple[Any, Any]]
    ) -> list[Any]:
        """Like `each`, but an accelerator measures all runs of a setting together.

        Args:
            doing: as in `each`.
            measure: ``measure(setting, runs)`` returns a result for each run, by `map_runs`.
            cases: pairs of a setting, and a run such as a seed. Those of a setting are adjacent.
        """
        groups = [[case] for case in cases]  # A CPU loses only one run by an interruption.
        if mapped_runs.has_accelerator():
            cases = itertools.chain.from_iterable(groups)
            groups = [list(x) for _, x in itertools.groupby(cases, lambda case: case[0])]

        def measure_group(cases: list[Any]) -> Iterable[Any]:
            return measure(cases[0][0], [run for _, run in cases])

        return self._look_up(doing, measure, groups, measure_group)

    def _look_up(
        self,
        doing: str,
        measure: Callable[..., Any],
        groups: list[list[Any]],
        measure_group: Callable[[list[Any]], Iterable[Any]],
    ) -> list[Any]:
        """Returns the results of all cases; measures a group's missing ones in one call."""
        script = code_digest.outside_package(measure)

        def path_of(case: Any) -> Path:
            return self.folder / f"{_digest(script + repr((doing, case)))}.json"

        missing = [[case for case in group if not _read(path_of(case))] for group in groups]
        if any(missing):
            self.folder.mkdir(parents=True, exist_ok=True)  # or fails now, and not after the work
            with Amount(sum(map(len, missing)), doing, lines=_LINES) as amount:
                for cases in filter(None, missing):
                    measure_into(measure_group, cases, list(map(path_of, cases)))
                    amount.advance(len(cases))
        # New results are read from their files too, so that a resumed run finds the same values.
        return [self._use(path_of(case)) for group in groups for case in group]

    def _use(self, path: Path) -> Any:
        """Returns a trial's result, and notes its origin."""
        record = _read(path)
        self._used[path] = record["origin"], record["cpu_seconds"]
        return record["result"]

    def arrays(self, name: Any, compute: Callable[[], dict[str, Any]]) -> dict[str, Any]:
        """Returns nested dicts of arrays, such as trained weights; `compute` makes them once."""
        script = code_digest.outside_package(compute)
        return self.arrays_of_each((script, name), lambda _: [compute()], [None])[0]

    def arrays_of_each(
        self, name: Any, compute: Callable[[list[Any]], Iterable[Any]], runs: Sequence[Any]
    ) -> list[dict[str, Any]]:
        """Like `arrays` for several runs; ``compute(runs)`` makes the missing ones together."""
        script = code_digest.outside_package(compute)
        paths = {x: self.folder / f"{_digest(script + repr((name, x)))}.safetensors" for x in runs}
        named = {run: _read_arrays(path) for run, path in paths.items()}
        if missing := [run for run, found in named.items() if found is None]:
            for run, tree in zip(missing, compute(missing), strict=True):
                # safetensors stores an array's memory as it lies, whatever its strides.
                leaves = trees.named_leaves(jax.device_get(tree))
                named[run] = {leaf: np.asarray(x, order="C") for leaf, x in leaves}
                self.folder.mkdir(parents=True, exist_ok=True)
                whole_file.write_bytes(paths[run], safetensors.numpy.save(named[run]))
        return [trees.nest(named[run]) for run in runs]


def by_key(results: Sequence[Mapping[str, Any]]) -> dict[str, Any]:
    """Turns the results of repetitions, nested dicts alike, into nested dicts of lists."""
    columns = {key: [result[key] for result in results] for key in results[0]}
    return {key: by_key(x) if isinstance(x[0], Mapping) else x for key, x in columns.items()}


def by_setting(names: Collection[Any], results: Sequence[Mapping[str, Any]]) -> dict[Any, Any]:
    """Applies `by_key` to each setting's results; they are adjacent, and equally many."""
    groups = itertools.batched(results, len(results) // len(names))  # noqa: B911 (Python 3.12)
    return {name: by_key(group) for name, group in zip(names, groups, strict=True)}


def measure_into(
    measure_group: Callable[[list[Any]], Iterable[Any]], cases: list[Any], paths: list[Path]
) -> None:
    """Makes trials, and writes their files; they share the CPU time equally."""
    made_by = origin.of_this_process()
    started = time.process_time()
    results = jax.block_until_ready(list(measure_group(cases)))  # or the clock would stop too soon
    cpu_seconds = round((time.process_time() - started) / len(cases), 2)
    for result, path in zip(results, paths, strict=True):
        record = {"result": result, "origin": made_by, "cpu_seconds": cpu_seconds}
        whole_file.write_text(path, json.dumps(record, default=lambda x: np.asarray(x).tolist()))


def _digest(text: str) -> str:
    return hashlib.sha256(text.encode(errors="backslashreplace")).hexdigest()[:16]


def _read(path: Path) -> Any:
    """Reads a trial; None if its file is missing or damaged, so that it is measured again."""
    try:
        return json.loads(path.read_text(encoding="utf-8"))
    except (FileNotFoundError, ValueError):
        return None


def _read_arrays(path: Path) -> Any:
    """Reads named arrays; None if their file is missing or damaged."""
    try:
        return safetensors.numpy.load_file(path)
    except (FileNotFoundError, safetensors.SafetensorError):
        return None
