"""The runner of all training jobs: it trains a `Task` in a run folder.

All jobs share the run folder and its checks, engines, communication, metrics and checkpoints:

    with folder_lock.hold(folder):                         # a second job there is refused
        config = as_begun(config, folder)
        check_run(config, folder)                          # before anything takes long
        data = ...
        open_run(config, folder, data_digest.digest({"texts": data.texts}))
        trained = train(Task(loss=..., params=..., ...), config, folder)
        write_once(lambda: save(folder / "model.safetensors", trained.model.params))

Every line may run in several processes, see `processes`; the first one writes.
"""

import dataclasses
import json
import sys
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any, NamedTuple

from rich.console import Console

from .. import learners, processes
from ..files import whole_file
from ..guards.texts import show
from ..learners_config import ASYNCHRONOUS_ENGINES
from ..runs import checkpoint, data_digest, folder_lock, run_folder
from ..runs.data_digest import Digests
from ..runs.run_folder import Upgrade
from . import loop
from .engines import describe_devices, open_engine
from .moving_average import averaged_params
from .task import Model as Model
from .task import RunConfig
from .task import Task as Task


class Trained(NamedTuple):
    """The result of a run."""

    model: Model  # the best one in validation, or the last
    state: Any  # of all learners after the last step
    seconds: float  # of training in this call, without earlier starts of the run


def as_begun(config: Any, folder: str | Path) -> Any:
    """The configuration with which to resume the run in a folder.

    A run keeps its order of gossip, unless `config` names one. A run stored without
    `compression.every_array` has a residual for every array.
    """
    if config.learners.order is None and (Path(folder) / "config.json").exists():
        order = run_folder.read_config(folder).get("learners", {}).get("order")
        learners_as_begun = dataclasses.replace(config.learners, order=order)
        config = dataclasses.replace(config, learners=learners_as_begun)
    if config.compression.scheme == "none" or not _unsaid(folder):
        return config
    compression = dataclasses.replace(config.compression, every_array=True)
    return dataclasses.replace(config, compression=compression)


def check_run(config: RunConfig, folder: str | Path, *, upgrade: Upgrade = dict) -> None:
    """Raises a ValueError if the learners, the compression or the folder of a run are invalid.

    It writes nothing, so that a command can call it before long work. See `open_run` for
    `upgrade`.

    Example:
        >>> import dataclasses
        >>> from gossamer.core.learners_config import CompressionConfig, LearnersConfig
        >>> from gossamer.core.training.runner import check_run
        >>> @dataclasses.dataclass(frozen=True)
        ... class Config:
        ...     learners: LearnersConfig = LearnersConfig(number=2)
        ...     compression: CompressionConfig = CompressionConfig()
        ...     seed: int = 0
        ...     log_every: int = 2
        ...     checkpoint_every: int = 2
        >>> check_run(Config(), "runs/mine")  # before the data are loaded
    """
    config.learners.check()
    processes.check_learners(config.learners.number, config.learners.engine)
    config.compression.check(config.learners)
    run_folder.check_run(
        folder,
        _described(config),
        seed=config.seed,
        free_fields=_free(config, folder),
        upgrade=upgrade,
    )


def open_run(
    config: RunConfig, folder: str | Path, data: Digests, *, upgrade: Upgrade = dict
) -> Path:
    """Makes the folder of a run, or opens it again to continue.

    Args:
        config: a frozen dataclass with the fields of the example; it is stored as config.json.
        folder: where the run lives.
        data: digests of the training data, by `core.runs.data_digest.digest`.
        upgrade: completes the stored configuration of an earlier release before it is compared.

    Raises:
        ValueError: if the folder belongs to another run, or the data changed since it began.

    Example:
        >>> import dataclasses
        >>> from gossamer.core.learners_config import CompressionConfig, LearnersConfig
        >>> from gossamer.core.runs import data_digest
        >>> from gossamer.core.training.runner import open_run
        >>> @dataclasses.dataclass(frozen=True)
        ... class Config:
        ...     learners: LearnersConfig = LearnersConfig(number=2)
        ...     compression: CompressionConfig = CompressionConfig()
        ...     seed: int = 0
        ...     log_every: int = 2
        ...     checkpoint_every: int = 2
        >>> folder = open_run(Config(), "runs/mine", data_digest.digest({"texts": ["a", "b"]}))
        >>> (folder / "config.json").exists()
        True
    """
    opened = run_folder.open_run(
        folder,
        _described(config),
        seed=config.seed,
        data=data,
        free_fields=_free(config, folder),
        upgrade=upgrade,
    )
    data_digest.check(opened, data)
    return opened


def is_new(folder: str | Path) -> bool:
    """Whether a run has no checkpoint yet."""
    return not checkpoint.steps(Path(folder) / "checkpoints")


@folder_lock.holding("folder")
def train(
    task: Task,
    config: RunConfig,
    folder: str | Path,
    *,
    keep: int = 2,
    show_progress: bool = True,
    check_start: bool = False,
) -> Trained:
    """Trains a `Task` by the learners of a configuration, or continues an interrupted run.

    Args:
        task: the loss, parameters, optimizer and data.
        config: learners, compression, seed, and intervals of logs and checkpoints.
        folder: for checkpoints, metrics and traces.
        keep: number of newest checkpoints to keep.
        show_progress: whether to show progress on standard error.
        check_start: see `training.fit`; for a folder that `open_run` has not opened.

    Raises:
        FloatingPointError: if training diverged.

    Example:
        >>> import dataclasses
        >>> from gossamer.core.learners_config import CompressionConfig, LearnersConfig
        >>> from gossamer.core.training.runner import Task, train
        >>> @dataclasses.dataclass(frozen=True)
        ... class Config:
        ...     learners: LearnersConfig = LearnersConfig(number=2)
        ...     compression: CompressionConfig = CompressionConfig()
        ...     seed: int = 0
        ...     log_every: int = 2
        ...     checkpoint_every: int = 2
        >>> task = Task(
        ...     loss=lambda weight, batch, key: (jnp.mean((batch - weight) ** 2), {}),
        ...     params=jnp.zeros(()),
        ...     optimizer=optax.sgd(0.5),
        ...     schedule=optax.constant_schedule(0.5),
        ...     batches=iter(np.full((2, 2, 8), 3.0, np.float32)),  # [steps, learners, rows]
        ...     num_steps=2,
        ... )
        >>> float(train(task, Config(), "runs/mine", show_progress=False).model.params)
        3.0
    """
    folder, start = Path(folder), time.perf_counter()
    validate = task.validate
    with open_engine(task, config, folder) as engine:
        if show_progress and processes.is_first():
            show(describe_devices(config.learners), file=sys.stderr)
        final = loop.fit(
            engine.step,
            engine.state,
            engine.batches,
            run_folder=folder,
            num_steps=task.num_steps,
            checkpoint_every=config.checkpoint_every,
            log_every=config.log_every,
            validate=None if validate is None else lambda state: validate(mean_model(state)),
            validate_every=task.validate_every,
            best_metric=task.best_metric,
            schedule=task.schedule,
            read=engine.read,
            place=engine.place,
            totals=engine.totals,
            keep=keep,
            show_progress=show_progress,
            check_start=check_start,
            patience=config.learners.patience,
        )
    seconds = time.perf_counter() - start
    best = None if task.best_metric is None else checkpoint.restore(folder / "best", final)
    return Trained(mean_model(final if best is None else best[1]), final, seconds)


def mean_model(state: Any) -> Model:
    """The mean over the learners of a state; all processes must call it."""
    per_learner = averaged_params(state.opt_state, state.params), getattr(state, "statistics", ())
    return Model(*learners.average(per_learner))


def write_once(write: Callable[[], Any]) -> None:
    """Lets the first process write files of the run, and the others wait until they are there."""
    if processes.is_first():
        write()
    processes.wait("files of the run are written")


def is_missing(path: Path) -> bool:
    """Whether a file is missing; all processes agree on it before any of them creates it."""
    return bool(processes.largest(not path.exists()))


def write_result(path: Path, facts: dict[str, Any], seconds: float | None = None) -> None:
    """Writes a run's results as JSON in the first process; the others wait.

    Without `seconds`, the file keeps its recorded training time.
    """

    def write() -> None:
        duration = seconds
        if duration is None and path.exists():
            duration = json.loads(path.read_text(encoding="utf-8")).get("training_seconds")
        content = facts if duration is None else facts | {"training_seconds": duration}
        whole_file.write_text(path, json.dumps(content, indent=2) + "\n")

    write_once(write)


def say(line: str) -> None:
    """Prints a line of results, once for all processes."""
    if processes.is_first():
        show(line)


def console() -> Console:
    """A console on standard error that is silent in all but the first process."""
    return Console(stderr=True, quiet=not processes.is_first())


def _described(config: Any) -> Any:
    """The configuration as stored: without the name of its folder."""
    return dataclasses.replace(config, run=None) if hasattr(config, "run") else config


def _free(config: RunConfig, folder: str | Path) -> list[str]:
    """The options that may change when a run is resumed."""
    names = ["elastic", "patience", "readers", *(["number"] if config.learners.elastic else [])]
    # The synchronous engines have the same state, and differ only in the devices that they use.
    if not config.learners.asynchronous and not _was_asynchronous(folder):
        names.append("engine")
    return _unsaid(folder) + [f"learners.{name}" for name in names]


def _was_asynchronous(folder: str | Path) -> bool:
    """Whether the run in a folder, if there is one, began with an asynchronous engine."""
    if not (Path(folder) / "config.json").exists():
        return False
    return run_folder.read_config(folder).get("learners", {}).get("engine") in ASYNCHRONOUS_ENGINES


def _unsaid(folder: str | Path) -> list[str]:
    """Options absent from a stored configuration, whose current defaults do not apply to it."""
    if not (Path(folder) / "config.json").exists():
        return []
    stored = run_folder.read_config(folder).get("compression")
    return ["compression.every_array"] if stored and "every_array" not in stored else []
