"""Compares four methods for training a 2.1M-parameter Transformer on 2.5M tokens and four nodes.

    python benchmarks/learners/from_scratch.py books.txt
    sudo "$(command -v python)" benchmarks/learners/from_scratch.py books.txt --figure links.png

The text has a sentence in each line, and some eight million words. Dense methods are tuned on the
small model, and the large one takes half of that learning rate. `diloco` takes the values of dense
AdamW, without a search. Times are computed from a node's measured steps, and from exchanges between
network namespaces. What the file of results has is not measured again, and a training goes on from
its checkpoint.
"""

import argparse
from pathlib import Path

import jax
import numpy as np

from gossamer.benchmarks._harness import plain_errors
from gossamer.benchmarks._harness.results import NotMeasuredError
from gossamer.benchmarks._links import step_times
from gossamer.benchmarks._links.scratch_study import Study
from gossamer.benchmarks._links.scratch_tasks import TASKS
from gossamer.benchmarks._links.simulation import STAGE, STEPS, Run
from gossamer.benchmarks._links.transformer import SIZES
from gossamer.benchmarks._links.tunable import METHODS, ROUND
from gossamer.benchmarks._links.worker import Link
from gossamer.core.training import host_memory

# What each method sends, and once in how many steps.
EXCHANGES = {
    "dense_adamw": ("float32", 1),
    "dense_muon": ("float32", 1),
    "diloco": ("four bits", ROUND),
    "diloco_adamw": ("four bits", ROUND),
}


def choose_run(study: Study, method: str) -> Run:
    """Returns a method's run of the large model, with the values of a search on the small one."""
    if not METHODS[method].is_dense:
        return Run("large", method, choose_run(study, "dense_adamw").values._replace(gain=1))
    small = study.tune(Run("small", method, METHODS[method].start))
    # Three times the width asks for a lower rate.
    values = small.values._replace(learning_rate=small.values.learning_rate / 2)
    return Run("large", method, values)


def compute_minutes(study: Study, method: str, link: Link) -> np.ndarray:
    """Returns the time at the end of each stage, if no exchange overlaps with a step."""
    num_weights = sum(x.size for x in jax.tree.leaves(TASKS["large"].draw_weights(0)))
    look_up = study.results.look_up
    exchanges = look_up(f"large, {link}", lambda: step_times.time_exchanges(num_weights, link))
    node = look_up("large, a node", lambda: step_times.time_steps("large", [*EXCHANGES]))[method]
    message, period = EXCHANGES[method]
    steps = np.arange(STAGE, STEPS + 1, STAGE)
    return (node["compile"] + steps * (node["step"] + exchanges[message] / period)) / 60


def draw(study: Study, methods: list[str], link: Link, path: Path) -> None:
    """Plots the development loss over the tokens, and over the time."""
    from matplotlib.figure import Figure

    figure = Figure(figsize=(8.5, 3.6), layout="constrained")
    left, right = figure.subplots(1, 2, sharey=True)
    tokens = np.arange(STAGE, STEPS + 1, STAGE) * TASKS["large"].batch * SIZES["large"].context
    for method in methods:
        curve = study.follow(choose_run(study, method))["curve"]
        style = "o--" if METHODS[method].is_dense else "o-"
        for axes, x in (left, tokens / 1e6), (right, compute_minutes(study, method, link)):
            axes.plot(x, curve, style, markevery=[-1], markersize=4, label=METHODS[method].title)
            axes.spines[["top", "right"]].set_visible(False)
    left.set(xlabel="million tokens", ylabel="validation loss", xlim=(0, None))
    right.set(xlabel=f"minutes at {link} (computed)", xlim=(0, None))
    points = [line.get_xydata() for line in left.lines]
    losses = np.array(points)[:, 2:, 1]  # The first two stages would hide how the ends differ.
    left.set_ylim(losses.min() - 0.03, losses.max())
    right.legend(frameon=False)
    figure.suptitle("A Transformer of 2.1 million weights on four nodes", size=11)
    figure.savefig(path, dpi=90)


def _by_current_name(method: str) -> str:
    return "diloco" if method == "muloco" else method  # With Muon inside, `diloco` is MuLoCo.


def main() -> None:
    parser = argparse.ArgumentParser(description="A Transformer from scratch over slow links.")
    parser.add_argument("text", type=Path, help="a plain text, or one packed by xz")
    parser.add_argument(
        "--methods", nargs="+", type=_by_current_name, choices=EXCHANGES, default=list(EXCHANGES)
    )
    parser.add_argument("--figure", type=Path, help="also time the methods, and draw into this")
    parser.add_argument("--megabits", type=float, default=100)
    parser.add_argument("--round-trip", type=float, default=50, help="in ms")
    parser.add_argument("--results", type=Path, default=Path("runs/from_scratch.json"))
    parser.add_argument("--stored", action="store_true", help="measure nothing, show the results")
    options = parser.parse_args()
    host_memory.keep_freed_memory(1 / 8)
    study = Study(options.text, options.results, measures=not options.stored)
    link = Link(options.megabits, options.round_trip)
    print("| Method | Learning rate, decay, gain | Test loss | Minutes |")
    try:
        for method in options.methods:
            minutes = f"{compute_minutes(study, method, link)[-1]:.1f}" if options.figure else ""
            run = choose_run(study, method)
            cells = METHODS[method].title, run.values, f"{study.follow(run)['test']:.3f}", minutes
            print(f"| {' | '.join(map(str, cells))} |", flush=True)
    except NotMeasuredError as error:
        raise ValueError(f"{options.results} lacks {error}; leave out `--stored`.") from None
    if options.figure:
        draw(study, options.methods, link, options.figure)


if __name__ == "__main__":
    plain_errors.run(main)
