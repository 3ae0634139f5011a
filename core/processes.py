"""Multi-process programs: initialization, the writing process, and shared values.

Under ``jax.distributed`` every process runs the same program on its own part of one set of devices.
All of them see one run folder, in which the first one writes.  In a program of one process all that
is here costs nothing.

The "coordinator" is the key-value service of ``jax.distributed``, which the first process hosts.
"""

import importlib.metadata
import importlib.util
import ipaddress
import json
import math
import os
import secrets
import socket
import sys
import time
from collections.abc import Sequence
from typing import Any

import jax
import numpy as np
from jax.experimental import multihost_utils

from .guards import extras, gloo_address, installation
from .guards.texts import show
from .jax_tools import jax_cache, simulated_devices

DETECTED = ("slurm", "ompi", "mpi4py", "k8s", "auto")
PACKAGES = {"mpi4py": "mpi4py", "k8s": "kubernetes"}  # that JAX asks about the processes
SHUTDOWN_SECONDS = 30  # that a process which failed waits for the others, which then fail too
# How long a process with an exception waits for the others, to save with them. It is a third of
# Slurm's grace period.
FAILURE_SECONDS = 10.0
_GIVEN_UP = "given up"  # in place of a value in `exchange`; it is no JSON
_POLL_SECONDS = 0.5  # the longest pause between two requests to the coordinator in `exchange`


class NoGpuError(ValueError):
    """A process that was given GPUs cannot use them."""


def join(
    cluster: str,
    *,
    timeout: float = 300.0,
    partition_index: int | None = None,
    local_device_ids: int | Sequence[int] | None = None,
) -> None:
    """Initializes ``jax.distributed``; call it before anything else touches JAX.

    CPU collectives use the network interface that reaches the first process, whatever address the
    host's own name has in /etc/hosts. If the first process's address is "localhost" or a loopback
    address, the coordinator and the collectives listen only on loopback.

    On CPUs it disables JAX's compilation cache, which only the first process would write, and whose
    programs hang in jax 0.12. `learners.parallelize` keeps each process's programs instead.

    Args:
        cluster: the launcher, one of `DETECTED` ("auto" lets JAX detect it, including TPU pods), or
            "HOST:PORT,NUMBER,INDEX": the first process's address, the number of processes, and this
            one's index, from 0.
        timeout: the seconds to wait for the other processes to start.
        partition_index: the position of this process's host among all hosts, by which `make_mesh`
            groups GPU hosts into nodes. All processes pass one, or none; by default JAX chooses.
        local_device_ids: the GPUs of its host that this process uses. By default it uses all, or
            under Slurm and Open MPI the one of its local rank.

    Example:
        The first of two processes calls ``join("localhost:12345,2,0")``, and waits for the second.
    """
    if not 0 < timeout < math.inf:
        raise ValueError(f"`timeout` must be a positive number of seconds, got {timeout}.")
    if partition_index is not None and not _is_index(partition_index):
        raise ValueError(
            f"`partition_index` must be a non-negative integer, got {partition_index!r}."
        )
    if isinstance(local_device_ids, int):
        local_device_ids = [local_device_ids]
    is_listed = isinstance(local_device_ids, Sequence) and len(local_device_ids) > 0
    if local_device_ids is not None and not (is_listed and all(map(_is_index, local_device_ids))):
        raise ValueError(
            f"`local_device_ids` must list GPU indices, such as [0, 1], got {local_device_ids!r}."
        )
    _initialize_distributed(
        cluster,
        initialization_timeout=math.ceil(timeout),
        shutdown_timeout_seconds=SHUTDOWN_SECONDS,
        partition_index=partition_index,
        local_device_ids=local_device_ids,
    )
    # CPU collectives (gloo) must use the network interface that reaches the first process.
    gloo_address.use_coordinator_route()
    # With several CPU devices, XLA needs spare threads, or its collectives can hang.
    simulated_devices.reserve_threads()
    if _have_only_cpus():
        jax_cache.turn_off("cached executables can hang in multi-process runs on CPUs")


def _is_index(value: Any) -> bool:
    return isinstance(value, int) and value >= 0


def require_gpus() -> None:
    """Keeps JAX from falling back to CPUs; it initializes no device, so settings may still change.

    Raises:
        NoGpuError: if JAX is set to CPUs, or has no plugin for GPUs.
    """
    if _have_only_cpus():
        raise NoGpuError(
            f"JAX on {socket.gethostname()} would train on CPUs instead of the requested GPUs. Run "
            f"`{extras.install_command('gpu')}` on every host, and unset JAX_PLATFORMS."
        )
    plugins = importlib.metadata.entry_points(group="jax_plugins")
    if not jax.config.values["jax_platforms"] and any("cuda" in x.name for x in plugins):
        # JAX only logs a plugin that fails to load, unless its platform is listed.
        jax.config.update("jax_platforms", "cuda,cpu")


def _have_only_cpus() -> bool:
    """Whether JAX will find no accelerator, judged by its settings without initializing devices.

    Programs may set ``jax_num_cpu_devices`` until the first one is used.
    """
    platforms = jax.config.values["jax_platforms"]
    if platforms:
        return platforms.split(",")[0] == "cpu"
    return not installation.has_accelerator_plugin()


def _initialize_distributed(cluster: str, **options: Any) -> None:
    """Initializes ``jax.distributed``, which waits for the other processes.

    `cluster` is a launcher that JAX detects, such as "slurm", or HOST:PORT,NUMBER,INDEX: the
    address of the first process, the number of processes, and the index of this one.
    """
    if cluster in DETECTED:
        package = PACKAGES.get(cluster)
        if package and importlib.util.find_spec(package) is None:
            raise ValueError(f"`cluster` {cluster} needs {package}: pip install {package}")
        options |= _confine_to_loopback(os.environ.get("JAX_COORDINATOR_ADDRESS", ""))
        try:
            if cluster == "k8s":
                _find_kubernetes()
            jax.distributed.initialize(
                cluster_detection_method=None if cluster == "auto" else cluster, **options
            )
        except Exception as error:  # JAX's own, or one of the launcher's package
            why = f"{error.args[0]} is not set" if isinstance(error, KeyError) else error
            raise ValueError(
                f"`cluster` selects the launcher {cluster!r}, but this process was not launched "
                f"by it ({why}). Choose another launcher ({', '.join(DETECTED)}), or pass "
                "HOST:PORT,NUMBER,INDEX (the coordinator address, the number of processes and the "
                "index of this process)."
            ) from error
        return
    address, *numerals = cluster.split(",")
    if ":" not in address or len(numerals) != 2 or not all(text.isdecimal() for text in numerals):
        raise ValueError(
            f"`cluster` must be one of {', '.join(DETECTED)}, or HOST:PORT,NUMBER,INDEX (the "
            "coordinator address, the number of processes and the index of this process) such as "
            f"localhost:12345,2,0, got {cluster!r}."
        )
    number, index = map(int, numerals)
    if index >= number:
        raise ValueError(
            f"`cluster` must number its {number} processes from 0 to {number - 1}, got {index} as "
            "the INDEX in HOST:PORT,NUMBER,INDEX."
        )
    host = address.rpartition(":")[0]
    try:
        socket.getaddrinfo(host.strip("[]"), None)
    except OSError as error:
        raise ValueError(
            f"`cluster` must start with the address of the first process, got {address!r}, whose "
            f"host name cannot be resolved: {error.strerror}."
        ) from error
    show(f"process {index} of {number} waits for the others at {address}", file=sys.stderr)
    options |= _confine_to_loopback(address)
    jax.distributed.initialize(
        address, number, index, cluster_detection_method="deactivate", **options
    )


def _confine_to_loopback(address: str) -> dict[str, str]:
    """Keeps a run at a loopback HOST:PORT from listening elsewhere; returns JAX's option for that.

    The coordinator and NCCL have no authentication, and by default listen on the network.
    """
    host = address.rpartition(":")[0].strip("[]")
    try:
        is_loopback = ipaddress.ip_address(host).is_loopback
    except ValueError:
        # No name is resolved: Debian maps the host's own name, which others use too, to loopback.
        is_loopback = host.lower() == "localhost"
    if not is_loopback or "JAX_COORDINATOR_BIND_ADDRESS" in os.environ:
        return {}
    os.environ.setdefault("NCCL_SOCKET_IFNAME", "lo")  # the loopback interface, for GPU collectives
    return {"coordinator_bind_address": address}


def _find_kubernetes() -> None:
    """Sets the `name` of JAX's Kubernetes cluster class, which JAX looks up but never defines.

    Raises a KeyError outside Kubernetes.
    """
    from jax._src.clusters import K8sCluster

    K8sCluster.name = "k8s"
    if "KUBERNETES_SERVICE_HOST" not in os.environ:
        raise KeyError("KUBERNETES_SERVICE_HOST")


def coordinator() -> Any:
    """Returns the key-value store of ``jax.distributed``, which has no public name."""
    from jax._src.distributed import global_state

    return global_state.client


def are_several() -> bool:
    """Whether the program has more than one process."""
    return jax.process_count() > 1


def is_first() -> bool:
    """Whether this process is the one that writes files and prints."""
    return jax.process_index() == 0


def wait(reason: str) -> None:
    """Waits until all processes are here; all of them must come, with the same reason."""
    if are_several():
        multihost_utils.sync_global_devices(reason)


def all_arrive(reason: str, seconds: float) -> bool:
    """Whether all processes call this in time; safe even while others wait in a collective."""
    if not jax.distributed.is_initialized():
        return True
    try:
        coordinator().wait_at_barrier(f"gossamer/{reason}", int(1000 * seconds))
    except jax.errors.JaxRuntimeError:
        return False
    return True


def exchange(topic: str, value: Any, seconds: float) -> list[Any] | None:
    """Sends a JSON value to all processes, and returns theirs by process index.

    It uses the coordinator and no device, so it is safe in a background thread, and while other
    processes wait in a collective.

    Args:
        topic: a name that all processes pass, and that no other exchange of this run has.
        value: this process's value.
        seconds: how long to wait for the others.

    Returns:
        The values; None if a process has not come in time, or has given up waiting.
    """
    if not are_several():
        return [value]
    client = coordinator()
    prefix, deadline = f"gossamer/exchange/{topic}/", time.monotonic() + seconds
    client.key_value_set(f"{prefix}{jax.process_index()}", json.dumps(value))
    pause = 0.002  # seconds
    # Poll the coordinator's store, with growing pauses, until it has a value of every process.
    while True:
        texts = dict(client.key_value_dir_get(prefix))  # by key, which ends in the process index
        if _GIVEN_UP in texts.values():
            return None
        if len(texts) == jax.process_count():
            by_index = {int(key.rpartition("/")[2]): text for key, text in texts.items()}
            return [json.loads(by_index[index]) for index in range(len(texts))]
        if time.monotonic() > deadline:
            give_up(topic)
            return None
        time.sleep(pause)
        pause = min(2 * pause, _POLL_SECONDS)


def give_up(topic: str) -> None:
    """Tells the other processes not to wait for this one in the `exchange` of a topic."""
    if are_several():
        key = f"gossamer/exchange/{topic}/{jax.process_index()}"
        coordinator().key_value_set(key, _GIVEN_UP, allow_overwrite=True)


def collect(value: Any) -> list[Any]:
    """Returns the JSON values of all processes, by process index; all must call it."""
    # The topic must be new and equal on all processes: the largest of their random numbers.
    values = exchange(str(largest(secrets.randbits(31))), value, math.inf)
    assert values is not None
    return values


def largest(value: int) -> int:
    """Returns the maximum of an integer over all processes; every process must call it."""
    if not are_several():
        return value
    return int(np.max(multihost_utils.process_allgather(np.int32(value))))


def global_means(leaves: list[Any]) -> list[float]:
    """Returns each array's mean over the shards of all processes, with a single all-gather."""
    if not are_several() or not leaves:
        return [float(np.mean(x, dtype=np.float64)) for x in jax.device_get(leaves)]
    shards = [
        [shard.data for shard in leaf.addressable_shards] if isinstance(leaf, jax.Array) else leaf
        for leaf in leaves
    ]
    local_means = np.array([np.mean(x, dtype=np.float64) for x in jax.device_get(shards)])
    # Each float64 travels as two uint32, since JAX would round it to float32.
    all_means = multihost_utils.process_allgather(local_means.view(np.uint32))
    return np.asarray(all_means).view(np.float64).mean(axis=0).tolist()


def check_learners(number: int, engine: str) -> None:
    """Raises unless `number` replicas can be spread evenly over the devices of all processes."""
    devices = jax.device_count()
    if engine == "auto":  # It can run several replicas on each device.
        fits = number % devices == 0
    else:
        fits = engine == "shard_map" and number == devices
    if are_several() and not fits:
        raise ValueError(
            f"the {jax.process_count()} processes have {devices} devices in total, so the number "
            f"of replicas must be {devices} with `--engine shard_map`, or a multiple of {devices} "
            f"with `--engine auto`; got {number} replicas with `--engine {engine}`. Pass "
            f"`--learners {devices} --engine auto`, or on CPUs set JAX_NUM_CPU_DEVICES in each "
            "process to change the number of devices."
        )
