"""Results of a study: a table and plots.

A run counts as converged if its training loss over the last tenth of the log is finite and below
half that of uniform predictions, log(number of classes).

Slices show the loss around the classifier of a finished run (``core.training.weight_noise``).
"""

import json
import math
import os
from collections import defaultdict
from collections.abc import Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any, NamedTuple

import jax
import numpy as np
from matplotlib.figure import Figure

from ..core.files import text_table, whole_file
from ..core.runs import metrics
from ..core.training.weight_noise import filter_direction, slice_loss
from . import classifier, figures
from .image_data import ImageData, Images

SLICE = "slice.json"
NUMBER = 500  # images over which the loss is averaged


def measure(
    folder: str | Path, packed: str, data: ImageData, *, reach: float = 1.0, points: int = 11
) -> dict[str, list[float]]:
    """Test loss along a random direction, once for each folder.

    The statistics of batch norm stay those of the end of training.

    Args:
        folder: of a finished run; `slice.json` is written there.
        packed: name of the packed classifier in it.
        data: its images.
        reach: the largest distance, relative to the norm of the weights.
        points: number of positions from ``-reach`` to ``reach``.

    Returns:
        "positions" and "losses".

    Raises:
        ValueError: if there is no classifier.
    """
    path = Path(folder) / SLICE
    if path.exists():
        return json.loads(path.read_text(encoding="utf-8"))
    if not (Path(folder) / packed).exists():
        raise ValueError(
            f"{folder}: the run has a result but no model, which `--slices` needs; choose "
            "another folder with --run to train it again."
        )
    model = classifier.load(Path(folder) / packed)
    params = model.variables["params"]
    positions = np.linspace(-reach, reach, points)

    total = len(data.test)  # sampled evenly, since the images of a folder are sorted by class
    chosen = np.linspace(0, total, min(total, NUMBER), endpoint=False).astype(int)
    subset = Images(lambda index: data.test.read(chosen[index]), data.test.labels[chosen])

    def loss(params):
        moved = model._replace(variables=model.variables | {"params": params})
        return classifier.evaluate(moved, replace(data, test=subset)).loss

    direction = filter_direction(jax.random.key(0), params)
    losses = slice_loss(loss, params, direction, positions.tolist())
    curve = {"positions": positions.tolist(), "losses": losses.tolist()}
    whole_file.write_text(path, json.dumps(curve))
    return curve


RESULT = "result.json"


class RunResult(NamedTuple):
    """How a run ended; NaN throughout where it diverged."""

    train_loss: float  # mean over the last tenth of the log
    accuracy: float  # 0 to 1
    log: Sequence[Mapping[str, Any]]  # lines of metrics.jsonl
    slice: Mapping[str, Sequence[float]] | None = None  # "positions" and "losses", if measured


class Row(NamedTuple):
    """A run of a study and its result."""

    network: str
    batch_size: int
    learning_rate: float
    method: str
    seed: int
    result: RunResult


class Cell(NamedTuple):
    """The runs of one setting and method that differ in their seeds alone."""

    train_loss: float  # median over all seeds, those that diverged counting as infinite
    accuracy: float  # mean over seeds that did not diverge
    converged: int
    number: int  # of seeds


def read_result(folder: str | Path) -> RunResult:
    """The result of a finished run; one without a score, or whose score is NaN, diverged."""
    folder = Path(folder)
    log = metrics.read_log(folder)
    path = folder / RESULT
    stored: dict[str, Any] = json.loads(path.read_text(encoding="utf-8")) if path.exists() else {}
    if stored.get("loss") is None:
        return RunResult(math.nan, math.nan, log)
    losses = [row["loss"] for row in log if row.get("loss") is not None]
    # The training loss is the mean over the last tenth of the log.
    last = losses[-max(len(losses) // 10, 1) :]
    loss = float(np.mean(last)) if last else math.nan
    path = folder / SLICE
    loss_slice = json.loads(path.read_text(encoding="utf-8")) if path.exists() else None
    return RunResult(loss, stored["accuracy"], log, loss_slice)


def gather(rows: Sequence[Row], num_classes: int) -> dict[tuple[str, int, float], dict[str, Cell]]:
    """Summarizes runs over their seeds, by (network, batch size, learning rate), then method."""
    groups: dict[Any, list[RunResult]] = defaultdict(list)
    for row in rows:
        # All that identifies a run but its seed.
        groups[row[:4]].append(row.result)
    table: dict[Any, dict[str, Cell]] = defaultdict(dict)
    for (*setting, method), results in groups.items():
        losses = [
            math.inf if math.isnan(result.train_loss) else result.train_loss for result in results
        ]
        accuracies = [result.accuracy for result in results if not math.isnan(result.accuracy)]
        # Converged means below half the loss of uniform predictions.
        converged = sum(loss < math.log(num_classes) / 2 for loss in losses)
        accuracy = float(np.mean(accuracies)) if accuracies else math.nan
        table[tuple(setting)][method] = Cell(
            float(np.median(losses)), accuracy, converged, len(results)
        )
    return dict(table)


def table(rows: Sequence[Row], num_classes: int) -> str:
    """Training loss, accuracy and convergence of each setting by method, as aligned text."""
    cells = gather(rows, num_classes)
    methods = list(dict.fromkeys(row.method for row in rows))
    lines: list[tuple[str, ...]] = [("network", "batch", "rate", *methods)]
    for (network, batch, rate), by_method in cells.items():
        shown = [_show(by_method.get(method)) for method in methods]
        lines.append((network, str(batch), f"{rate:g}", *shown))
    return text_table.align(lines, right=range(1, 3 + len(methods)))


def _show(cell: Cell | None) -> str:
    """A cell as "loss accuracy converged/seeds", such as "0.312 88.4% 2/3"; "-" for none."""
    if cell is None:
        return "-"
    count = f"{cell.converged}/{cell.number}"
    if math.isnan(cell.accuracy):
        return f"diverged {count}"
    loss = "inf" if math.isinf(cell.train_loss) else f"{cell.train_loss:.3f}"
    return f"{loss} {100 * cell.accuracy:.1f}% {count}"


def compare(rows: Sequence[Row], num_classes: int, method: str, baseline: str) -> str:
    """In which settings a method does better, and where it does not, in plain words."""
    better, worse = [], []
    has_several_rates = len({row[:3] for row in rows}) > len({row[:2] for row in rows})  # of rates
    for (network, batch, rate), by_method in gather(rows, num_classes).items():
        if method in by_method and baseline in by_method:
            ours, theirs = (by_method[name].accuracy for name in (method, baseline))
            wins = not math.isnan(ours) and (math.isnan(theirs) or ours > theirs)
            setting = f"{network} at {batch}" + (f" (rate {rate:g})" if has_several_rates else "")
            (better if wins else worse).append(setting)
    return (
        f"{method} is more accurate than {baseline} in {len(better)} of "
        f"{len(better) + len(worse)} settings"
        + (f"; it is not with {', '.join(worse)}" if worse else "")
        + "."
    )


def draw(rows: Sequence[Row], num_classes: int, path: str | os.PathLike[str]) -> None:
    """Accuracy by batch size for each network, a line for each method, as a PNG file."""
    cells = gather(rows, num_classes)
    networks = list(dict.fromkeys(row.network for row in rows))
    methods = list(dict.fromkeys(row.method for row in rows))
    num_columns = min(len(networks), 5)
    num_rows = math.ceil(len(networks) / num_columns)
    figure = Figure(figsize=(3 * num_columns, 2.6 * num_rows), layout="constrained")
    axes = np.ravel(figure.subplots(num_rows, num_columns, squeeze=False, sharey=True))
    for axis, network in zip(axes, networks, strict=False):
        for method in methods:
            points = sorted(
                (batch, 100 * by_method[method].accuracy)
                for (name, batch, _), by_method in cells.items()
                if name == network and method in by_method
            )
            axis.plot(*zip(*points, strict=True), marker="o", markersize=3, label=method)
        axis.set_xscale("log", base=2)
        axis.xaxis.set_major_formatter("{x:g}")
        axis.set_title(network, fontsize=9)
        axis.set_xlabel("batch")
    for axis in axes[len(networks) :]:
        axis.set_visible(False)
    axes[0].set_ylabel("accuracy, %")
    axes[0].legend(frameon=False, fontsize=7)
    figures.save(figure, path)


def draw_rates(rows: Sequence[Row], path: str | os.PathLike[str]) -> bool:
    """Effective over nominal learning rate by step; false, without a file, if none was measured."""
    lines = []
    for row in rows:
        points = [
            (line["step"], line["effective_learning_rate"] / line["learning_rate"])
            for line in row.result.log
            if line.get("effective_learning_rate") is not None and line.get("learning_rate")
        ]
        if points:
            lines.append((row, *zip(*points, strict=True)))
    return _draw_lines(lines, path, xlabel="step", ylabel="effective / nominal learning rate")


def draw_slices(rows: Sequence[Row], path: str | os.PathLike[str]) -> bool:
    """The loss around each model; false, without a file, if no run measured it."""
    slices = [(row, row.result.slice) for row in rows]
    lines = [
        (row, curve["positions"], curve["losses"]) for row, curve in slices if curve is not None
    ]
    xlabel = "distance, in lengths of the weights"
    return _draw_lines(lines, path, xlabel=xlabel, ylabel="loss", yscale="log")


def _draw_lines(lines: Sequence[tuple], path: str | os.PathLike[str], **axes: str) -> bool:
    """Draws (run, x, y) if there are any: a panel for each batch and rate, seeds in one color."""
    if not lines:
        return False
    settings = sorted({(row.batch_size, row.learning_rate) for row, _, _ in lines})
    figure = Figure(figsize=(2 + 3.5 * len(settings), 3.5), layout="constrained")
    panels = figure.subplots(1, len(settings), squeeze=False, sharey=True)[0]
    first = {}  # line of each label
    for row, x, y in lines:
        label = f"{row.network}, {row.method}"
        color = first[label].get_color() if label in first else f"C{len(first)}"
        panel = panels[settings.index((row.batch_size, row.learning_rate))]
        (line,) = panel.plot(x, y, color=color, linewidth=1)
        first.setdefault(label, line)
    for panel, (batch, rate) in zip(panels, settings, strict=True):
        panel.set(title=f"batch {batch}, rate {rate:g}", **axes)
        panel.label_outer()
    figure.legend(first.values(), first, loc="outside right upper", frameon=False, fontsize=7)
    figures.save(figure, path)
    return True
