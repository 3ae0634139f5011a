"""What a timed training process reads and records; in NumPy alone, so that it starts fast."""

import json
import pickle
import sys
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np

NUM_HOSTS = 2


class Job(NamedTuple):
    """A training on real processes."""

    folder: str  # holds the inputs, and receives the records
    method: str
    steps: int  # to take
    settings: dict[str, Any]  # of the method

    def write_inputs(self, weights: Any, batches: np.ndarray) -> None:
        """Stores the initial weights, and the tokens [steps, hosts, rows of a host, length]."""
        (Path(self.folder) / "inputs").write_bytes(pickle.dumps((weights, batches)))

    def read_inputs(self, host: int) -> tuple[Any, np.ndarray]:
        """Returns the initial weights, and the batches of one host."""
        weights, batches = pickle.loads((Path(self.folder) / "inputs").read_bytes())
        return weights, batches[: self.steps, host]

    def read_records(self, host: int) -> list["Record"]:
        """Returns what a host has recorded."""
        content = (Path(self.folder) / f"records-{host}").read_bytes()
        return [Record(*fields) for fields in pickle.loads(content)]


class Record(NamedTuple):
    """A moment of a training process."""

    steps_done: int
    time: float  # seconds since the epoch
    busy_seconds: float  # that the process has computed since its launch; it has one core
    weights: Any  # the global parameters, which are evaluated after the run


def record(steps_done: int, weights: Any = None) -> Record:
    """Returns the record of this moment."""
    return Record(steps_done, time.time(), time.process_time(), weights)


def work(train: Callable[[Job, int], list[Record]]) -> None:
    """Runs the part of one host, with the command line of `worker.launch`."""
    fields, host, result = json.loads(sys.argv[1])
    job = Job(*fields)
    records = [tuple(x) for x in train(job, host)]
    (Path(job.folder) / f"records-{host}").write_bytes(pickle.dumps(records))
    if host == 0:
        Path(result).write_text("null")
