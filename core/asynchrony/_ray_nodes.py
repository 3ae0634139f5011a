"""Nodes of a Ray cluster that lasts longer than one program: its head, and those that join it.

Each node lives in a context, has a temporary folder of its own, and dies with its process. All
start under `_ray_cluster.isolated`.
"""

import contextlib
import copy
import importlib
import ipaddress
import os
import secrets
import socket
import sys
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any, NoReturn

from ..guards.texts import show
from ._ray_cluster import LOOPBACK, SAVE_SECONDS, find_own_address, import_ray, isolated, token_path

# Ray sends a message of more than 100 kB through its object store, which takes several round
# trips. Up to this size, in bytes, messages travel inside the call.
_LARGEST_INLINE = 2**26
_OBJECT_STORE_BYTES = 2**28  # Ray puts what does not fit on the disk.
# A start that fails later than this has met one of Ray's fixed time limits, as on a busy machine.
# A wrong token or version shows sooner.
SLOW_START_SECONDS = 15.0
START_TRIES = 5  # not more, since a firewall also makes each start fail late
_HEALTH_CHECKS = 5  # that a dead node has failed in a row, as by default in Ray
_NO_PORT = -1  # Ray's word for a service that an agent does not offer
_LISTEN_PORT = "dashboard_agent_listen_port"  # names an option of Ray, and a file of its session


def make_folder() -> tempfile.TemporaryDirectory[str]:
    """Makes a node's private folder, with a path short enough for Ray's sockets (104 bytes)."""
    parent = os.environ.get("RAY_TMPDIR", "/tmp")
    return tempfile.TemporaryDirectory(prefix="ray-", dir=parent, ignore_cleanup_errors=True)


@contextlib.contextmanager
def open_head(
    host: str, port: int, num_cpus: int, node_timeout: float | None = None
) -> Iterator[Any]:
    """Opens the head of a cluster, as Ray's ``Node``. It stores a token if there is none.

    A node that is silent for about `node_timeout` seconds counts as dead; None keeps Ray's minute.
    """
    _import_quietly()
    address = _check_free(host, port)
    if _needs_token(address) and not _has_token():
        _store_token()
    config = {
        "max_direct_call_object_size": _LARGEST_INLINE,
        "task_rpc_inlined_bytes_limit": _LARGEST_INLINE,
        "worker_niceness": 0,  # or a busy training would starve its own mailbox
    }
    if node_timeout is not None:
        # Each check waits for its answer, and then pauses for the period.
        check_milliseconds = 1000 * node_timeout / _HEALTH_CHECKS
        config["health_check_failure_threshold"] = _HEALTH_CHECKS
        config["health_check_timeout_ms"] = round(0.8 * check_milliseconds)
        config["health_check_period_ms"] = round(0.2 * check_milliseconds)
    options = {"gcs_server_port": port, "include_dashboard": False, "no_monitor": True}
    with (
        make_folder() as folder,
        _open(address, folder, num_cpus, START_TRIES, _system_config=config, **options) as node,
    ):
        yield node


@contextlib.contextmanager
def open_node(head: str, folder: str, num_cpus: int, tries: int = START_TRIES) -> Iterator[Any]:
    """Opens a node of the cluster at `head`, HOST:PORT, as Ray's ``Node``.

    A start that is too slow for Ray is made up to `tries` times.
    """
    ray = _import_quietly()
    address = find_own_address(head)
    if _needs_token(address) and not _has_token():
        raise PermissionError(
            f"the head at {head} admits only those who have its token; copy {token_path()} from "
            "its machine, or set RAY_AUTH_TOKEN."
        )
    try:
        with isolated(address):
            address = _address_in_cluster(head, address)
        with _open(address, folder, num_cpus, tries, gcs_address=head) as node:
            yield node
    except ray.exceptions.AuthenticationError as error:
        raise PermissionError(
            f"the head at {head} has another token; copy {token_path()} from its machine, or set "
            "RAY_AUTH_TOKEN."
        ) from error


def watch(node: Any) -> NoReturn:
    """Waits for as long as a node works."""
    while True:
        if dead := {kind for kind, _ in node.dead_processes()} & {"gcs_server", "raylet"}:
            raise ConnectionError(
                f"Ray's {min(dead)} has ended, as it does after a minute without its head or when "
                "it is killed; start this command again."
            )
        time.sleep(1.0)


@contextlib.contextmanager
def saving_on_signal() -> Iterator[None]:
    """Gives this node's Ray Train workers notice, and time to save, before a signal ends it."""
    try:
        yield
    except (SystemExit, KeyboardInterrupt):
        psutil = importlib.import_module("psutil")  # Ray brings a copy.
        workers = []
        for child in psutil.Process().children(recursive=True):
            with contextlib.suppress(psutil.Error):
                # A data loader's forked processes have the worker's title, but another parent.
                is_worker = "".join(child.cmdline()).startswith("ray::RayTrainWorker")
                if is_worker and child.parent().name() == "raylet":
                    child.terminate()
                    workers.append(child)
        psutil.wait_procs(workers, timeout=SAVE_SECONDS)
        raise


@contextlib.contextmanager
def drive(node: Any, namespace: str) -> Iterator[None]:
    """Makes this process a driver of Ray on a node that it has opened."""
    ray = import_ray()
    with isolated(node.node_ip_address):
        ray.init(node.address, namespace=namespace, log_to_driver=False, _temp_dir=node.temp_dir)
    try:
        yield
    finally:
        ray.shutdown()


@contextlib.contextmanager
def _open(address: str, folder: str, num_cpus: int, tries: int, **options: Any) -> Iterator[Any]:
    """Opens a head, or with the option ``gcs_address`` another node."""
    if num_cpus < 0:
        raise ValueError(f"`cpus` must be at least 0, got {num_cpus}.")
    options |= {
        "temp_dir": folder,
        "num_cpus": num_cpus,
        "object_store_memory": _OBJECT_STORE_BYTES,
        # It forwards what workers print. Peers' nodes have no CPUs, and do without this process.
        "include_log_monitor": num_cpus > 0 or "gcs_address" not in options,
        "env_vars": {"HOME": str(Path.home())},  # Actors get back the home that `isolated` hides.
    }
    node = _start_patiently(address, tries, options)
    try:
        yield node
    finally:
        node.kill_all_processes(check_alive=False, allow_graceful=True)


def _start_patiently(address: str, tries: int, options: dict[str, Any]) -> Any:
    """Starts a node, and tries again, without Ray's shortest time limit, if it was too slow."""
    agent_ports = {}
    for tries_left in reversed(range(tries)):
        started = time.monotonic()
        try:
            return _start(address, copy.deepcopy(options) | agent_ports)  # Ray adds to them
        except import_ray().exceptions.AuthenticationError:
            raise
        except Exception as error:  # Ray's time-out has no class of its own
            if time.monotonic() - started < SLOW_START_SECONDS:
                raise
            if not tries_left:
                reason = str(error).strip().partition("\n")[0]
                raise ConnectionError(
                    f"Ray's node did not start in time ({reason}); try again when this machine is "
                    "less busy. A head must reach all ports of the machines that join it."
                ) from error
        show("gossamer: Ray's node did not start in time, so it tries again.", file=sys.stderr)
        agent_ports = _choose_agent_ports(address)
    raise ValueError(f"`tries` must be at least 1, got {tries}.")


def _start(address: str, options: dict[str, Any]) -> Any:
    """Starts a node once, with `options` of ``RayParams``; a failure leaves no process behind."""
    parameters = importlib.import_module("ray._private.parameter").RayParams(
        node_ip_address=address, **options
    )
    with isolated(address):
        node_class = importlib.import_module("ray._private.node").Node
        # Made in two steps, since only the node knows its processes, also if its start fails.
        node = node_class.__new__(node_class)
        if port := options.get(_LISTEN_PORT):
            _notify_raylet(node, port)
        try:
            node.__init__(parameters, head="gcs_address" not in options, shutdown_at_exit=False)
        except BaseException:
            if getattr(node, "all_processes", None):
                node.kill_all_processes(check_alive=False, wait=True)  # which frees a head's port
            raise
    return node


def _notify_raylet(node: Any, listen_port: int) -> None:
    """Has a node write its agent's file of `_LISTEN_PORT`, which Ray tells the agent alone."""
    persist_port = importlib.import_module("ray._raylet").persist_port
    start_raylet = node.start_raylet

    def write_and_start(*arguments: Any) -> None:
        persist_port(node.get_session_dir_path(), node.node_id, _LISTEN_PORT, listen_port)
        start_raylet(*arguments)

    node.start_raylet = write_and_start


def _choose_agent_ports(address: str) -> dict[str, int]:
    """Chooses the ports of a node's two agents, as options of ``RayParams``.

    Ray gives an agent 15 seconds to start and tell which ports it took, and has no setting for
    that. It does not wait for an agent whose ports it is told. A first start leaves them to the
    agents all the same, since another program may take a free port before they do.
    """
    names = ["runtime_env_agent_port", "metrics_agent_port", "metrics_export_port", _LISTEN_PORT]
    with contextlib.ExitStack() as stack:  # all are held at once, so that the ports differ
        probes = {name: stack.enter_context(socket.create_server((address, 0))) for name in names}
        ports = {name: probe.getsockname()[1] for name, probe in probes.items()}
    if importlib.import_module("ray._private.utils").get_dashboard_dependency_error():
        # Without the dashboard's packages no agent takes metrics, and the node must not send any.
        ports["metrics_agent_port"] = _NO_PORT
    return ports


def _import_quietly() -> Any:
    """Imports Ray, whose gRPC would otherwise report each connection that a node closes."""
    os.environ.setdefault("GRPC_VERBOSITY", "ERROR")
    return import_ray()


def _address_in_cluster(head: str, address: str) -> str:
    """Finds the address by which others reach this machine; it reaches the head by `address`.

    The two differ on the head's own machine, where its name often stands for a loopback address.
    """
    nodes = importlib.import_module("ray._raylet").GcsClient(head).get_all_node_info().values()
    if not _is_loopback(address):
        return address
    return next(node.node_manager_address for node in nodes if node.is_head_node)


def _check_free(host: str, port: int) -> str:
    """Returns the numeric address of `host`, if this machine can listen there."""
    if not 0 < port < 2**16:
        raise ValueError(f"`port` must be from 1 to 65535, got {port}.")
    try:
        address = socket.gethostbyname(host)
        socket.create_server((address, port)).close()
    except OSError as error:
        reason = (
            error.strerror if isinstance(error, socket.gaierror) else os.strerror(error.errno or 0)
        )
        raise ValueError(
            f"cannot listen at {host}:{port} ({reason}); `host` must be an address of this "
            "machine, and `port` a free one."
        ) from error
    if ipaddress.ip_address(address).is_unspecified:
        raise ValueError(f"`host` must be the address by which others reach this one, got {host}.")
    return LOOPBACK if _is_loopback(address) else address


def _needs_token(address: str) -> bool:
    """Tells whether Ray asks for a token; without one, whoever reaches a node can run code."""
    if os.environ.setdefault("RAY_AUTH_MODE", "token").lower() != "disabled":
        return True
    if not _is_loopback(address):
        raise PermissionError(
            f"without a token, everybody who reaches {address} could run code on this machine; "
            "unset RAY_AUTH_MODE."
        )
    return False


def _has_token() -> bool:
    is_named = os.environ.get("RAY_AUTH_TOKEN") or os.environ.get("RAY_AUTH_TOKEN_PATH")
    return bool(is_named) or token_path().is_file()


def _store_token() -> None:
    """Writes a random token where Ray looks for it, readable by this user alone."""
    path = token_path()
    path.parent.mkdir(mode=0o700, exist_ok=True)
    with tempfile.NamedTemporaryFile("w", dir=path.parent, delete=False) as draft:
        draft.write(secrets.token_hex(32))
    Path(draft.name).replace(path)


def _is_loopback(address: str) -> bool:
    return ipaddress.ip_address(address).is_loopback
