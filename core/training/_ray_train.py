"""Adapts Ray Train's ``JaxTrainer`` to clusters that gossamer starts; see `elastic`.

Written against the source of the versions in `guards.outside.RAY_VERSIONS`. Without TPUs or
datasets, their Ray Train contacts only its own cluster.
"""

import concurrent.futures
import functools
import math
import os
import secrets
import signal
import sys
import tempfile
import threading
import time
from collections.abc import Callable
from typing import Any

import jax
import ray
import ray.train
from ray.data._internal.cluster_autoscaler import default_autoscaling_coordinator
from ray.experimental import internal_kv
from ray.train import collective
from ray.train._internal.utils import get_address_and_port
from ray.train.v2._internal.callbacks.datasets import DatasetsCallback
from ray.train.v2._internal.callbacks.placement_group_callback import PlacementGroupCleanerCallback
from ray.train.v2._internal.exceptions import WorkerGroupStartupFailedError
from ray.train.v2._internal.execution.callback import ControllerCallback
from ray.train.v2._internal.execution.controller import TrainController
from ray.train.v2._internal.execution.scaling_policy import elastic
from ray.train.v2._internal.execution.worker_group import WorkerGroup
from ray.train.v2.api.config import FailureConfig, RunConfig, ScalingConfig
from ray.train.v2.jax import JaxConfig, JaxTrainer

from .. import processes
from ..asynchrony import _ray_cluster
from ..guards import interruption
from ..guards.texts import show
from ..runs.host_values import ProcessCountError
from ..runs.shared_folder import NotSharedError
from ._ray_policies import SaveBeforeResize, SparePreemptions, StoppedCleanlyError

_POLL_SECONDS = 1.0
_RESIZE_SECONDS = 15.0  # between two looks for new hosts; hosts that boot together cost one restart
_LASTING_ERRORS = NotSharedError, ProcessCountError, processes.NoGpuError  # No restart would help.
# Defaults for Ray Train's variables; the user's own values take precedence.
_SETTINGS = {
    # Until a failed host is declared dead, Ray Train waits for a place on it, by default for 60 s.
    # This limits only that reservation, and not the start of the workers.
    "RAY_TRAIN_WORKER_GROUP_START_TIMEOUT_S": "5",
    # JAX's preemption service does this job, without one more process at every restart.
    "RAY_TRAIN_ENABLE_PREEMPTION_WATCHER": "0",
    # Relative paths would lead into a temporary folder.
    "RAY_CHDIR_TO_TRIAL_DIR": "0",
    # Ray Train would turn `print` into logging, and send it to standard error.
    "RAY_TRAIN_ENABLE_PRINT_PATCH": "0",
    # It would also print all INFO messages of JAX and orbax, dozens for each checkpoint.
    "RAY_TRAIN_ENABLE_WORKER_STRUCTURED_LOGGING": "0",
}


class _WorkerGroup(WorkerGroup):
    """Retries if a host is lost while its worker starts; Ray Train would wait for it forever."""

    def _create_workers(self, num_workers: int, placement_group: Any, *args: Any, **kwargs: Any):
        create = super()._create_workers
        workers = _in_background(lambda: create(num_workers, placement_group, *args, **kwargs))
        while not concurrent.futures.wait([workers], _POLL_SECONDS).done:
            if ray.util.placement_group_table(placement_group)["state"] != "CREATED":
                raise WorkerGroupStartupFailedError("A host was lost while the workers started.")
        return workers.result()


class _ControllerSetup(ControllerCallback):
    """Runs in the process of this run's controller."""

    def after_controller_start(self, train_run_context: Any) -> None:
        TrainController.worker_group_cls = _WorkerGroup
        # This message would follow every look for new hosts.
        elastic.logger.addFilter(lambda record: "Did not detect any changes" not in str(record.msg))


class _Trainer(JaxTrainer):
    resize_key: str

    def _initialize_and_run_controller(self, **arguments: Any) -> Any:
        if isinstance(arguments["scaling_policy"], elastic.ElasticScalingPolicy):
            arguments["scaling_policy"] = SaveBeforeResize(self.scaling_config, self.resize_key)
        arguments["failure_policy"] = SparePreemptions(arguments["failure_policy"].failure_config)
        return super()._initialize_and_run_controller(**arguments)

    def _create_default_callbacks(self) -> list[Any]:
        # The cleaner polls Ray's dashboard, which is off; a job's end frees its places anyway.
        # The other starts one more process at every restart, for datasets that we do not pass.
        unused = PlacementGroupCleanerCallback, DatasetsCallback
        callbacks = [x for x in super()._create_default_callbacks() if not isinstance(x, unused)]
        return [*callbacks, _ControllerSetup()]


def fit(
    train: Callable[[], Any], num_workers: tuple[int, int], gpus_per_worker: int, max_failures: int
) -> Any:
    """Runs `train` on the cluster that this process has joined; see `elastic.run_elastic`."""
    stop_key = f"gossamer/stop/{secrets.token_hex(8)}"  # in the head's key-value store
    resize_key = f"{stop_key}/resize"
    scaling = ScalingConfig(
        num_workers=num_workers,
        use_gpu=gpus_per_worker > 0,
        resources_per_worker={"CPU": 1, "GPU": gpus_per_worker},
        placement_strategy="SPREAD",
        elastic_resize_monitor_interval_s=_RESIZE_SECONDS,
    )
    settings = {name: os.environ.get(name, value) for name, value in _SETTINGS.items()}
    platform = {} if gpus_per_worker else {"JAX_PLATFORMS": "cpu"}
    # Checkpoints do not pass through Ray Train, so its storage need not last or be shared.
    with tempfile.TemporaryDirectory() as storage, _ray_cluster.environment(settings):
        trainer = _Trainer(
            lambda: _run_worker(train, stop_key, resize_key, uses_gpus=gpus_per_worker > 0),
            jax_config=JaxConfig(),  # leaves `jax.distributed` to us; Ray would skip it on CPUs
            scaling_config=scaling,
            run_config=RunConfig(
                storage_path=storage,
                failure_config=FailureConfig(max_failures=max_failures),
                worker_runtime_env={"env_vars": platform},
            ),
        )
        trainer.resize_key = resize_key
        result = _wait_for(trainer, stop_key)
    if isinstance(result, (*_LASTING_ERRORS, SystemExit)):
        raise result
    return result


def _wait_for(trainer: JaxTrainer, stop_key: str) -> Any:
    """Returns the first worker's result; meanwhile passes on signals, and changes of the hosts."""
    coordinator: Any = default_autoscaling_coordinator.get_or_create_autoscaling_coordinator()
    deadline = math.inf
    with interruption.Interruption() as stop:
        run = _in_background(trainer.fit)
        while time.monotonic() < deadline:
            if concurrent.futures.wait([run], _POLL_SECONDS).done:
                break
            # Ray Train counts hosts through this actor, which by itself looks only every 20 s.
            coordinator._tick.remote()
            if stop.received and deadline == math.inf:
                show("Waiting for the workers to save; Ctrl-C ends them.", file=sys.stderr)
                internal_kv._internal_kv_put(stop_key, "stop")
                deadline = time.monotonic() + _ray_cluster.SAVE_SECONDS
    if stop.received:
        raise SystemExit(128 + stop.received)
    if isinstance(error := run.exception(), ray.train.TrainingFailedError):
        raise RuntimeError(str(error)) from error
    return run.result().return_value


def _in_background(function: Callable[[], Any]) -> concurrent.futures.Future[Any]:
    """Calls a function in a thread that, unlike an executor's, does not hold up the exit."""
    future = concurrent.futures.Future()

    def call() -> None:
        try:
            future.set_result(function())
        except BaseException as error:
            future.set_exception(error)

    threading.Thread(target=call, daemon=True).start()
    return future


def _run_worker(train: Callable[[], Any], stop_key: str, resize_key: str, uses_gpus: bool) -> Any:
    """Joins the other workers and trains. An exception makes Ray Train restart all of them."""
    context = ray.train.get_context()
    host, port = collective.broadcast_from_rank_zero(get_address_and_port())
    processes.join(f"{host}:{port},{context.get_world_size()},{context.get_world_rank()}")
    # JAX handles SIGTERM from here on. A temporary cluster starts its processes with it blocked.
    signal.pthread_sigmask(signal.SIG_UNBLOCK, [signal.SIGTERM])
    if context.get_world_rank() == 0:
        _in_background(functools.partial(_forward_stop, stop_key, resize_key))
    try:
        if uses_gpus:
            _require_gpus_everywhere(f"{stop_key}/no-gpu")
        result = train()
    except _LASTING_ERRORS as error:
        result = error
    except SystemExit as stop:
        if stop.code and not internal_kv._internal_kv_exists(stop_key):
            if stop.code == 128 + signal.SIGTERM:  # as `Checkpointer` exits once all have saved
                raise StoppedCleanlyError("the workers have saved, and will restart.") from None
            raise RuntimeError(f"the training function exited with status {stop.code}.") from None
        result = stop
    # The first worker may still be writing results, for longer than JAX's shutdown would wait.
    collective.barrier()
    jax.distributed.shutdown()
    return result if context.get_world_rank() == 0 else None


def _require_gpus_everywhere(problem_key: str) -> None:
    """Raises `processes.NoGpuError` in all workers, if any would fall back to its CPUs."""
    try:
        processes.require_gpus()
    except processes.NoGpuError as error:
        internal_kv._internal_kv_put(problem_key, str(error))
    collective.barrier()  # of Ray, since JAX's would initialize the devices
    if problem := internal_kv._internal_kv_get(problem_key):
        raise processes.NoGpuError(problem.decode())


def _forward_stop(*keys: str) -> None:
    """Turns a request to stop into a preemption notice, which JAX sends to all workers."""
    while not any(map(internal_kv._internal_kv_exists, keys)):
        time.sleep(_POLL_SECONDS)
    os.kill(os.getpid(), signal.SIGTERM)
