"""A training of the benchmark, as its processes are told of it."""

from typing import NamedTuple

from .task import Task


class Run(NamedTuple):
    """All that the result of a training depends on, but its seed."""

    method: str
    number: int  # of learners
    steps: int
    learning_rate: float
    period: int = 0  # local steps, if they are not the method's usual ones

    def __str__(self) -> str:
        method = f"{self.method} {self.period}" if self.period else self.method
        return f"{method}, {self.number} learners, {self.steps} steps, {self.learning_rate:g}"


class Job(NamedTuple):
    """Trainings that differ in their seeds."""

    task: Task
    run: Run
    rows: str  # the folder of `task.prepare`
    encoder: str  # the folder of MiniLM, for a fine-tuning
    seeds: tuple[int, ...]
    split: str  # to score the result on; empty for none
