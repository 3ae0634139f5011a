"""Measures wall time to a target loss on eight machines that differ in speed, or join and leave.

    pip install '.[ray]' 'torch>=2.13' torchft 'opentelemetry-sdk<1.40'
    sudo "$(command -v python)" benchmarks/learners/unequal_machines.py books.txt

A perceptron learns from scratch to predict the next letter of a plain text. Each machine is a
process in a network namespace, behind a link of 100 Mbit/s with a round trip of 50 ms, and its
gradient takes a pause, as if a device were working. A table of labeled texts in place of the plain
text gives another race, in which two such machines fine-tune MiniLM with real gradients. What the
file of results has is not measured again.
"""

import argparse
import contextlib
import tempfile
from pathlib import Path

from gossamer.benchmarks._churn import fine_tuning
from gossamer.benchmarks._churn.machine import LIBRARIES
from gossamer.benchmarks._churn.race import SETTINGS, TITLES, Race
from gossamer.benchmarks._harness import peers, plain_errors
from gossamer.benchmarks._harness.results import NotMeasuredError, Results
from gossamer.benchmarks._links import task
from gossamer.benchmarks._links.job import Job, Run

Found = dict[tuple[str, str], tuple[Run, dict[str, float]]]  # by setting and method


def parse_options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description="Training on unequal machines that come and go.")
    parser.add_argument(
        "text", type=Path, help="a plain text of at least 100,000 letters, or a table"
    )
    parser.add_argument("--methods", nargs="+", choices=TITLES, default=list(TITLES))
    parser.add_argument("--settings", nargs="+", choices=SETTINGS, default=list(SETTINGS))
    parser.add_argument("--target", type=float, default=1.7, help="loss on the development rows")
    parser.add_argument("--pause", type=float, default=0.1, help="seconds of a gradient")
    parser.add_argument("--results", type=Path, default=Path("runs/unequal_machines.json"))
    parser.add_argument("--stored", action="store_true", help="measure nothing, show the results")
    parser.add_argument("--figure", type=Path)
    return parser.parse_args()


def tabulate(found: Found) -> None:
    heads = (
        "Setting",
        "Method",
        "Seconds",
        "Start-up",
        "In pauses",
        "Steps",
        "Period",
        "Test loss",
    )
    print(f"| {' | '.join(heads)} |\n{'|---' * len(heads)}|")
    for (setting, method), (run, figures) in found.items():
        again = f"; again {figures['return']:.0f}" if figures["return"] else ""
        cells = [SETTINGS[setting].title, TITLES[method], f"{figures['seconds']:.0f}"]
        cells += [f"{figures['start_up']:.0f}{again}", f"{figures['share']:.0%}", f"{run.steps:,}"]
        print(f"| {' | '.join(cells)} | {run.period or ''} | {figures['test']:.3f} |")
    if shares := [figures["mixing"] for _, figures in found.values() if figures.get("mixing")]:
        print(f"\nPeers spent {min(shares):.1%} to {max(shares):.1%} of their time in `mix`.")


def draw(found: Found, target: float, path: Path) -> None:
    """A bar for each method, a panel for each setting."""
    from matplotlib.figure import Figure

    settings = list(dict.fromkeys(setting for setting, _ in found))
    figure = Figure(figsize=(8, 0.6 + 1.8 * len(settings)), layout="constrained")
    panels = figure.subplots(len(settings), 1, sharex=True, squeeze=False)[:, 0]
    for axes, setting in zip(panels, settings, strict=True):
        bars = {TITLES[method]: x for (name, method), (_, x) in found.items() if name == setting}
        titles = sorted(bars, key=lambda title: -bars[title]["seconds"])
        whole = axes.barh(titles, [bars[x]["seconds"] for x in titles], label="training")
        axes.barh(titles, [bars[x]["start_up"] for x in titles], label="first start-up")
        axes.bar_label(whole, fmt="{:,.0f}", padding=3)
        axes.set_title(SETTINGS[setting].title, loc="left", fontsize="medium")
        axes.spines[["top", "right"]].set_visible(False)
    panels[0].legend(frameon=False, loc="upper right")
    panels[-1].set_xlabel(f"seconds from the launch to a loss of {target:g}")
    figure.savefig(path, dpi=90)


def main() -> None:
    options = parse_options()
    kind = task.describe(options.text)
    found: Found = {}
    with tempfile.TemporaryDirectory() as rows:
        if not options.stored:
            methods = [] if kind.is_fine_tuning else options.methods
            options.methods = [x for x in methods if peers.find(LIBRARIES[x])]
            options.results.parent.mkdir(parents=True, exist_ok=True)
            task.prepare(options.text, Path(rows))
        results = Results(options.results, kind.name, measures=not options.stored)

        def make_job(run: Run) -> Job:
            return Job(kind, run, rows, "", (0,), "")

        if kind.is_fine_tuning:
            for row in fine_tuning.tabulate(results, make_job):
                print(f"| {' | '.join(row)} |", flush=True)
            return
        race = Race(results, make_job, options.target, options.pause)
        for setting in options.settings:
            for method in options.methods:
                with contextlib.suppress(NotMeasuredError):
                    found[setting, method] = race.measure(method, setting)
    tabulate(found)
    if options.figure:
        draw(found, options.target, options.figure)


if __name__ == "__main__":
    plain_errors.run(main)
