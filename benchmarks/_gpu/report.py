"""The record of the GPU benchmark, which is one JSON file, and its tables."""

import json
import math
import re
from collections.abc import Iterable, Iterator, Sequence
from pathlib import Path
from typing import Any

import numpy as np

from ...core.files import whole_file
from .rows import FRAME_SECONDS, ROWS, SIZES, Case, Comparison, key_of

# "device", "versions" and so on, and under "results" the figures of each case by its key.
Record = dict[str, Any]

STORED = Path(__file__).parents[1] / "devices/gpu.json"
PAGE = Path(__file__).parents[2] / "docs/experiments/performance.md"
_TABLES = re.compile(r"(?<=<!-- gpu tables -->\n).*(?=<!-- end of gpu tables -->)", re.DOTALL)


class Results:
    """Collects what the workers find, and checks each case once its reference has arrived."""

    def __init__(self, cases: Sequence[Case]):
        self._timed = [case for case in cases if case.contender.reference is not None]
        self._samples: dict[str, dict[str, np.ndarray]] = {}
        self.figures: dict[str, dict[str, Any]] = {}

    def add(self, key: str, found: dict[str, Any]) -> None:
        """Adds figures, an error, or the samples of the results of a case."""
        if figures := {name: x for name, x in found.items() if name != "samples"}:
            self.figures.setdefault(key, {}).update(figures)
        if "samples" not in found:
            return
        self._samples[key] = found["samples"]
        for case in self._timed:
            pair = case.key, key_of(case.row, case.size, case.contender.reference)
            if key in pair and all(x in self._samples for x in pair):
                distance = measure_distance(*(self._samples[x] for x in pair))
                self.figures.setdefault(case.key, {}).update(
                    distance=distance if math.isfinite(distance) else None,
                    agrees=distance <= case.contender.tolerance,
                )

    def list_problems(self, is_counted: bool) -> list[str]:
        """Names the cases that failed, are wrong, or were not finished in time."""
        problems = [f"{key}: {x['error']}" for key, x in self.figures.items() if "error" in x]
        for case in self._timed:
            figures = self.figures.get(case.key, {})
            if "error" in figures:
                continue
            if ("counted" if is_counted else "ms") not in figures:
                problems.append(
                    f"{case.key}: not finished; raise --time-limit or choose fewer rows"
                )
            elif not is_counted and "agrees" not in figures:
                problems.append(f"{case.key}: not checked, since its reference is missing")
            elif not is_counted and not figures["agrees"]:
                problems.append(f"{case.key}: differs from its reference by {figures['distance']}")
        return problems


def measure_distance(found: dict[str, np.ndarray], right: dict[str, np.ndarray]) -> float:
    """The largest relative Euclidean distance of any result; NaN if one holds NaN."""
    distances = []
    for name, expected in right.items():
        differs = found[name] != expected  # a search has equal infinities in its empty slots
        size = np.linalg.norm(expected[np.isfinite(expected)])
        distances.append(np.linalg.norm(found[name][differs] - expected[differs]) / (size + 1e-30))
    return float(np.max(distances))


def write(path: Path, record: Record) -> None:
    """Writes a record atomically, with a line for each case and four digits for each figure."""
    record = json.loads(json.dumps(record), parse_float=lambda x: float(f"{float(x):.4g}"))
    results = record.pop("results")

    def lines(entries: Iterable[tuple[str, Any]]) -> str:
        return ",\n".join(f"{json.dumps(key)}: {json.dumps(value)}" for key, value in entries)

    text = f'{{\n{lines(record.items())},\n"results": {{\n{lines(sorted(results.items()))}\n}}}}\n'
    whole_file.write_text(path, text)


def read(path: Path) -> Record:
    """Reads a record."""
    try:
        record = json.loads(path.read_text(encoding="utf-8"))
    except ValueError:
        record = None
    if not isinstance(record, dict) or not {"device", "versions", "results"} <= record.keys():
        raise ValueError(f"{path}: is no record; pass the JSON file of `gossamer bench gpu`.")
    return record


def publish(record: Record, stored_path: Path = STORED, page: Path = PAGE) -> None:
    """Stores a record, and rewrites the manual's tables.

    Rows that the record lacks keep their stored figures, if device and versions are the same.
    """
    stored = read(stored_path) if stored_path.exists() else record
    if all(stored[name] == record[name] for name in ("device", "versions", "is_counted")):
        record = record | {"results": stored["results"] | record["results"]}
    text = _TABLES.sub(lambda _: f"\n{format_tables(record)}\n\n", page.read_text(encoding="utf-8"))
    write(stored_path, record)
    whole_file.write_text(page, text)


def format_tables(record: Record) -> str:
    """The device and versions, the comparisons, and each contender's details, in Markdown."""
    results = record["results"]
    sizes = [x for x in reversed(SIZES) if any(f"/{x}/" in key for key in results)]
    versions = ", ".join(f"{name} {x}" for name, x in record["versions"].items() if x)
    if record["is_counted"]:
        origin = f"All times are **counted** for one {record['device']}; nothing ran ({versions})."
    else:
        origin = f"All times are **measured** on one {record['device']} ({versions})."
    head = ["Work", "Baseline"]
    for size in sizes:
        head += [f"{size.capitalize()}: ms", "Baseline, ms", "Speedup"]
    tables = [origin, _format_table(head, _list_comparisons(record, sizes))]
    if sizes:
        kind = "counted" if record["is_counted"] else "measured"
        head = [f"{sizes[-1].capitalize()} size", f"Launches, {kind}", "Time, counted, ms"]
        head += ["Memory, counted, GB", "Compilation, measured, CPU s"]
        head += [] if record["is_counted"] else ["Distance from float32, measured"]
        details = [line[: len(head)] for line in _list_details(record, sizes[-1])]
        tables.append(_format_table(head, details))
    return "\n\n".join(tables)


def format_kernels(record: Record) -> str:
    """The costliest kernels of each case."""
    lines = []
    for key, figures in sorted(record["results"].items()):
        if "kernels" in figures:
            lines.append(f"{key}: {figures['ms']:.3g} ms, busy for {figures['busy_ms']:.3g}")
            lines += [f"{ms:10.3f} ms {n:6} x {name}" for name, n, ms in figures["kernels"][:3]]
    return "\n".join(lines)


def _list_comparisons(record: Record, sizes: Sequence[str]) -> Iterator[list[str]]:
    for name, row in ROWS.items():
        for comparison in row.comparisons:
            cells = [x for size in sizes for x in _compare(record, name, size, comparison)]
            # A count has no PyTorch beside it, and its own time stands among the details.
            if any(cells[2::3] if record["is_counted"] else cells[::3]):
                title = ", ".join(filter(None, [row.title, comparison.title]))
                yield [title, comparison.baseline_title, *cells]


def _compare(record: Record, row: str, size: str, comparison: Comparison) -> list[str]:
    """Our time, the baseline's and their ratio. A result that failed its check gets no ratio."""

    def add_times(names: Sequence[str]) -> float | str:
        parts = [record["results"].get(key_of(row, size, name), {}) for name in names]
        if any(x.get("agrees") is False for x in parts):
            return "wrong"
        if record["is_counted"]:
            times = [_estimate_ms(x) for x in parts]
        else:
            times = [x.get("ms") if x.get("agrees") else None for x in parts]
        return "" if None in times else sum(filter(None, times))

    ours, baseline = add_times(comparison.ours), add_times(comparison.baseline)
    if not comparison.baseline:
        sizes = ROWS[row].sizes[size]
        baseline = 1e3 * FRAME_SECONDS * sizes["batch"] * sizes["frames"] if ours else ""
    ratio = "" if isinstance(ours, str) or isinstance(baseline, str) else baseline / ours
    return [_format_number(x) for x in (ours, baseline, ratio)]


def _estimate_ms(figures: dict[str, Any]) -> float | None:
    return figures.get("counted", {}).get("with_launches_ms")


def _list_details(record: Record, size: str) -> Iterator[list[str]]:
    for name, row in ROWS.items():
        for contender in row.contenders:
            figures = record["results"].get(key_of(name, size, contender.name), {})
            if "compile_seconds" not in figures:  # PyTorch's details are in the record alone
                continue
            launches = figures["counted"] if record["is_counted"] else figures
            cells = _estimate_ms(figures), figures["memory_gb"], figures["compile_seconds"]
            yield [
                f"{row.title}, {contender.name}",
                f"{launches['launches']:,}" if "launches" in launches else "",
                *map(_format_number, cells),
                "" if figures.get("distance") is None else f"{figures['distance']:.1g}",
            ]


def _format_number(value: float | str | None) -> str:
    if value is None or isinstance(value, str):
        return value or ""
    return f"{value:,.0f}" if value >= 100 else f"{value:.1f}" if value >= 10 else f"{value:.2f}"


def _format_table(head: Sequence[str], lines: Iterable[Sequence[str]]) -> str:
    return "\n".join(f"| {' | '.join(x)} |" for x in (head, ["---"] * len(head), *lines))
