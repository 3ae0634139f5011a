"""Compares the loss of four-node `diloco`, given 1.15x as many steps, with tuned dense Muon.

    python benchmarks/learners/muloco_recipes.py tiny books.txt

`_links/scratch_tasks.py` names the tasks and their data. Dense Muon is tuned on the development
rows, and `diloco` takes its learning rate and weight decay without a search, as a user would. Three
other seeds give the test losses. What the file of results has is not measured again.
"""

import argparse
from pathlib import Path

from gossamer.benchmarks._harness import plain_errors
from gossamer.benchmarks._links.scratch_study import Study, describe
from gossamer.benchmarks._links.scratch_tasks import TASKS
from gossamer.benchmarks._links.simulation import Run
from gossamer.benchmarks._links.tunable import METHODS
from gossamer.core.training import host_memory

DENSE_STEPS = 1218  # of the others' 1,400
GAINS = 1.6, 2.5, 4  # outer momenta of 0.375, 0.6 and 0.75


def compare_momenta(study: Study, dense: Run, num_nodes: int) -> None:
    """Prints the validation loss of `diloco` for each outer momentum, over that of dense Muon."""
    for gain in GAINS:
        run = Run(dense.task, "diloco_momentum", dense.values._replace(gain=gain), nodes=num_nodes)
        gap = study.loss(run, "dev") / study.loss(dense, "dev") - 1
        print(f"{num_nodes} nodes, outer momentum {1 - 1 / gain:g}: {gap:+.1%}", flush=True)


def main() -> None:
    parser = argparse.ArgumentParser(description="Recipes of muloco against tuned dense Muon.")
    parser.add_argument("task", choices=TASKS)
    parser.add_argument("data", type=Path)
    recipes = ["diloco", "muloco_defaults", "muloco"]
    parser.add_argument("--methods", nargs="*", choices=METHODS, default=recipes)
    parser.add_argument(
        "--nodes",
        nargs="+",
        type=int,
        choices=(2, 4, 8),
        default=[],
        help="compare outer momenta on so many",
    )
    parser.add_argument("--results", type=Path, default=Path("runs/muloco_recipes.json"))
    options = parser.parse_args()
    host_memory.keep_freed_memory(1 / 8)
    study = Study(options.data, options.results)
    dense = study.tune(Run(options.task, "dense_muon", METHODS["dense_muon"].start, DENSE_STEPS))
    dense_losses = study.test(dense)
    print(f"dense Muon, at {dense.values}: {describe(dense_losses)}", flush=True)
    for num_nodes in options.nodes:
        compare_momenta(study, dense, num_nodes)
    for name in options.methods:
        values = dense.values._replace(gain=METHODS[name].start.gain)
        losses = study.test(Run(options.task, name, values))
        gap = losses.mean() / dense_losses.mean() - 1
        print(f"{METHODS[name].title}: {describe(losses)}, {gap:+.1%}", flush=True)


if __name__ == "__main__":
    plain_errors.run(main)
