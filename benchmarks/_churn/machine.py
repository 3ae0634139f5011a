"""The process of one machine. It imports only the library that it measures.

A gradient takes the time that it really takes, and may take a stated pause, as if a device were
working. Each process appends what it does to a diary, and at its end writes the trained weights.
"""

import importlib
import json
import os
import pickle
import sys
import time
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np

from .._links import network, task
from .._links.job import Job, Run

FIRST = network.address(0)
HEAD_PORT, GROUP_PORT = 6379, 7177
LIBRARIES = {
    "peers": "gossamer",
    "dense": "jax",
    "local": "jax",
    "sparse": "jax",
    "torch_local": "torch",
    "torchft": "torchft",
}
_CHECKPOINT_STEPS = 8  # or the period of local steps, if that is longer
_FINE_TUNING_CHECKPOINT_STEPS = 16  # since each is 360 MB
_MOST_LIVES = 1000  # of a machine, each of which has batches of its own


class Machine(NamedTuple):
    """What a process is told."""

    job: Job
    rank: int  # its number, from 0
    life: int  # the number of its restarts
    pause: float  # seconds of a gradient
    folder: str  # of diaries, checkpoints and weights
    first_step: int = 0  # of a checkpoint from which all go on

    def compute(self, **facts: Any) -> None:
        """Takes the time of a gradient, and notes it."""
        begin = time.time()
        time.sleep(self.pause)
        entry = {"life": self.life, "time": begin, "pause": self.pause} | facts
        with diary_path(self.folder, self.rank).open("a") as file:
            print(json.dumps(entry), file=file)

    def draw_batch(self, rows: task.Batch, step: int) -> task.Batch:
        """The rows of this machine, for methods in which it counts its own steps."""
        seed = self.job.seeds[0] * _MOST_LIVES + self.life
        batch = task.draw_batch(self.job.task, rows, self.job.run.number, seed, step)
        return {name: x[self.rank] for name, x in batch.items()}

    def finish(self, weights: dict[str, Any]) -> None:
        """Writes the result of the run."""
        _write(weights_path(self.folder, self.rank), _to_host(weights))


def diary_path(folder: str | Path, index: int) -> Path:
    """A line of JSON for each gradient of a machine."""
    return Path(folder) / f"{index}.diary"


def weights_path(folder: str | Path, index: int) -> Path:
    """The pickled result of a machine."""
    return Path(folder) / f"{index}.weights"


def last_checkpoint(folder: Path, number: int) -> int:
    """The last step that all machines have saved."""
    saved = [{int(x.stem) for x in folder.glob(f"*.checkpoint{i}")} for i in range(number)]
    return max(set.intersection(*saved), default=0)


def command(machine: Machine) -> list[str]:
    """The command line of a machine's process."""
    return [sys.executable, "-m", __name__, json.dumps(machine)]


def _train_in_step(machine: Machine, library: str) -> None:
    """A method with a barrier and a fixed number of machines; after a failure all start again."""
    job = machine.job
    learner = importlib.import_module(f".._links.{library}_learner", __package__)
    learner.join(f"{FIRST}:{GROUP_PORT}", job.run.number, machine.rank)
    rows = task.read(job.rows, "train")
    learners = learner.Learners(job, rows, job.seeds[0])
    period = _FINE_TUNING_CHECKPOINT_STEPS if job.task.is_fine_tuning else _CHECKPOINT_STEPS

    def checkpoint(step: int) -> Path:
        return Path(machine.folder) / f"{step}.checkpoint{machine.rank}"

    if machine.first_step:
        learners.restore(pickle.loads(checkpoint(machine.first_step).read_bytes()))
    for step in range(machine.first_step, job.run.steps):
        machine.compute()
        learners.step(step, task.draw_batch(job.task, rows, job.run.number, job.seeds[0], step))
        if (step + 1) % max(period, job.run.period) == 0:
            _write(checkpoint(step + 1), learners.save())
    machine.finish(learners.weights())


def _to_host(weights: Any) -> Any:
    if isinstance(weights, dict):
        return {name: _to_host(x) for name, x in weights.items()}
    return np.asarray(weights)


def _write(path: Path, content: Any) -> None:
    draft = path.with_name(f"draft{os.getpid()}")
    draft.write_bytes(pickle.dumps(content))
    draft.replace(path)


def _main(fields: list[Any]) -> None:
    kind, run, *rest = fields[0]
    machine = Machine(Job(task.Task(*kind), Run(*run), *rest), *fields[1:])
    library = LIBRARIES[machine.job.run.method]
    if library in ("jax", "torch"):
        _train_in_step(machine, library)
    else:
        importlib.import_module(f".{library}_peer", __package__).train(machine)


if __name__ == "__main__":
    _main(json.loads(sys.argv[1]))
