"""Compares four nodes with dense AdamW in 100 steps of fine-tuning, at its learning rate.

    python benchmarks/learners/short_runs.py minilm_lora trec.tsv --rates 3e-3
    python benchmarks/learners/short_runs.py lora sst2.tsv --novels books.txt --rates 3e-2 3e-3

`minilm_lora` trains adapters and a head of all-MiniLM-L6-v2 to classify the texts of a table.
`lora` and `all_weights` pretrain a byte-level Transformer on `--novels`, and fine-tune it on the
texts in a column of the table. What the file of results has is not measured again.
"""

import argparse
import functools
from pathlib import Path

import numpy as np

from gossamer.benchmarks._harness import plain_errors
from gossamer.benchmarks._harness.results import Results
from gossamer.benchmarks._links import simulation, tuning_tasks
from gossamer.benchmarks._links.scratch_tasks import Task
from gossamer.benchmarks._links.simulation import Run
from gossamer.benchmarks._links.tunable import METHODS, Hyperparameters
from gossamer.core.training import host_memory

STEPS = 100
WEIGHT_DECAY = 0.01
# The method of `tunable`, and the steps of its rounds.
CONTENDERS = {
    "twenty_rounds": ("diloco_fine_tuning", STEPS // 20),
    "default_rounds": ("diloco_fine_tuning", 14),
    "diloco": ("diloco", None),
    "sparse_adamw": ("sparse_adamw", None),
}


def build_task(options: argparse.Namespace) -> Task:
    """Returns a task with its pretrained weights."""
    if options.task == "minilm_lora":
        return tuning_tasks.tune_minilm(options.table)
    if options.novels is None:
        raise ValueError(f"{options.task} needs a text to pretrain on; pass it as `--novels`.")
    tune = tuning_tasks.tune_adapters if options.task == "lora" else tuning_tasks.tune_all_weights
    return tune(tuning_tasks.pretrain(options.novels), options.column)


def main() -> None:
    parser = argparse.ArgumentParser(description="Fine-tuning for 100 steps on four nodes.")
    parser.add_argument("task", choices=("minilm_lora", "lora", "all_weights"))
    parser.add_argument("table", type=Path)
    parser.add_argument("--column", default="text")
    parser.add_argument("--novels", type=Path, help="a plain text, or one packed by xz")
    parser.add_argument("--rates", nargs="+", type=float, required=True, help="learning rates")
    parser.add_argument("--methods", nargs="*", choices=CONTENDERS, default=list(CONTENDERS))
    parser.add_argument("--seeds", nargs="+", type=int, default=[1, 2, 3])
    parser.add_argument("--split", choices=("dev", "test"), default="test")
    parser.add_argument("--results", type=Path, default=Path("runs/short_runs.json"))
    options = parser.parse_args()
    host_memory.keep_freed_memory(1 / 8)
    options.results.parent.mkdir(parents=True, exist_ok=True)
    results = Results(options.results, f"{options.table.stem}, {options.column}", measures=True)
    task = functools.cache(lambda: build_task(options))
    rows = functools.cache(lambda: task().read_rows(options.table))

    def train(run: Run) -> float:
        weights, _ = simulation.train(run, task(), rows())
        return simulation.held_out_loss(task(), weights, rows()[options.split])

    def find_loss(run: Run) -> float:
        return results.look_up(f"{run}, {options.split}", lambda: train(run))

    def find_losses(rate: float, method: str, sync_every: int | None = None) -> np.ndarray:
        values = Hyperparameters(rate, WEIGHT_DECAY, 1)
        run = Run(options.task, method, values, STEPS, sync_every=sync_every)
        return np.array([find_loss(run._replace(seed=seed)) for seed in options.seeds])

    for rate in options.rates:
        dense = find_losses(rate, "plain_adamw")
        print(f"learning rate {rate:g}: dense AdamW {dense.mean():.3f}", flush=True)
        for method, sync_every in map(CONTENDERS.__getitem__, options.methods):
            losses = find_losses(rate, method, sync_every)
            title = METHODS[method].title + (f", sync_every={sync_every}" if sync_every else "")
            by_seed = " ".join(f"{gap:+.1%}" for gap in losses / dense - 1)
            print(f"  {title}: {losses.mean() / dense.mean() - 1:+.1%} ({by_seed})", flush=True)


if __name__ == "__main__":
    plain_errors.run(main)
