"""Two machines fine-tune all of MiniLM with real gradients; one is slow, and is killed once.

Each machine has one core, and the second shares its core with a busy program. All methods train on
the same number of rows, at the learning rate of dense training.
"""

import contextlib
import functools
import os
import subprocess
import sys
import time
from collections.abc import Callable, Iterator

import numpy as np

from .._harness.results import NotMeasuredError, Results
from .._links.job import Job, Run
from .._links.methods import LOCAL_STEPS
from . import fleet
from .race import KILL_SECONDS, LINK, TITLES

STEPS, NUM_RUNS = 96, 3
_LEARNING_RATE = 2e-4
RUNS = {
    TITLES["peers"]: Run("peers", 2, STEPS, _LEARNING_RATE),
    TITLES["sparse"]: Run("sparse", 2, STEPS, _LEARNING_RATE),
    TITLES["local"]: Run("local", 2, STEPS, _LEARNING_RATE, LOCAL_STEPS),
    "the fast machine alone": Run("dense", 1, STEPS, _LEARNING_RATE),
}


def tabulate(results: Results, make_job: Callable[[Run], Job]) -> Iterator[list[str]]:
    """A row for each method, with the runs that there are; each has a seed of its own."""
    yield ["Method", "Seconds", "Test accuracy, %", "Gradients of the slow machine"]
    for title, run in RUNS.items():
        found = []
        for seed in range(NUM_RUNS):
            measure = functools.partial(clock, make_job(run)._replace(seeds=(seed,)))
            with contextlib.suppress(NotMeasuredError):
                found.append(results.look_up(f"{run}; unequal, seed {seed}", measure))
        if found:
            seconds = ", ".join(f"{x['seconds']:.0f}" for x in found)
            accuracies = ", ".join(f"{100 * x['accuracy']:.1f}" for x in found)
            yield [title, seconds, accuracies, f"{np.mean([x['slow_share'] for x in found]):.0%}"]


def clock(job: Job) -> dict[str, float]:
    """A whole run, from the launch of its machines to the first machine's trained weights."""
    number = job.run.number
    with contextlib.ExitStack() as stack:
        if number > 1:
            stack.enter_context(_busy_program(sorted(os.sched_getaffinity(0))[1]))
        machines = stack.enter_context(fleet.launch(job, [0.0] * number, LINK))
        num_kills = machines.wait(iter([(KILL_SECONDS, 1)] if number > 1 else []))
        seconds = time.time() - machines.launches[0][0]
        lives = [machines.read_lives(index) for index in range(number)]
        gradients = [sum(map(len, machine)) for machine in lives]
        found = {"seconds": seconds, "kills": num_kills}
        found["slow_share"] = sum(gradients[1:]) / sum(gradients)
        status = {x: lives[0][0][-1].get(x, 0) for x in ("completed", "refused", "bytes_sent")}
        machines.stop()  # The score needs the cores.
        return found | status | machines.score("test")


@contextlib.contextmanager
def _busy_program(core: int) -> Iterator[None]:
    command = ["taskset", "-c", str(core), sys.executable, "-c", "while True: pass"]
    with subprocess.Popen(command, start_new_session=True) as process:
        try:
            yield
        finally:
            process.kill()
