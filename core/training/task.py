"""`Task`, the input of `runner`, and the configuration that it needs."""

from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, NamedTuple, Protocol

import optax

from ..learners_config import CompressionConfig, LearnersConfig
from .step import Loss


class Model(NamedTuple):
    """The mean over the learners, which is what one evaluates, stores and uses."""

    params: Any  # pytree like `Task.params`; of moving averages, if the optimizer keeps any
    statistics: Any = ()  # pytree like `Task.statistics`


@dataclass(frozen=True, kw_only=True)
class Task:
    """The loss, parameters, optimizer and data of a training run, for `runner.train`.

    Example:
        >>> from gossamer.core.training.runner import Task
        >>> task = Task(
        ...     loss=lambda weight, batch, key: (jnp.mean((batch - weight) ** 2), {}),
        ...     params=jnp.zeros(()),
        ...     optimizer=optax.sgd(0.1),
        ...     schedule=optax.constant_schedule(0.1),
        ...     batches=iter(np.ones((100, 4, 8))),  # [steps, learners, rows]
        ...     num_steps=100,
        ... )
    """

    loss: Loss
    """``loss(params, batch, key) -> (scalar, {name: scalar})`` of one learner's batch."""
    params: Any
    """Pytree that all learners start from; the checkpoint template when resuming."""
    optimizer: optax.GradientTransformation
    """One learner's optimizer with communication, see `distribute.learner_optimizer`."""
    schedule: optax.Schedule
    """Learning rate by step, for the log and the diagnostics."""
    batches: Any
    """An iterator over batches [num_learners, rows, ...], see `numbered_batches`; or, for
    asynchronous learners, ``(learner, step) -> batch``."""
    num_steps: int
    """Steps of the whole run, of one update of each learner."""
    num_parts: int = 1
    """Microbatches of a learner's batch, see `step.gradient_in_parts`."""
    validate: Callable[[Model], dict[str, float]] | None = None
    """Metrics of the mean model."""
    validate_every: int | None = None
    """Steps between validations; the default is only after the last step."""
    best_metric: str | None = None
    """Metric of `validate` whose smallest value chooses the model; the default is the last one."""
    first: tuple[Loss, int] | None = None
    """Another loss for the first steps, and their number."""
    statistics: Any = ()
    """Pytree of initial statistics, if the loss has any, see `step.train_step`."""
    statistics_decay: float | None = None
    """Decay of their moving averages."""
    curvature: bool = True
    """Whether the loss can be differentiated twice, see `landscape.diagnose`."""
    varying_shapes: bool = False
    """Whether the batches have several shapes, see `step.train_step`."""
    saves_memory: bool = False
    """For large frozen weights, which `loss` must hold as a ``jax.tree_util.Partial``. The step of
    simulated learners then takes them as arguments, so that not each shape of batches has a copy,
    and is compiled with `host_memory.frugal_options`."""


class RunConfig(Protocol):
    """The fields that the runner needs of a frozen dataclass; a field ``run`` is not stored."""

    @property
    def learners(self) -> LearnersConfig:
        """How many learners there are and how they mix."""
        ...

    @property
    def compression(self) -> CompressionConfig:
        """Gradient compression."""
        ...

    @property
    def seed(self) -> int:
        """Seed of every random draw."""
        ...

    @property
    def log_every(self) -> int:
        """Steps between log lines."""
        ...

    @property
    def checkpoint_every(self) -> int:
        """Steps between checkpoints."""
        ...
