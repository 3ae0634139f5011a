"""Repeats two papers' tests of gossip with both orders of averaging and update, AWC and ATC.

    python benchmarks/learners/gossip_orders.py loss --data fashion-mnist
    python benchmarks/learners/gossip_orders.py tolerance --networks LSTM --batch 768 --seeds 4

"loss" compares rings with synchronous SGD at equal epochs, as in arXiv:2110.11199. "tolerance"
finds the learning rates at which DPSGD converges, as in arXiv:2112.01433. All other settings are
those of `gossamer paper --full`. The same command resumes after the last finished run.
"""

import argparse
import dataclasses
from pathlib import Path

import numpy as np

from gossamer.benchmarks._harness import plain_errors
from gossamer.papers.claims import over_seeds
from gossamer.papers.learners import dpsgd, rings, tasks
from gossamer.papers.trials import Trials


def compare_losses(options: argparse.Namespace, trials: Trials) -> None:
    task, _ = tasks.images(options.data)
    study = trials.of("rings", rings.FULL.horizon, task.contents())
    tuned = rings.compare_orders(rings.FULL, task, study)
    losses = {name: np.array(x.results["test"])[:, -1] for name, x in tuned.items()}  # [seeds]
    for name, loss in losses.items():
        excess = over_seeds(100 * (loss / losses["synchronous"] - 1)).describe("%", 1)
        rate = tuned[name].learning_rate
        print(f"{name:18} loss {loss.mean():.3f} at rate {rate}; above synchronous SGD: {excess}")


def load_task(network: str, data: str | None, trials: Trials) -> tasks.Task:
    if network == "perceptron":
        return tasks.digits()
    if network == "LSTM":
        return tasks.speech(trials, is_recurrent=True)
    images, _ = tasks.images(data)
    return images._replace(network=tasks.Convolutional(images.classes))


def compare_tolerances(options: argparse.Namespace, trials: Trials) -> None:
    plan = dataclasses.replace(dpsgd.FULL, seeds=options.seeds)
    methods = *dpsgd.METHODS, dpsgd.ATC
    for network in options.networks:
        task = load_task(network, options.data, trials)
        rows = options.batch // dpsgd.LEARNERS if options.batch else dpsgd.ROWS[network]
        study = trials.of("dpsgd", (plan.steps, rows), task.contents())
        rates = [dpsgd.LOWEST_RATES[network] * plan.factor**i for i in range(plan.rates)]
        grid = dpsgd.search_grid(network, task, study, methods, rates, rows, plan)
        print(f"{network}, batch {rows * dpsgd.LEARNERS} of {len(task.train.y)} examples")
        print(f"  {'rate':12}", *(f"{rate:5.2f}" for rate in rates))
        for method in methods:
            print(f"  {method:12}", *(f"{seeds:5}" for seeds in np.sum(grid[method], axis=1)))
        for method in methods[1:]:
            gain = dpsgd.estimate_tolerance(grid | {"DPSGD": grid[method]}).describe("%", 0)
            print(f"  {method} converges at higher rates than SSGD, by {gain}", flush=True)


def main() -> None:
    parser = argparse.ArgumentParser(description="Gossip in both orders of averaging and update.")
    parser.add_argument("test", choices=("loss", "tolerance"))
    parser.add_argument("--data", help="a folder of images; by default the bundled ones")
    parser.add_argument("--networks", nargs="+", choices=dpsgd.ROWS, default=[*dpsgd.ROWS])
    parser.add_argument("--batch", type=int, help="of all six workers together")
    parser.add_argument("--seeds", type=int, default=dpsgd.FULL.seeds)
    parser.add_argument("--run", type=Path, default=Path("runs/orders"), help="keeps finished runs")
    options = parser.parse_args()
    if options.seeds < 1 or (options.batch is not None and options.batch < dpsgd.LEARNERS):
        parser.error(f"--seeds must be at least 1, and --batch at least {dpsgd.LEARNERS}.")
    compare = compare_losses if options.test == "loss" else compare_tolerances
    compare(options, Trials(options.run))


if __name__ == "__main__":
    plain_errors.run(main)
