"""Compares `diloco`'s full and shared-only checkpoints by size and by loss after resuming.

    python benchmarks/learners/small_checkpoints.py books.txt

Three simulated nodes train an MLP to predict the next letter. A full checkpoint resumes bit for
bit, so the baseline is the uninterrupted run with the same seed.
"""

import argparse
import tempfile
from pathlib import Path
from typing import Any

import jax
import orbax.checkpoint as ocp

import gossamer
from gossamer.benchmarks._churn.elastic_training import NUM_HOSTS, SYNC_EVERY, Model, Settings
from gossamer.benchmarks._harness import plain_errors
from gossamer.benchmarks._links import task
from gossamer.core.mesh_nodes import shared_state

RESTARTS = 5
STEPS_BETWEEN = 4 * SYNC_EVERY
STEPS = (RESTARTS + 1) * STEPS_BETWEEN


def train(model: Model, seed: int, restarts: bool) -> Any:
    state = model.init(seed)
    for step in range(STEPS):
        if restarts and step and step % STEPS_BETWEEN == 0:
            state = gossamer.from_checkpoint(shared_state.select(state), model.init(seed))
        state = model.advance(state, step, seed)
    return state


def count_bytes_on_disk(tree: Any) -> int:
    with tempfile.TemporaryDirectory() as folder:
        with ocp.StandardCheckpointer() as checkpointer:
            checkpointer.save(Path(folder, "state"), tree)
        return sum(path.stat().st_size for path in Path(folder).rglob("*") if path.is_file())


def main() -> None:
    parser = argparse.ArgumentParser(description="Size and cost of shared-only checkpoints.")
    parser.add_argument("text", type=Path, help="a plain text of at least 100,000 letters")
    options = parser.parse_args()
    with tempfile.TemporaryDirectory() as data:
        task.prepare(options.text, Path(data))
        print(f"| Inner | Seed | Loss | After {RESTARTS} restarts | Full / weights | Shared only |")
        print(f"{'|---' * 6}|")
        for inner in "muon", "adamw":
            model = Model(Settings(data, STEPS), NUM_HOSTS, inner)
            for seed in range(3):
                state = train(model, seed, restarts=False)
                loss = model.validate(state)
                change = model.validate(train(model, seed, restarts=True)) / loss - 1
                weight_bytes = sum(x.nbytes for x in jax.tree.leaves(state[0]))
                cells = [inner, str(seed), f"{loss:.4f}", f"{change:+.2%}"]
                for tree in state, shared_state.select(state):
                    cells.append(f"{count_bytes_on_disk(tree) / weight_bytes:.1f}")
                print(f"| {' | '.join(cells)} |", flush=True)


if __name__ == "__main__":
    plain_errors.run(main)
