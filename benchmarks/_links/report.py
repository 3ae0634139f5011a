"""The tables and the figure of a `Study`, which measures what they ask for."""

import contextlib
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import Any

from .._harness.results import NotMeasuredError
from .job import Run
from .methods import METHODS
from .study import PROBE_STEPS, Study
from .worker import Link


def scores(
    study: Study, methods: Sequence[str], numbers: Sequence[int], longest: float, *, tuned: bool
) -> Iterator[str]:
    """Mean and deviation of the test scores, and the steps that reach dense training's."""

    def cell(method: str, number: int) -> str:
        learning_rate = study.tune(method if tuned else "dense")
        found = study.scores(run := Run(method, number, study.task.steps, learning_rate))
        if study.task.is_fine_tuning:
            text = f"{100 * found.mean():.1f} ± {100 * found.std(ddof=1):.1f}"
        else:
            text = f"{found.mean():.3f} ± {found.std(ddof=1):.3f}"
        if longest > 1 and not study.reaches(run):
            with contextlib.suppress(NotMeasuredError):
                run = study.shortest(method, number, learning_rate, longest)
                text += f" ({_over(study, run)}{run.steps:,})"
        return text

    methods = [name for name in methods if not METHODS[name].learns_as]
    return _tabulate("Learners", methods, numbers, cell)


def times(
    study: Study, methods: Sequence[str], number: int, links: Sequence[Link], longest: float
) -> Iterator[str]:
    """Seconds of the shortest run to the target, with its start-up in parentheses."""

    def cell(method: str, link: Link) -> str:
        run = study.shortest(method, number, study.tune(method), longest)
        starts = (True, False) if _has_second_start(study, method) else (False,)
        found = [study.clock(run, link, cached=cached) for cached in starts][::-1]
        parts = (f"{_over(study, run)}{x['seconds']:,.0f} ({x['start_up']:.0f})" for x in found)
        return "; again ".join(parts)

    return _tabulate(f"{number} processes", methods, links, cell)


def steps(
    study: Study, methods: Sequence[str], number: int, links: Sequence[Link]
) -> Iterator[str]:
    """Seconds of a single step, the last of a few."""

    def cell(method: str, link: Link) -> str:
        run = Run(method, number, PROBE_STEPS, study.task.learning_rate)
        return f"{study.clock(run, link)['last_step']:.2f}"

    return _tabulate(f"{number} processes", methods, links, cell)


def draw(
    study: Study,
    methods: Sequence[str],
    number: int,
    links: Sequence[Link],
    longest: float,
    path: Path,
) -> None:
    """A bar for the first start of each method that reaches the target, a panel for each link."""
    from matplotlib.figure import Figure

    figure = Figure(figsize=(8, 0.6 + 2.2 * len(links)), layout="constrained")
    panels = figure.subplots(len(links), 1, sharex=True, squeeze=False)[:, 0]
    for axes, link in zip(panels, links, strict=True):
        found = {}
        for method in methods:
            with contextlib.suppress(NotMeasuredError):
                if study.reaches(
                    run := study.shortest(method, number, study.tune(method), longest)
                ):
                    found[METHODS[method].title] = study.clock(run, link)
        titles = sorted(found, key=lambda title: -found[title]["seconds"])
        whole = axes.barh(titles, [found[x]["seconds"] for x in titles], label="steps")
        axes.barh(titles, [found[x]["start_up"] for x in titles], label="start-up")
        axes.bar_label(whole, fmt="{:,.0f}", padding=3)
        axes.set_title(str(link), loc="left", fontsize="medium")
        axes.spines[["top", "right"]].set_visible(False)
    panels[0].legend(frameon=False, loc="upper right")
    panels[-1].set_xlabel("seconds from the launch to the score of dense training")
    figure.savefig(path, dpi=90)


def _has_second_start(study: Study, method: str) -> bool:
    """Whether compiling is a large part of a run, so that it is timed with the cache too."""
    return study.task.is_fine_tuning and METHODS[method].compression.adapts_optimizer


def _over(study: Study, run: Run) -> str:
    return "" if study.reaches(run) else "over "


def _tabulate(
    head: str, methods: Sequence[str], columns: Sequence[Any], cell: Callable[[str, Any], str]
) -> Iterator[str]:
    """Lines of Markdown; a cell that was not measured is empty."""

    def known(method: str, column: Any) -> str:
        with contextlib.suppress(NotMeasuredError):
            return cell(method, column)
        return ""

    yield f"\n| {head} | {' | '.join(map(str, columns))} |\n|---{'|---' * len(columns)}|"
    for method in methods:
        if any(cells := [known(method, column) for column in columns]):
            yield f"| {METHODS[method].title} | {' | '.join(cells)} |"
