"""Sweeps gossip and synchronous SGD over batch sizes, up to the papers' 16 x 512 segments.

    gossamer bench batch_sweep an4.tsv

arXiv:2110.11199 and arXiv:2112.01433 claim that gossip converges at batch sizes and learning rates
at which synchronous SGD fails. The design was fixed before any run. The DBLSTM of their full
experiments takes equally many steps at each batch size, by the first paper's schedule, at its peak
rate of 3.2 and at half and twice that. No rate is chosen, and a run that diverges is not repeated.

A gossip method *rescues* a setting if it converges on every split and synchronous SGD on none, and
*ruins* it in the opposite case. The claim holds here if rescues outnumber ruins at 16 x 512.

The defaults train on 163 million segments, an estimated eight CPU hours. To resume, repeat the
command with the same code.
"""

import argparse
import functools
import itertools
import json
from pathlib import Path
from typing import Any

import numpy as np

from gossamer.benchmarks._harness import plain_errors
from gossamer.core.files import page, whole_file
from gossamer.papers import figures, origin, wording
from gossamer.papers.learners.workers import EPOCHS, Arm, Recipe, Run, Training
from gossamer.papers.recognizers import dblstm
from gossamer.papers.trials import Trials, by_setting

WORKERS = 16
SCHEMES = ("synchronous", "fixed ring", "random ring", "delay-by-one", "random pairs")
RATES = (1.6, 3.2, 6.4)

# By a worker's segments, the scheme and the rate: each result of a run, as a list over splits.
Results = dict[tuple[int, str, float], dict[str, Any]]


def parse_options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description="Gossip against synchronous SGD, by batch size.")
    parser.add_argument("data", help="a manifest of short English recordings, with their speakers")
    parser.add_argument("--segments", type=int, nargs="+", default=[16, 64, 256, 512])
    parser.add_argument("--epoch-steps", type=int, default=25, help=f"of each of {EPOCHS} epochs")
    parser.add_argument("--splits", type=int, default=2, help="of the speakers")
    parser.add_argument("--run", type=Path, default=Path("runs/batch_sweep"))
    options = parser.parse_args()
    if min(*options.segments, options.epoch_steps, options.splits) < 1:
        parser.error("--segments, --epoch-steps and --splits must be at least 1")
    return options


def measure(options: argparse.Namespace, trials: Trials) -> Results:
    aligned, results = dblstm.load(options.data), {}
    for segments in options.segments:
        batch = WORKERS * segments
        recipe = Recipe(layers=2, cells=24, epoch=options.epoch_steps * batch)
        training = Training(recipe, aligned, is_pilot=False)
        study = trials.of("batch sweep", recipe, aligned.speakers.contents())
        settings = list(itertools.product([segments], SCHEMES, RATES))
        cases = [
            (Arm(scheme, WORKERS, batch), Run(split, rate))
            for _, scheme, rate in settings
            for split in range(options.splits)
        ]
        runs = study.each_mapped(f"runs of {WORKERS} x {segments}", training.in_lockstep, cases)
        results |= by_setting(settings, runs)
    return results


def describe(results: Results, segments: int, rate: float, scheme: str) -> str:
    """Returns the mean held-out loss, with the runs that diverged and what that shows."""
    runs, rival = results[segments, scheme, rate], results[segments, "synchronous", rate]
    words = [f"{np.mean(runs['mean']):.2f}"]
    if failures := runs["converged"].count(False):
        words.append(f"{failures} diverged")
    if all(runs["converged"]) and not any(rival["converged"]):
        words.append("rescues")
    if all(rival["converged"]) and not any(runs["converged"]):
        words.append("ruins")
    return ", ".join(words)


def tabulate(results: Results, sizes: list[int]) -> str:
    rows = [["Workers x segments", "Peak rate", *SCHEMES]]
    for segments, rate in itertools.product(sizes, RATES):
        cells = map(functools.partial(describe, results, segments, rate), SCHEMES)
        rows.append([f"{WORKERS} x {segments}", f"{rate:g}", *cells])
    return wording.markdown_table(rows)


def draw(results: Results, sizes: list[int]) -> Any:
    figure, panels = figures.row_of_panels(*(f"Peak rate {x:g}" for x in RATES), sharey=True)
    batches = [WORKERS * segments for segments in sizes]
    for panel, rate in zip(panels, RATES, strict=True):
        for scheme, color in zip(SCHEMES, (*figures.COLORS, figures.GRAY), strict=True):
            losses = [np.mean(results[segments, scheme, rate]["mean"]) for segments in sizes]
            panel.semilogx(batches, losses, "o-", color=color, markersize=4, label=scheme)
        panel.set_xticks(batches, map(str, batches))
        panel.set_xlabel("segments of all workers")
        panel.minorticks_off()
    panels[0].set_ylabel("held-out loss, nats")
    panels[0].legend(frameon=False, fontsize=9)
    return figure


def main() -> None:
    options = parse_options()
    options.segments = sorted(set(options.segments))
    origin.of_this_process()  # now, since the checkout may change during the sweep
    trials = Trials(options.run / "trials")
    results = measure(options, trials)
    record = {
        "steps": EPOCHS * options.epoch_steps,
        "origins": trials.origins(),
        "runs": {"{}, {}, {}".format(*setting): runs for setting, runs in results.items()},
    }
    whole_file.write_text(options.run / "result.json", json.dumps(record) + "\n")
    page.write_figure(draw(results, options.segments), options.run / "figure")
    print(tabulate(results, options.segments))
    print(origin.describe(record["origins"]))


if __name__ == "__main__":
    plain_errors.run(main)
