"""Makes CPU collectives listen at an address that the other hosts can reach.

JAX lets gloo listen at whatever the host's name resolves to, and has no option to change that.
Debian and Ubuntu resolve it to 127.0.1.1. The interface that reaches the coordinator is known to
work, so the CPU backend is created with that address instead. If all processes share one host, they
listen on loopback, where no other machine can reach them.
"""

import contextlib
import ipaddress
import socket
from typing import Any

import jax
import jax.extend.backend

_KEY = "gossamer/address/{}"  # in the coordinator's key-value store, by process index
_WAIT_MILLISECONDS = 300_000  # as long as JAX waits for the other processes' CPU devices
_ANY_PORT = 9  # a route does not depend on the port
_LOOPBACK = "127.0.0.1"


def use_coordinator_route() -> None:
    """Registers the CPU backend. JAX creates it at first use, so its options can still be set."""
    with contextlib.suppress(RuntimeError):  # The backend exists already, and keeps its address.
        jax.extend.backend.register_backend_factory("cpu", _make_backend, fail_quietly=False)


def _make_backend() -> Any:
    from jax._src import distributed, xla_bridge
    from jax._src.lib import _jax  # pyright: ignore[reportPrivateImportUsage]

    state = distributed.global_state
    if state.client is None or jax.config.values["jax_cpu_collectives_implementation"] != "gloo":
        return xla_bridge.make_cpu_client()
    collectives = _jax.make_gloo_tcp_collectives(state.client, hostname=_choose_address(state))
    return xla_bridge.make_cpu_client(collectives)


def _choose_address(state: Any) -> str | None:
    """Returns this host's address; None, for JAX's default, if it has no route to the others."""
    coordinator = state.coordinator_address.rpartition(":")[0].strip("[]")
    address = _find_source_address(coordinator)
    state.client.key_value_set(_KEY.format(state.process_id), address or "", allow_overwrite=True)
    if address:
        return address
    # The coordinator's host reaches itself by loopback, so it uses its route to another host.
    for index in range(state.num_processes):
        if remote := state.client.blocking_key_value_get(_KEY.format(index), _WAIT_MILLISECONDS):
            return _find_source_address(remote)
    return _LOOPBACK


def _find_source_address(host: str) -> str | None:
    """Returns the local address of the route to a host; None for loopback, or without a route."""
    # All of gloo's processes must use one address family, so each tries them in the same order.
    for family in socket.AF_INET, socket.AF_INET6:
        with contextlib.suppress(OSError), socket.socket(family, socket.SOCK_DGRAM) as probe:
            probe.connect((host, _ANY_PORT))  # For UDP this selects a route, and sends nothing.
            address = probe.getsockname()[0]
            return None if ipaddress.ip_address(address).is_loopback else address
    return None
