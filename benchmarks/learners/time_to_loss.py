"""Times two hosts on a slow link, from their launch until they reach dense AdamW's final loss.

    sudo "$(command -v python)" benchmarks/learners/time_to_loss.py books.txt --figure time.png

The text has a sentence in each line, and some eight million words. The hosts are network
namespaces with a core each, so the machine must be idle. The README's `diloco` lines and torchft's
DiLoCo train to the end. Dense training, with bfloat16 gradients, is timed for a few steps and
extrapolated; its losses come from a run in one process. All methods have the TCP setting that the
manual recommends. What the file of results has is not measured again.
"""

import argparse
import tempfile
from pathlib import Path
from typing import Any, NamedTuple

import jax
import numpy as np

from gossamer.benchmarks._harness import plain_errors
from gossamer.benchmarks._harness.results import NotMeasuredError
from gossamer.benchmarks._links import scratch_tasks, simulation, transformer, worker
from gossamer.benchmarks._links.scratch_study import Study
from gossamer.benchmarks._links.simulation import Run
from gossamer.benchmarks._links.timed_run import NUM_HOSTS, Job
from gossamer.benchmarks._links.tunable import EMBEDDING_GAIN, METHODS, Hyperparameters
from gossamer.core.jax_tools import trees
from gossamer.core.training import host_memory

TASK = "medium"
# What the search of `from_scratch.py` finds, with the learning rate scaled to this width.
DENSE = Run(TASK, "dense_adamw", Hyperparameters(0.01, 0.1, EMBEDDING_GAIN), 980, nodes=NUM_HOSTS)
SMALL_DENSE = DENSE._replace(
    task="tiny_large_batch", values=DENSE.values._replace(learning_rate=0.016)
)
DENSE_STEPS_TIMED = 60
DILOCO_STEPS, ROUNDS = 1000, 20  # of the README's lines
# For all methods alike: glibc keeps freed memory, instead of mapping it anew in every step.
ALLOCATOR = {
    "MALLOC_ARENA_MAX": "1",
    "MALLOC_MMAP_THRESHOLD_": str(2**30),
    "MALLOC_TRIM_THRESHOLD_": str(2**31),
}
# The method of `tunable`, the steps of a round, and the runs of the search.
TORCHFT_SEARCHES = ("local_adamw", 49, 7), ("local_adamw", 14, 4), ("local_adamw_paper", 14, 2)
# The best of `--tune`. There, learning rates of 0.016 and 0.032 tie; this width needs 0.6 of that.
TORCHFT = {
    "learning_rate": 0.014,
    "weight_decay": 0.05,
    "embedding_gain": EMBEDDING_GAIN,
    "outer_rate": 1.0,
    "outer_momentum": 0.5,
}


class Curve(NamedTuple):
    """The validation loss of a training over time."""

    title: str
    steps: np.ndarray
    seconds: np.ndarray  # since the launch
    losses: np.ndarray
    start_up: float  # seconds to the end of the first step
    waiting: float  # the share of the time after that in which a host did not compute


def tune_torchft(study: Study) -> None:
    """Prints the validation losses of torchft's algorithm, simulated on the tiny Transformer."""
    runs = [(SMALL_DENSE, 3)]
    for name, sync_every, num_runs in TORCHFT_SEARCHES:
        values = METHODS[name].start
        run = SMALL_DENSE._replace(method=name, values=values, sync_every=sync_every)
        runs.append((run, num_runs))
    for run, num_runs in runs:
        best = study.tune(run, num_runs)
        print(f"{best}: {study.loss(best, 'dev'):.3f}", flush=True)


def compare_gradient_dtypes(study: Study) -> None:
    """Prints the tiny Transformer's validation loss with gradients in float32 and in bfloat16."""
    for method in "dense_adamw", "dense_adamw_bfloat16":
        run = SMALL_DENSE._replace(method=method)
        print(f"{run}: {study.loss(run, 'dev'):.3f}", flush=True)


def measure(job: Job, rows: scratch_tasks.Splits, link: worker.Link) -> dict[str, Any]:
    """Runs a job on the hosts, and then evaluates the weights that it recorded."""
    task = scratch_tasks.TASKS[TASK]
    weights = inputs = task.draw_weights(DENSE.seed)
    names = [trees.join(path) for path, _ in jax.tree.leaves_with_path(weights)]
    if is_torch := job.method == "torchft":
        size = transformer.SIZES[TASK]
        biases = transformer.causal_biases(size.width // transformer.HEAD, size.context)
        inputs = dict(zip(names, jax.tree.leaves(weights), strict=True)), biases
    order = simulation.draw_batches(DENSE._replace(steps=job.steps), rows["train"], task.batch)
    module = f"{worker.__package__}.{'timed_torchft' if is_torch else 'timed_jax'}"
    with tempfile.TemporaryDirectory() as folder:
        job = job._replace(folder=folder)
        job.write_inputs(inputs, rows["train"][order])
        launched, _ = worker.launch(module, job, NUM_HOSTS, link, ALLOCATOR)
        by_host = [job.read_records(host) for host in range(NUM_HOSTS)]

    def evaluate(found: Any) -> float:
        if is_torch:
            found = jax.tree.structure(weights).unflatten(found[name] for name in names)
        return simulation.held_out_loss(task, found, rows["dev"])

    busy = [(x[-1].busy_seconds - x[0].busy_seconds) / (x[-1].time - x[0].time) for x in by_host]
    first, *later = by_host[0]
    return {
        "start_up": first.time - launched,
        "waiting": 1 - float(np.mean(busy)),
        "steps": [x.steps_done for x in later],
        "seconds": [x.time - launched for x in later],
        "losses": [evaluate(x.weights) for x in later],
    }


def collect_curves(study: Study, options: argparse.Namespace) -> list[Curve]:
    """Returns the curves of dense training, of `diloco` and of torchft."""
    link = worker.Link(options.megabits, options.round_trip, "cubic", keeps_window=True)

    def look_up(title: str, method: str, steps: int, **settings: Any) -> Curve:
        job = Job("", method, steps, settings)
        name = ", ".join([method, f"{steps} steps", *(f"{k} {v}" for k, v in settings.items())])
        found = study.results.look_up(
            f"{name}, {link}", lambda: measure(job, study.rows(TASK), link)
        )
        points = {key: np.array(found[key]) for key in ("steps", "seconds", "losses")}
        return Curve(title, **points, start_up=found["start_up"], waiting=found["waiting"])

    losses = np.array(study.follow(DENSE)["curve"])
    timed = look_up("dense AdamW (extrapolated)", "dense", DENSE_STEPS_TIMED, record_every=30)
    # The first half is left out, since TCP's window is still growing.
    step_seconds = np.diff(timed.seconds)[0] / np.diff(timed.steps)[0]
    steps = simulation.STAGE * np.arange(1, len(losses) + 1)
    seconds = timed.seconds[-1] + (steps - timed.steps[-1]) * step_seconds
    curves = [timed._replace(steps=steps, seconds=seconds, losses=losses)]
    for steps in options.diloco:
        curves.append(look_up("gossamer.diloco", "diloco", steps, record_every=steps // ROUNDS))
    for steps, sync_every in options.torchft or [(1400, 56)]:
        settings = TORCHFT | {"sync_every": sync_every, "record_every": sync_every}
        curves.append(look_up("torchft's DiLoCo", "torchft", steps, **settings))
    return curves


def print_table(curves: list[Curve], target: float) -> None:
    """Prints when each training first had a loss of at most `target`."""
    print("| Method | Steps | Final loss | Minutes to the target | Start-up, s | Waiting |")
    for curve in curves:
        times = curve.seconds[curve.losses <= target]
        minutes = f"{times[0] / 60:.1f}" if len(times) else f"over {curve.seconds[-1] / 60:.1f}"
        cells = curve.title, f"{curve.steps[-1]:,}", f"{curve.losses[-1]:.3f}", minutes
        print(f"| {' | '.join(cells)} | {curve.start_up:.0f} | {curve.waiting:.1%} |")


def draw(curves: list[Curve], target: float, title: str, path: Path) -> None:
    """Plots the validation loss over the time since the launch."""
    from matplotlib.figure import Figure

    figure = Figure(figsize=(7, 3.2), layout="constrained")
    axes = figure.subplots()
    axes.axhline(target, color="gray", linewidth=0.8, linestyle=":")
    for curve in curves:
        style = "--" if "extrapolated" in curve.title else "-"
        axes.plot(curve.seconds / 60, curve.losses, style, label=curve.title)
    axes.set(xlabel="minutes since the launch", ylabel="validation loss", xlim=(0, None))
    axes.set_ylim(target - 0.08, target + 0.7)  # The first losses would hide how the ends differ.
    axes.set_title(title, size=11)
    axes.spines[["top", "right"]].set_visible(False)
    axes.legend(frameon=False)
    figure.savefig(path, dpi=100)


def main() -> None:
    parser = argparse.ArgumentParser(description="Time to dense AdamW's loss over a slow link.")
    parser.add_argument("text", type=Path, help="a plain text, or one packed by xz")
    parser.add_argument("--diloco", nargs="*", type=int, default=[DILOCO_STEPS], metavar="STEPS")
    parser.add_argument(
        "--torchft", nargs=2, type=int, action="append", metavar=("STEPS", "SYNC_EVERY")
    )
    parser.add_argument("--megabits", type=float, default=100)
    parser.add_argument("--round-trip", type=float, default=100, help="in ms")
    parser.add_argument("--tune", action="store_true", help="only search for torchft's settings")
    parser.add_argument("--figure", type=Path, help="draw into this file")
    parser.add_argument("--results", type=Path, default=Path("runs/time_to_loss.json"))
    parser.add_argument("--stored", action="store_true", help="measure nothing, show the results")
    options = parser.parse_args()
    host_memory.keep_freed_memory(1 / 8)
    study = Study(options.text, options.results, measures=not options.stored)
    try:
        if options.tune:
            return tune_torchft(study)
        compare_gradient_dtypes(study)
        curves = collect_curves(study, options)
    except NotMeasuredError as error:
        raise ValueError(f"{options.results} lacks {error}; leave out `--stored`.") from None
    target = curves[0].losses[-1]
    print_table(curves, target)
    if options.figure:
        link = worker.Link(options.megabits, options.round_trip)
        draw(curves, target, f"A 0.85M-parameter Transformer on two hosts, {link}", options.figure)


if __name__ == "__main__":
    plain_errors.run(main)
