"""A Transformer from scratch with a hundredth of dense training's bytes: its loss, and its time.

    python benchmarks/learners/from_scratch.py books.txt
    sudo "$(command -v python)" benchmarks/learners/from_scratch.py books.txt --table times

The text has a sentence in each line. Every method gets 1.15 times the steps of dense AdamW, and the
learning rate whose half and double are both worse on the development rows, with four nodes. Whole
runs are timed in two processes, whose network namespaces are joined by a slow link. What the file
of results has is not measured again.
"""

import argparse
import contextlib
import functools
import math
import tempfile
from collections.abc import Iterator
from pathlib import Path

import numpy as np

from gossamer.benchmarks._harness import plain_errors
from gossamer.benchmarks._harness.results import NotMeasuredError, Results
from gossamer.benchmarks._links import transformer, transformer_runs
from gossamer.benchmarks._links.transformer_runs import METHODS, Run
from gossamer.benchmarks._links.worker import Link

DENSE_STEPS, STEPS = 610, 700
FIRST_LEARNING_RATE = 4e-3  # of dense training; the other methods begin at its best
TUNED_WITH = 4  # nodes


class Study:
    """The runs on one text, each made once."""

    def __init__(self, results: Results, data: Path):
        self._results, self._data = results, data

    def losses(self, run: Run) -> dict[str, float]:
        """On the development and on the test rows."""
        run = run._replace(num_nodes=1) if run.is_dense else run
        measure = functools.partial(transformer_runs.score, run, self._data)
        return self._results.look_up(str(run), measure)

    def tuned(self, method: str) -> Run:
        """The run whose learning rate is best."""
        first = FIRST_LEARNING_RATE if method == "dense" else self.tuned("dense").learning_rate
        best = Run(method, TUNED_WITH, STEPS, first)
        best = best._replace(steps=DENSE_STEPS) if best.is_dense else best

        def loss(run: Run) -> float:
            found = self.losses(run)["dev"]
            return found if math.isfinite(found) else math.inf

        for factor in (2, 0.5):
            while loss(best) > loss(
                other := best._replace(learning_rate=factor * best.learning_rate)
            ):
                best = other
        return best

    def clock(self, run: Run, link: Link) -> dict[str, float]:
        """See `transformer_runs.clock`."""
        measure = functools.partial(transformer_runs.clock, run, self._data, link)
        return self._results.look_up(f"{run}; {link}", measure)


def tabulate_losses(study: Study, options: argparse.Namespace) -> Iterator[list[str]]:
    """Rows of the mean and the standard deviation over the seeds that there are."""

    def cell(run: Run) -> str:
        losses = []
        for seed in range(options.seeds):
            with contextlib.suppress(NotMeasuredError):
                losses.append(study.losses(run._replace(seed=seed))["test"])
        if len(losses) < 2:
            return "".join(f"{loss:.3f}" for loss in losses)
        return f"{np.mean(losses):.3f} ± {np.std(losses, ddof=1):.3f}"

    yield ["Test loss", "Steps", "Learning rate", *(f"{n} nodes" for n in options.nodes)]
    for method in options.methods:
        with contextlib.suppress(NotMeasuredError):
            run = study.tuned(method)
            cells = [cell(run._replace(num_nodes=n)) for n in options.nodes]
            yield [method, str(run.steps), f"{run.learning_rate:g}", *cells]


def tabulate_times(study: Study, options: argparse.Namespace) -> Iterator[list[str]]:
    """Rows of the seconds of whole runs, and of their start-up in parentheses."""
    links = [Link(options.megabits, delay) for delay in options.round_trips]
    yield ["Seconds", "Bytes a step", *map(str, links)]
    for method in options.methods:
        with contextlib.suppress(NotMeasuredError):
            found = [study.clock(study.tuned(method)._replace(num_nodes=2), x) for x in links]
            cells = [f"{x['seconds']:.0f} ({x['start_up']:.0f})" for x in found]
            yield [method, f"{found[0]['bytes']:,.0f}", *cells]


def main() -> None:
    parser = argparse.ArgumentParser(description="A Transformer from scratch over slow links.")
    parser.add_argument("text", type=Path, help="a plain text, or one packed by xz")
    parser.add_argument("--table", choices=["losses", "times"], default="losses")
    parser.add_argument("--methods", nargs="+", choices=METHODS, default=list(METHODS))
    parser.add_argument("--nodes", nargs="+", type=int, choices=[2, 4, 8, 16], default=[4, 16])
    parser.add_argument("--seeds", type=int, default=3)
    parser.add_argument("--megabits", type=float, default=100)
    parser.add_argument("--round-trips", nargs="+", type=float, default=[0, 50], help="in ms")
    parser.add_argument("--results", type=Path, default=Path("runs/from_scratch.json"))
    parser.add_argument("--stored", action="store_true", help="measure nothing, show the results")
    options = parser.parse_args()
    results = Results(options.results, options.text.name.partition(".")[0], not options.stored)
    with tempfile.TemporaryDirectory() as folder:
        data = Path(folder) / "rows.npz"
        if not options.stored:
            transformer.prepare(options.text, data)
            options.results.parent.mkdir(parents=True, exist_ok=True)
        tabulate = tabulate_losses if options.table == "losses" else tabulate_times
        for row in tabulate(Study(results, data), options):
            print(f"| {' | '.join(row)} |", flush=True)


if __name__ == "__main__":
    plain_errors.run(main)
