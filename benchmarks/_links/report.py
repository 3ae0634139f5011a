"""Time to accuracy, from the accuracies of runs and the times of steps: tables and a figure."""

from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
from matplotlib.figure import Figure
from matplotlib.ticker import LogLocator

from . import task
from .methods import METHODS

Results = dict[str, Any]  # see `run_name` and `step_name`
MARGIN = 0.005  # of accuracy, below that of dense training


class Setting(NamedTuple):
    """Where a step is timed."""

    number: int  # of processes
    megabits: float
    delay: float = 0.0  # seconds that one of them idles in every step

    def __str__(self) -> str:
        return f"{self.number} at {self.megabits:g} Mbit/s" + (", one slow" if self.delay else "")


def trained_as(method: str, number: int) -> tuple[str, int]:
    """The method and number of learners whose runs give the accuracy."""
    method = METHODS[method].learns_as or method
    # These are linear in the learners' gradients, so that only their mean matters.
    return method, {"dense": 1, "power_sgd": 2, "ddp_power_sgd": 2}.get(method, number)


def run_name(method: str, number: int) -> str:
    """The key of accuracies [seeds, stops], by the steps of a run."""
    return "accuracy: {}, {}".format(*trained_as(method, number))


def step_name(method: str, setting: Setting) -> str:
    """The key of a timing."""
    return "time: {}, {}, {:g}, {:g}".format(method, *setting)


def target(results: Results) -> float:
    """The mean final accuracy that a method has to reach."""
    return _runs(results, "dense", 1)[task.STEPS][:, -1].mean() - MARGIN


def _reaches(results: Results, accuracy: float) -> bool:
    return round(accuracy, 3) >= round(target(results), 3)  # as the table prints them


def curve(results: Results, method: str, setting: Setting) -> tuple[np.ndarray, np.ndarray]:
    """Seconds and mean accuracies of the shortest run that reaches the target, else the longest."""
    runs = _runs(results, method, setting.number)
    steps = min((n for n in runs if _reaches(results, runs[n][:, -1].mean())), default=max(runs))
    accuracies = runs[steps].mean(0)
    step = results[step_name(method, setting)]["step"]
    seconds = step * steps * np.linspace(0, 1, len(accuracies) + 1)[1:]
    if (count := METHODS[method].dense_steps) and METHODS[method].engine == "torch":
        seconds += count * (results[step_name("ddp", setting)]["step"] - step)
    elif count:
        seconds += count * results[step_name("dense", setting)]["step"]
    return seconds, accuracies


def tabulate(results: Results, settings: Sequence[Setting]) -> Iterator[str]:
    """Lines of Markdown: accuracies, then seconds to the target with those of a step."""

    def accuracies(method: str, number: int) -> str:
        runs = _runs(results, method, number).items()
        finals = [(steps, 100 * x[:, -1]) for steps, x in sorted(runs)]
        return "; ".join(f"{steps}: {x.mean():.1f} ± {x.std(ddof=1):.1f}" for steps, x in finals)

    def seconds(method: str, setting: Setting) -> str:
        step = results.get(step_name(method, setting), {}).get("step")
        if not _is_known(results, method, setting):
            return f"({step:.2f})" if step else ""
        times, accuracies = curve(results, method, setting)
        return (
            f"{'' if _reaches(results, accuracies[-1]) else 'over '}{times[-1]:,.0f} ({step:.2f})"
        )

    numbers = sorted({setting.number for setting in settings})
    tables: list[Any] = [("Learners", numbers, accuracies), ("Processes", settings, seconds)]
    for head, columns, cell in tables:
        yield f"\n| {head} | {' | '.join(map(str, columns))} |\n|---{'|---' * len(columns)}|"
        for name, method in METHODS.items():
            if cell is seconds or not method.learns_as:
                cells = (cell(name, column) for column in columns)
                yield f"| {method.title} | {' | '.join(cells)} |"


def draw(results: Results, settings: Sequence[Setting], path: Path) -> None:
    """Accuracy against wall time, a panel for each setting."""
    rows = -(-len(settings) // 2)
    figure = Figure(figsize=(9, 1 + 2.8 * rows), layout="constrained")
    lines = {}
    for place, setting in enumerate(settings, start=1):
        axes = figure.add_subplot(rows, 2, place, xscale="log", title=f"Processes: {setting}")
        axes.set(xlabel="wall time (s)", ylabel="accuracy (%)")
        axes.xaxis.set(major_locator=LogLocator(subs=(1, 2, 5)), minor_formatter="")
        axes.xaxis.set_major_formatter("{x:g}")
        axes.axhline(100 * target(results), color="black", linewidth=0.7)
        for color, (name, method) in enumerate(METHODS.items()):
            if _is_known(results, name, setting):
                seconds, accuracies = curve(results, name, setting)
                style = f"C{color}.{'--' if method.engine == 'torch' else '-'}"
                (lines[method.title],) = axes.plot(seconds, 100 * accuracies, style)
    figure.legend(lines.values(), lines, loc="outside lower center", ncols=4, frameon=False)
    figure.savefig(path, dpi=90)


def _runs(results: Results, method: str, number: int) -> dict[int, np.ndarray]:
    return {int(n): np.array(x) for n, x in results.get(run_name(method, number), {}).items()}


def _is_known(results: Results, method: str, setting: Setting) -> bool:
    dense = "ddp" if METHODS[method].engine == "torch" else "dense"
    needed = {run_name(method, setting.number), *(step_name(x, setting) for x in (method, dense))}
    return needed <= set(results) and task.STEPS in _runs(results, "dense", 1)
