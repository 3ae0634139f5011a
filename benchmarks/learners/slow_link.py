"""Compares compressed training with PyTorch on low-bandwidth links: quality and time to target.

    pip install 'torch>=2.13' transformers
    python benchmarks/learners/slow_link.py sst2.tsv --table scores --methods dense sparse
    sudo "$(command -v python)" benchmarks/learners/slow_link.py sst2.tsv

A table with the columns text, label and split fine-tunes MiniLM; a plain text trains a model of
letters from scratch. Learning rates are tuned on development rows, and three seeds are scored on
the test rows. The shortest run that reaches dense training's score is then timed as a whole, in
processes whose network namespaces are joined by slow links. What the file of results has is not
measured again.
"""

import argparse
import tempfile
from pathlib import Path

from gossamer.benchmarks._harness import peers, plain_errors
from gossamer.benchmarks._links import report, task
from gossamer.benchmarks._links.job import Job, Run
from gossamer.benchmarks._links.methods import METHODS
from gossamer.benchmarks._links.study import LONGER, Study
from gossamer.benchmarks._links.worker import Link

USUAL = ["dense", "sparse", "low_rank", "local", "alone", "ddp_power_sgd", "torch_local"]


def parse_options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description="Compressed training, and its time on slow links.")
    parser.add_argument("data", type=Path, help="a table of labeled texts, or a plain text")
    parser.add_argument(
        "--table",
        choices=["times", "scores", "steps"],
        default="times",
        help="whole runs, test scores, or single steps",
    )
    parser.add_argument("--methods", nargs="+", choices=METHODS, default=USUAL)
    parser.add_argument("--processes", nargs="+", type=int, default=[2], help="learners")
    parser.add_argument("--megabits", nargs="+", type=float, default=[100])
    parser.add_argument("--round-trips", nargs="+", type=float, default=[0, 50], help="in ms")
    parser.add_argument(
        "--longest", type=float, choices=LONGER, default=2, help="run, over that of dense training"
    )
    parser.add_argument(
        "--dense-learning-rate", action="store_true", help="for the scores of all methods"
    )
    parser.add_argument("--results", type=Path, default=Path("runs/slow_link.json"))
    parser.add_argument("--stored", action="store_true", help="measure nothing, show the results")
    parser.add_argument("--figure", type=Path)
    options = parser.parse_args()
    if min(options.processes) < 2:
        raise ValueError(f"`--processes` must be at least 2, got {min(options.processes)}.")
    return options


def show(study: Study, options: argparse.Namespace) -> None:
    """Prints the table that the options ask for, line by line as it is measured."""
    methods, longest = options.methods, options.longest
    links = [Link(x, delay) for x in options.megabits for delay in options.round_trips]
    if options.table == "scores":
        tuned = not options.dense_learning_rate
        tables = [report.scores(study, methods, options.processes, longest, tuned=tuned)]
    elif options.table == "steps":
        tables = [report.steps(study, methods, number, links) for number in options.processes]
    else:
        tables = [report.times(study, methods, n, links, longest) for n in options.processes]
    for table in tables:
        for line in table:
            print(line, flush=True)
    if options.figure:
        report.draw(study, methods, options.processes[0], links, longest, options.figure)


def main() -> None:
    options = parse_options()
    kind = task.describe(options.data)
    with tempfile.TemporaryDirectory() as rows:
        encoder = ""
        if not options.stored:
            options.methods = [x for x in options.methods if peers.find(METHODS[x].library)]
            options.results.parent.mkdir(parents=True, exist_ok=True)
            task.prepare(options.data, Path(rows))
            encoder = str(task.fetch()) if kind.is_fine_tuning else ""

        def make_job(run: Run, seeds: tuple[int, ...], split: str) -> Job:
            return Job(kind, run, rows, encoder, seeds, split)

        show(Study(kind, options.results, make_job, measures=not options.stored), options)


if __name__ == "__main__":
    plain_errors.run(main)
