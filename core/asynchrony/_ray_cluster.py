"""Starts Ray so that it contacts no machine outside its own cluster.

Left alone, Ray 2.61 reaches out in four ways, whether or not its dashboard is on:

1. Every head asks the metadata addresses of Azure, Google and AWS which cloud it runs in, even with
   usage statistics off (``UsageStatsHead.run``, ``usage_lib.get_cluster_config_to_report``).
2. A head of ``ray start`` reports to Ray's makers that its statistics are off
   (``UsageStatsHead._report_disabled_usage_sync``).
3. A node with TPUs asks Google's metadata address for their type (``tpu._get_tpu_metadata``).
4. A process finds its own address by connecting a socket to a public name server
   (``services.get_node_ip_address``), also if it was given 127.0.0.1.

`isolated` turns off all four. Whatever starts a node does so inside it.
"""

import contextlib
import functools
import importlib
import importlib.util
import json
import os
import secrets
import site
import socket
import warnings
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any

LOOPBACK = "127.0.0.1"
_CONNECT_SECONDS = 15.0  # in which TCP tries five times


def require_ray() -> None:
    """Raises a ValueError if Ray, an optional dependency, is not installed."""
    if importlib.util.find_spec("ray") is None:
        raise ValueError(
            "peers and learners in Ray actors need Ray: pip install '.[ray]' in a checkout of "
            "gossamer."
        )


def import_ray() -> Any:
    """Imports Ray, see `require_ray`."""
    require_ray()
    return importlib.import_module("ray")


def find_own_address(head: str) -> str:
    """The address from which this machine reaches the head of a cluster, HOST:PORT."""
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
    """Where Ray looks for the token of a cluster, if no variable names it."""
    return Path.home() / ".ray" / "auth_token"


@contextlib.contextmanager
def cluster(num_cpus: int) -> Iterator[None]:
    """The cluster that the program has joined, else that of `RAY_ADDRESS`, else a temporary one."""
    ray = import_ray()
    if ray.is_initialized():
        yield
        return
    with warnings.catch_warnings():
        # JAX warns of forks; Ray's are followed by an exec at once.
        warnings.filterwarnings("ignore", message=r"os\.fork")
        head = os.environ.get("RAY_ADDRESS")
        if not head:
            _start_temporary(ray, num_cpus)
        elif ":" in head and "://" not in head:
            with _own_address(find_own_address(head)):
                ray.init(head)
        else:
            ray.init("auto")
    try:
        yield
    finally:
        ray.shutdown()


def _start_temporary(ray: Any, num_cpus: int) -> None:
    # Actors run the user's code, so they get back the home that `isolated` hides.
    actors = {"env_vars": {"HOME": str(Path.home())}}
    with isolated(LOOPBACK):
        ray.init(
            "local",  # Without it Ray takes the address that any `ray start` left, living or not.
            num_cpus=num_cpus,
            include_dashboard=False,
            log_to_driver=False,
            runtime_env=actors,
        )


@contextlib.contextmanager
def isolated(address: str) -> Iterator[None]:
    """A node of Ray that starts in this context has `address`, and contacts its own cluster only.

    Its processes have no home folder, and it offers no TPUs unless `RAY_OVERRIDE_RESOURCES` does.
    """
    resources = json.loads(os.environ.get("RAY_OVERRIDE_RESOURCES") or "{}")
    variables = {
        # 1. A head asks the clouds only if opening ~/ray_bootstrap_config.yaml raises
        # FileNotFoundError. Below a device the error is another, and nothing can be written.
        "HOME": os.devnull,
        "PYTHONUSERBASE": site.getuserbase(),  # where `pip install --user` has put Ray
        **_token_variables(),
        # 2. An empty address is refused before any connection is made.
        "RAY_USAGE_STATS_ENABLED": "0",
        "RAY_USAGE_STATS_REPORT_URL": "",
        # 3. Ray looks only for those accelerators whose number it is not told.
        "RAY_OVERRIDE_RESOURCES": json.dumps({"TPU": 0} | resources),
        # 4. The processes that the node starts are told its address. Where one asks all the same,
        # this switch answers with the loopback address.
        "RAY_ENABLE_WINDOWS_OR_OSX_CLUSTER": "0",
    }
    # 4. This process has read that switch already, when it imported Ray.
    with _own_address(address), _environment(variables):
        yield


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
    """One token for all clusters of this process, since Ray keeps the first that it reads."""
    return secrets.token_hex(32)


@contextlib.contextmanager
def _environment(variables: Mapping[str, str]) -> Iterator[None]:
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
