"""The measurements of one task: learning rates, scores, the shortest run to the target, its time.

Each is looked up in a file of results, and made only if it is missing there and asked for.
"""

import functools
import math
import tempfile
from collections.abc import Callable
from pathlib import Path

import numpy as np

from .._harness.results import Results
from . import worker
from .job import Job, Run
from .methods import LOCAL_STEPS, METHODS
from .task import Task
from .worker import Link

SEEDS = 0, 1, 2
# A method has reached dense training if its mean score is no further behind than this.
ACCURACY_MARGIN, LOSS_MARGIN = 0.005, 0.005
LONGER = 1, 1.25, 1.5, 2, 3  # the lengths of the runs that are tried, over that of dense training
TUNED_WITH = 2  # learners
PROBE_STEPS = 6  # enough for connections to be made, and for PyTorch's dense steps


class Study:
    """The results of a task.

    Args:
        task: what is trained.
        path: the file of results, which may hold other tasks and be shared by several processes.
        make_job: ``make_job(run, seeds, split)``.
        measures: whether a missing result is measured, or raises `NotMeasuredError`.
    """

    def __init__(self, task: Task, path: Path, make_job: Callable[..., Job], measures: bool):
        self.task, self.measures = task, measures
        self._results, self._make_job = Results(path, task.name, measures), make_job

    def tune(self, method: str) -> float:
        """The learning rate whose half and double both have a higher development loss."""

        def loss(learning_rate: float) -> float:
            run = _as_scored(Run(method, TUNED_WITH, self.task.steps, learning_rate))
            found = self._score(run, SEEDS[:1], "dev")[0]["loss"]
            return found if math.isfinite(found) else math.inf

        best = self.task.learning_rate if method == "dense" else self.tune("dense")
        for factor in (2, 0.5):
            while loss(factor * best) < loss(best):
                best *= factor
        return best

    def scores(self, run: Run) -> np.ndarray:
        """Of each seed on the test rows: the accuracy of a fine-tuning, else the loss."""
        name = "accuracy" if self.task.is_fine_tuning else "loss"
        return np.array([found[name] for found in self._score(_as_scored(run), SEEDS, "test")])

    def reaches(self, run: Run) -> bool:
        """Whether the mean score is within the margin of dense training's, as tables round it."""
        dense = self.scores(Run("dense", 1, self.task.steps, self.tune("dense")))
        lead = round(round(self.scores(run).mean(), 3) - round(dense.mean(), 3), 3)
        return lead >= -ACCURACY_MARGIN if self.task.is_fine_tuning else lead <= LOSS_MARGIN

    def shortest(self, method: str, number: int, learning_rate: float, longest: float) -> Run:
        """The first of the `LONGER` runs that reaches the target, else the last up to `longest`."""
        lengths = [round(x * self.task.steps / LOCAL_STEPS) for x in LONGER if x <= longest]
        runs = [Run(method, number, LOCAL_STEPS * x, learning_rate) for x in lengths]
        return next(filter(self.reaches, runs), runs[-1])

    def clock(self, run: Run, link: Link, *, cached: bool = False) -> dict[str, float]:
        """The times of a whole run, see `worker.clock`; with `cached`, of a second start."""
        job, first, second = self._make_job(run, SEEDS[:1], ""), f"{run}; {link}", "; cached"
        with tempfile.TemporaryDirectory() as cache:
            measure = functools.partial(worker.clock, job, link, Path(cache))
            if not cached:
                return self._results.look_up(first, measure)
            if self._results.is_missing(first + second) and self.measures:
                self._results.store(first, measure())  # fills the cache
            return self._results.look_up(first + second, measure)

    def _score(self, run: Run, seeds: tuple[int, ...], split: str) -> list[dict[str, float]]:
        job = self._make_job(run, seeds, split)
        return self._results.look_up(f"{run}; {split}", lambda: worker.score(job))


def _as_scored(run: Run) -> Run:
    """The run that computes the same, whose scores stand for this one's."""
    method = METHODS[run.method].learns_as or run.method
    return run._replace(method=method, number=METHODS[method].scored_with or run.number)
