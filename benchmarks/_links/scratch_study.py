"""Trainings from scratch, each made once: searches on development rows, then tests."""

import functools
from pathlib import Path
from typing import Any

import numpy as np

from .._harness.results import Results
from . import scratch_tasks, simulation, tunable
from .scratch_tasks import TASKS
from .simulation import Run

SEARCH_RUNS = 7  # enough to halve and to double each hyperparameter
TEST_SEEDS = 1, 2, 3  # the search has seed 0


class Study:
    """The runs on one file of data.

    Args:
        data: what the tasks read.
        results: the file of results. Prepared rows and checkpoints are kept beside it.
        measures: whether a missing result is measured.
    """

    def __init__(self, data: Path, results: Path, measures: bool = True):
        self._name, self._folder = data.name.partition(".")[0], results.parent
        self.results = Results(results, self._name, measures)
        self.rows = functools.cache(lambda task: scratch_tasks.load_rows(task, data, self._folder))
        if measures:
            self._folder.mkdir(parents=True, exist_ok=True)

    def loss(self, run: Run, split: str) -> float:
        """Returns the loss at the end of a run, on the rows of "dev" or "test"."""

        def measure() -> float:
            weights, _ = simulation.train(run, TASKS[run.task], self.rows(run.task))
            return simulation.held_out_loss(TASKS[run.task], weights, self.rows(run.task)[split])

        return self.results.look_up(f"{run}, {split}", measure)

    def accuracy(self, run: Run, split: str) -> float:
        """Returns a classifier's accuracy at the end of a run."""
        task = TASKS[run.task]
        assert task.accuracy is not None
        scored = task._replace(loss=task.accuracy)

        def measure() -> float:
            weights, _ = simulation.train(run, task, self.rows(run.task))
            return simulation.held_out_loss(scored, weights, self.rows(run.task)[split])

        return self.results.look_up(f"{run}, {split} accuracy", measure)

    def tune(self, run: Run, num_runs: int = SEARCH_RUNS) -> Run:
        """Returns a run with the best hyperparameters of a search that begins at its own."""

        def loss(values: tunable.Hyperparameters) -> float:
            return self.loss(run._replace(values=values), "dev")

        return run._replace(values=tunable.search(loss, run.values, num_runs))

    def test(self, run: Run) -> np.ndarray:
        """Returns the test losses of seeds by which nothing was chosen."""
        return np.array([self.loss(run._replace(seed=seed), "test") for seed in TEST_SEEDS])

    def follow(self, run: Run) -> dict[str, Any]:
        """Returns the "curve" of a long run's development loss, and its "test" loss; it resumes."""

        def measure() -> dict[str, Any]:
            splits, checkpoint = self.rows(run.task), self._folder / f"{self._name}, {run}.npz"
            weights, curve = simulation.train(run, TASKS[run.task], splits, checkpoint)
            test = simulation.held_out_loss(TASKS[run.task], weights, splits["test"])
            return {"curve": curve, "test": test}

        return self.results.look_up(str(run), measure)


def describe(losses: np.ndarray) -> str:
    """Returns the mean and the standard deviation of seeds as text."""
    return f"{losses.mean():.3f} ± {losses.std(ddof=1):.3f}"
