"""Starts Ray so that it contacts no machine outside its own cluster.

Whatever starts a node does so inside `isolated`, which sets the switches of `guards.outside`, and
refuses where they would not hold.
"""

import contextlib
import functools
import importlib
import importlib.metadata
import importlib.util
import os
import secrets
import signal
import site
import socket
import sys
import warnings
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any

from ..guards import extras, interruption, outside

LOOPBACK = "127.0.0.1"
SAVE_SECONDS = 120.0  # for workers to save after SIGTERM; the notice that AWS gives a spot machine
_CONNECT_SECONDS = 15.0  # in which TCP tries five times


def require_ray() -> None:
    """Raises an error that names the extra, if Ray is not installed."""
    extras.require("ray", "ray")


def import_ray() -> Any:
    """Imports Ray, see `require_ray`."""
    require_ray()
    return importlib.import_module("ray")


def find_own_address(head: str) -> str:
    """Returns the address from which this machine reaches the head of a cluster, HOST:PORT."""
    host, _, port = head.rpartition(":")
    if not (host and "/" not in host and port.isdecimal() and int(port) < 2**16):
        raise ValueError(
            f"the head's address must be HOST:PORT, as `gossamer head` prints it, got {head!r}."
        )
    try:
        with socket.socket() as connection:
            connection.settimeout(_CONNECT_SECONDS)
            connection.connect((host, int(port)))
            return connection.getsockname()[0]
    except OSError as error:
        raise ConnectionError(
            f"no head answers at {head} ({error.strerror or error}); start `gossamer head` there, "
            "with `--host` if it is another machine."
        ) from error


def token_path() -> Path:
    """Returns where Ray looks for the token of a cluster, if no variable names it."""
    return Path.home() / ".ray" / "auth_token"


@contextlib.contextmanager
def cluster(num_cpus: int, *, show_output: bool = False) -> Iterator[None]:
    """Uses the cluster that the program has joined, else `RAY_ADDRESS`, else a temporary one.

    With `show_output`, a temporary cluster forwards what its actors print, as the others do.
    """
    ray = import_ray()
    if ray.is_initialized():
        yield
        return
    with warnings.catch_warnings():
        # JAX warns of forks; Ray's are followed by an exec at once.
        warnings.filterwarnings("ignore", message=r"os\.fork")
        head = os.environ.get("RAY_ADDRESS")
        if not head or head == "local":  # Ray's word for a new cluster
            _start_temporary(ray, num_cpus, show_output)
        elif "://" in head:  # Ray's client, which starts no process and needs no address of its own
            ray.init(head)
        else:
            head = _find_running_head() if head == "auto" else head
            with _own_address(find_own_address(head)):
                ray.init(head)
    try:
        yield
    finally:
        ray.shutdown()


def _find_running_head() -> str:
    """Finds HOST:PORT of the cluster on this machine; ConnectionError if there is none."""
    services = importlib.import_module("ray._private.services")
    return services.get_ray_address_from_environment("auto", None)


def _start_temporary(ray: Any, num_cpus: int, show_output: bool) -> None:
    # Actors run the user's code, so they get back the home that `isolated` hides.
    actors = {"env_vars": {"HOME": str(Path.home())}}
    # The processes of the node would take an inherited "local" as an order to start another one.
    with isolated(LOOPBACK), environment({"RAY_ADDRESS": ""}), _shielded_processes():
        ray.init(
            "local",  # Without it Ray takes the address that any `ray start` left, living or not.
            num_cpus=num_cpus,
            include_dashboard=False,
            log_to_driver=show_output,
            runtime_env=actors,
        )


@contextlib.contextmanager
def _shielded_processes() -> Iterator[None]:
    """Starts Ray's processes deaf to the job's signals, so that a signaled run can save.

    A terminal signals the process group; Slurm and systemd signal each process.
    """
    services = vars(importlib.import_module("ray._private.services"))
    popen = services.get("ConsolePopen")
    # On Linux the kernel ends them with their parent. Elsewhere Ray needs the shared group for it.
    if popen is None or sys.platform != "linux":
        yield
        return

    def start_shielded(*arguments: Any, **options: Any) -> Any:
        with interruption.shield_children():
            process = popen(*arguments, start_new_session=True, **options)
        # Ray's shutdown would wait a second for each, and kill it. Its group goes too: an agent
        # that outlives its raylet spends a minute on reporting that to the dead cluster.
        process.terminate = functools.partial(os.killpg, process.pid, signal.SIGKILL)
        return process

    services["ConsolePopen"] = start_shielded
    try:
        yield
    finally:
        services["ConsolePopen"] = popen


@contextlib.contextmanager
def isolated(address: str) -> Iterator[None]:
    """Makes a node of Ray that starts here have `address`, and contact its own cluster only.

    Its processes have no home folder, and it offers no TPUs unless `RAY_OVERRIDE_RESOURCES` does.

    Raises:
        ValueError: if that cannot be assured, with this version of Ray or on this system.
    """
    _check_version()
    variables = {
        **outside.ray_switches(),
        "PYTHONUSERBASE": site.getuserbase(),  # where `pip install --user` has put Ray
        **_token_variables(),
    }
    # This process has read the switch for its own address already, when it imported Ray.
    with _own_address(address), environment(variables):
        _check_home_is_hidden()
        yield


def _check_version() -> None:
    installed = importlib.metadata.version("ray")
    if installed not in outside.RAY_VERSIONS:
        raise ValueError(
            f"gossamer does not know how to keep Ray {installed} from contacting outside machines, "
            f"so it starts no node: pip install ray=={outside.RAY_VERSIONS[-1]}"
        )


def _check_home_is_hidden() -> None:
    """Makes the test by which a head decides whether to ask the clouds, as Ray makes it."""
    try:
        os.stat(os.path.expanduser("~/ray_bootstrap_config.yaml"))
    except NotADirectoryError:
        return
    except OSError:  # as on Windows, which takes the home folder from another variable
        pass
    raise ValueError(
        "on this system gossamer cannot keep Ray from contacting outside machines, so it starts no "
        "node; use Linux or macOS."
    )


@contextlib.contextmanager
def _own_address(address: str) -> Iterator[None]:
    """Tells Ray in this process the address that it would look for."""
    services = importlib.import_module("ray._private.services")
    detect_address = services.node_ip_address_from_perspective
    vars(services)["node_ip_address_from_perspective"] = lambda *_: address
    try:
        yield
    finally:
        vars(services)["node_ip_address_from_perspective"] = detect_address


def _token_variables() -> dict[str, str]:
    """Names the token of the cluster, which Ray would otherwise create in ``~/.ray``."""
    if os.environ.get("RAY_AUTH_TOKEN") or os.environ.get("RAY_AUTH_TOKEN_PATH"):
        return {}
    if token_path().is_file():
        return {"RAY_AUTH_TOKEN_PATH": str(token_path())}
    return {"RAY_AUTH_TOKEN": _random_token()}


@functools.cache
def _random_token() -> str:
    """Draws one token for all clusters of this process, since Ray keeps the first that it reads."""
    return secrets.token_hex(32)


@contextlib.contextmanager
def environment(variables: Mapping[str, str]) -> Iterator[None]:
    """Sets variables for the processes that start in this context."""
    former = {name: os.environ.get(name) for name in variables}
    os.environ.update(variables)
    try:
        yield
    finally:
        for name, value in former.items():
            if value is None:
                del os.environ[name]
            else:
                os.environ[name] = value
