"""Wall time to dense training's accuracy on slow links, for our methods and those of PyTorch.

    pip install '.[ray]' 'torch>=2.13' transformers
    sudo "$(command -v python)" benchmarks/learners/slow_link.py sst2.tsv

MiniLM is fine-tuned on a table with the columns text, label and split.  Accuracies come from three
seeds on fast links; steps are timed between processes in network namespaces whose links are held to
a bandwidth, on an idle machine.  What the file of results has is not measured again.  Without a
table only steps are timed, on generated phrases.
"""

import argparse
import itertools
import json
import sys
from collections.abc import Iterator
from pathlib import Path

from gossamer.benchmarks._harness import peers, plain_errors
from gossamer.benchmarks._links import report, task, worker
from gossamer.benchmarks._links.methods import METHODS
from gossamer.benchmarks._links.report import Results, Setting
from gossamer.core.files import whole_file


def train(options: argparse.Namespace, results: Results) -> Iterator[Results]:
    """The accuracies that are missing."""
    for name, number, steps in itertools.product(options.methods, options.processes, options.steps):
        key = report.run_name(name, number)
        if str(steps) not in (known := results.get(key, {})):
            job = worker.Job(options.table, *report.trained_as(name, number), steps, options.split)
            yield {key: known | {str(steps): worker.run(job)}}


def time(
    options: argparse.Namespace, results: Results, settings: list[Setting]
) -> Iterator[Results]:
    """The times of steps that are missing."""
    for number, name in itertools.product(options.processes, options.methods):
        links = {
            key: (setting.megabits, setting.delay)
            for setting in settings
            if setting.number == number and (key := report.step_name(name, setting)) not in results
        }
        if links:
            job = worker.Job(options.table, name, number, links=tuple(links.values()))
            yield dict(zip(links, worker.run(job), strict=True))


def main() -> None:
    parser = argparse.ArgumentParser(description="Time to accuracy on slow links.")
    parser.add_argument("table", nargs="?", default="")
    parser.add_argument("--processes", nargs="+", type=int, default=[2, 4])
    parser.add_argument("--megabits", nargs="+", type=float, default=[100, 1000])
    parser.add_argument("--delay", type=float, default=2.0, help="seconds of the slow learner")
    parser.add_argument("--methods", nargs="+", choices=METHODS, default=list(METHODS))
    parser.add_argument("--steps", nargs="+", type=int, default=[task.STEPS], help="of a run")
    parser.add_argument("--split", choices=["dev", "test"], default="test")
    parser.add_argument("--only", choices=["accuracy", "time"])
    parser.add_argument("--results", type=Path, help="by default in runs/, named after the table")
    parser.add_argument("--figure", type=Path)
    options = parser.parse_args()
    if any(number < 2 or task.ROWS % number for number in options.processes):
        raise ValueError(f"`--processes` must be at least 2 and divide {task.ROWS} rows.")
    period = max(METHODS[name].learners.local_steps for name in options.methods)
    if any(steps < worker.STOPS or steps % period for steps in options.steps):
        raise ValueError(f"`--steps` must be at least {worker.STOPS} and multiples of {period}.")
    options.methods = [name for name in options.methods if peers.find(METHODS[name].engine)]
    task.fetch()
    task.read(options.table, options.split)
    name = Path(options.table).stem or "phrases"
    path = options.results or Path("runs") / f"slow-link-{name}-{options.split}.json"
    path.parent.mkdir(parents=True, exist_ok=True)
    results = json.loads(path.read_text()) if path.exists() else {}
    settings = [Setting(n, megabits) for n in options.processes for megabits in options.megabits]
    slow = [Setting(min(options.processes), max(options.megabits), options.delay)]
    slow = slow if options.delay else []
    for measurement in itertools.chain(
        train(options, results) if options.table and options.only != "time" else (),
        time(options, results, settings + slow) if options.only != "accuracy" else (),
    ):
        print(measurement, file=sys.stderr)
        results |= measurement
        lines = (json.dumps({key: results[key]})[1:-1] for key in sorted(results))
        whole_file.write_text(path, "{\n" + ",\n".join(lines) + "\n}\n")
    print(*report.tabulate(results, settings + slow), sep="\n")
    if options.figure:
        report.draw(results, settings, options.figure)


if __name__ == "__main__":
    plain_errors.run(main)
