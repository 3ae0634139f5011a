"""Training engines: SPMD, a thread per learner, or a Ray actor per learner.

The loop of a run, `training.fit`, is the same for all; an `Engine` is what it needs.
"""

import contextlib
import functools
import itertools
import math
import os
import sys
from collections.abc import Callable, Iterator, Mapping
from pathlib import Path
from typing import Any, NamedTuple

import jax
import optax

from .. import learners, processes
from ..asynchrony import simulation, with_statistics
from ..asynchrony.ray_runtime import Actors
from ..asynchrony.rounds import Rounds
from ..asynchrony.runtime import Runtime, Threads
from ..files import caching
from ..guards import resources
from ..guards.texts import show
from ..jax_tools import trees
from ..learners.layout import lay_out
from ..learners_config import LearnersConfig
from ..programs.split_step import SplitStep
from . import asynchronous, distribute, host_memory, host_shares, loop
from .numbered_batches import LearnerRows
from .task import RunConfig, Task

MAX_RESTARTS = 3  # of a learner that failed
PATIENCE = 600.0  # s: a learner may compile a new shape of batches meanwhile


class Engine(NamedTuple):
    """The arguments of `training.fit` that depend on how the learners run."""

    step: Callable[[Any, Any], tuple[Any, dict[str, Any]]]
    state: Any  # before the first step, with `params` [num_learners, ...]
    batches: Iterator[Any]
    read: Callable[[Any], Any]
    place: Callable[[Any], Any]
    totals: Callable[[], Mapping[str, float]]


@contextlib.contextmanager
def open_engine(task: Task, config: RunConfig, folder: str | Path) -> Iterator[Engine]:
    """The engine of a run; at the end of the context its learners stop.

    Asynchronous runs leave their traces in the folder.
    """
    _warn_of_backlog(config, task.num_steps)
    state = initial_state(task.params, task.optimizer, config, statistics=task.statistics)
    number, engine = config.learners.number, config.learners.engine
    if engine == "threads" or engine == "ray":
        with _runtime(task, config) as runtime:
            steps = asynchronous.Steps(runtime, number, Path(folder) / "traces")
            yield Engine(steps, state, itertools.count(1), steps.read, _as_it_is, steps.totals)
        return
    place = functools.partial(learners.place, num_learners=number, engine=engine)

    def program(loss: Callable[..., Any]) -> Callable[..., Any]:
        step = step_of_learner(task, config, loss)
        return learners.parallelize(step, number, engine=engine, donate_argnums=0)

    if task.saves_memory and lay_out(number, engine).num_devices == 1:
        step = _jit_frugally(program, task)
    else:
        step = program(task.loss)
    batch_sharding = getattr(step, "learner_sharding", None)
    if task.first is not None:
        loss, num_first = task.first
        step = loop.staged(program(loss), num_first, step)
    with host_shares.reading_shares(task.batches, batch_sharding):
        yield Engine(step, place(state), task.batches, _as_it_is, place, dict)


def _jit_frugally(program: Callable[..., Any], task: Task) -> Callable[..., Any]:
    """Jits the step ``program(loss)`` with the loss as an argument, see `Task.saves_memory`."""
    jit = functools.partial(jax.jit, compiler_options=host_memory.frugal_options())
    if task.varying_shapes:
        gradient = jit(lambda loss, state, batch: program(loss).gradient(state, batch))
        return SplitStep(functools.partial(gradient, task.loss), program(task.loss).update)
    step = jit(lambda loss, state, batch: program(loss)(state, batch), donate_argnums=1)
    return functools.partial(step, task.loss)


def step_of_learner(task: Task, config: RunConfig, loss: Callable[..., Any]) -> Callable[..., Any]:
    """The step of one synchronous learner, with one of the losses of a task."""
    return distribute.learner_step(
        loss,
        task.optimizer,
        config.learners,
        config.compression,
        learning_rate=task.schedule,
        num_parts=task.num_parts,
        curvature=task.curvature,
        statistics_decay=task.statistics_decay,
        consensus_every=config.log_every,  # It costs as much as the mixing, or more.
        # A single learner skips a bad step, and has nobody to wait for.
        global_messages=config.learners.number == 1,
        varying_shapes=task.varying_shapes,
    )


def describe_devices(config: LearnersConfig) -> str:
    """Tells which devices a run uses, and why any are idle."""
    number, devices = config.number, jax.devices()
    who = "1 learner" if number == 1 else f"{number} learners"
    if config.engine == "ray":
        return f"{who} in Ray's actors."
    if config.engine == "threads":
        used = 1 if config.algorithm == "delay_by_one" else min(number, len(devices))
    else:
        used = lay_out(number, config.engine).num_devices
    where = "the only device" if len(devices) == 1 else f"{used} of {len(devices)} devices"
    line = f"{who} on {where} ({devices[0].device_kind})."
    if used >= len(devices):
        return line
    if config.engine in ("vmap", "threads") and used < number:
        reason = f"the engine {config.engine} takes one"
    elif number < len(devices):
        reason = "a learner takes one"
    else:
        reason = "they cannot share the learners evenly"
    enough = math.ceil(number / len(devices)) * len(devices)
    remedy = f"`--learners {enough} --engine auto` takes all"
    return f"{line} The others are idle, since {reason}; {remedy}."


def initial_state(
    params: Any, optimizer: optax.GradientTransformation, config: RunConfig, statistics: Any = ()
) -> Any:
    """The state of a run before its first step, and the template of its checkpoints."""
    number = config.learners.number
    if config.learners.asynchronous:
        rows, statistics = learners.replicate((params, statistics), number)
        state = simulation.init_state(rows, optimizer)
        if not jax.tree.leaves(statistics):
            return state._replace(snapshots=None)
        return asynchronous.StateWithStatistics(rows, state.opt_state, state.steps, statistics)

    def start(params, key, statistics):
        return loop.init_state(params, optimizer, key, num_learners=number, statistics=statistics)

    return trees.run_once(start, params, _key(config), statistics)


def _warn_of_backlog(config: RunConfig, num_steps: int) -> None:
    """Says if the filter of a compressor delays gradients for much of a run."""
    options = config.compression
    delay = options.rate / options.beta * config.learners.local_steps if options.beta > 0 else 0
    is_sparse = options.scheme in ("scalecom", "local_top_k", "gtop_k", "random_k")
    if is_sparse and num_steps < 5 * delay and processes.is_first():
        show(
            f"Compression delays gradients by about {delay:.0f} steps (rate / beta), and the run "
            f"has {num_steps}; a part of them will not arrive. Train longer, lower the rate, or "
            "choose `--compression.scheme sparse`.",
            file=sys.stderr,
        )


def _as_it_is(x: Any) -> Any:
    return x


def _runtime(task: Task, config: RunConfig) -> Runtime:
    """The threads or Ray actors that train a task with asynchronous learners."""
    if task.first is not None:
        raise ValueError(
            f"`first` needs learners in step, got the engine {config.learners.engine}; train with "
            "that loss before, and start from the result."
        )
    loss, optimizer = task.loss, task.optimizer
    has_statistics = bool(jax.tree.leaves(task.statistics))
    if has_statistics:
        if task.statistics_decay is None:
            raise ValueError("a task with `statistics` must have a `statistics_decay`, got None.")
        optimizer = with_statistics(optimizer, task.statistics_decay)
    elif task.statistics_decay is not None:
        loss = _without_statistics(loss)
    gradient = asynchronous.gradient_of(
        distribute.noisy_loss(loss, config.learners),
        num_parts=task.num_parts,
        has_statistics=has_statistics,
    )
    num_learners = config.learners.number
    options: dict[str, Any] = {
        "batches": task.batches if callable(task.batches) else LearnerRows(task.batches.load),
        # Updates of all learners together: as many as in a synchronous run.
        "num_updates": num_learners * task.num_steps,
        "has_aux": True,
        "max_restarts": MAX_RESTARTS,
    }
    engine = config.learners.engine
    if config.learners.algorithm == "delay_by_one":
        on_ray = {"engine": "ray", "environment": _actor_environment()} if engine == "ray" else {}
        return Rounds(gradient, optimizer, _key(config), num_learners, **options | on_ray)
    arguments = gradient, optimizer, _key(config), config.learners.build()
    if engine == "threads":
        return Threads(*arguments, seed=config.seed, **options)
    return Actors(
        *arguments,
        seed=config.seed,
        patience=PATIENCE,
        num_threads=max(1, resources.count_cores() // num_learners),
        environment=_actor_environment(),
        **options,
    )


def _without_statistics(loss: Callable[..., Any]) -> Callable[..., Any]:
    """Drops the empty statistics of a network without batch normalization."""

    def plain(params: Any, batch: Any, key: jax.Array) -> tuple[jax.Array, Any]:
        value, (metrics, _) = loss(params, batch, key)
        return value, metrics

    return plain


def _actor_environment() -> dict[str, str]:
    """The environment that points actors to prepared data and the compilation cache."""
    names = "JAX_COMPILATION_CACHE_DIR", "GOSSAMER_CACHE", "XDG_CACHE_HOME", "TFDS_DATA_DIR"
    variables = {name: os.environ[name] for name in names if name in os.environ}
    if programs := caching.open_program_folder(caching.cache_dir() / "compiled", jax.__version__):
        variables.setdefault("JAX_COMPILATION_CACHE_DIR", str(programs))
    return variables


def _key(config: RunConfig) -> jax.Array:
    return jax.random.key(config.seed + 1)
