"""Hosts with slow links on one machine: network namespaces on a bridge, behind token buckets."""

import contextlib
import os
import shutil
import signal
import socket
import subprocess
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any

DEVICE = "net"


@contextlib.contextmanager
def open_hosts(number: int) -> Iterator[list[str]]:
    """The names of namespaces that reach each other and nothing else."""
    if os.geteuid() or not (shutil.which("ip") and shutil.which("tc")):
        raise ValueError("hosts need root and the programs `ip` and `tc` (Debian: iproute2).")
    *hosts, switch = (f"slow{os.getpid()}-{i}" for i in range(number + 1))
    with contextlib.ExitStack() as stack:
        for name in (*hosts, switch):
            _run(f"ip netns add {name}")
            stack.callback(_run, f"ip netns del {name}")
        _run(f"ip -n {switch} link add bridge type bridge")
        _run(f"ip -n {switch} link set bridge up")
        for i, name in enumerate(hosts):
            # A process finds itself by the name of its host: each namespace has hosts of its own.
            folder = Path("/etc/netns") / name
            folder.mkdir(parents=True)
            stack.callback(shutil.rmtree, folder)
            lines = f"127.0.0.1 localhost\n{address(i)} {socket.gethostname()}\n"
            lines += "".join(f"::ffff:{address(j)} {other}\n" for j, other in enumerate(hosts))
            (folder / "hosts").write_text(lines)
            _run(f"ip -n {name} link add {DEVICE} type veth peer name port{i} netns {switch}")
            _run(f"ip -n {switch} link set port{i} master bridge up")
            _run(f"ip -n {name} addr add {address(i)}/24 dev {DEVICE}")
            _run(f"ip -n {name} link set {DEVICE} up")
            _run(f"ip -n {name} link set lo up")
        yield hosts


def address(index: int) -> str:
    """Of a host."""
    return f"10.77.0.{index + 1}"


def limit(host: str, megabits: float) -> None:
    """Holds what a host sends to a bandwidth."""
    burst = max(32, int(megabits * 1.25))  # kB of 10 ms
    bucket = f"tbf rate {megabits}mbit burst {burst}kb latency 50ms"
    _run(f"tc -n {host} qdisc replace dev {DEVICE} root {bucket}")


@contextlib.contextmanager
def start(
    hosts: Sequence[str], index: int, command: Sequence[str], **options: Any
) -> Iterator[subprocess.Popen]:
    """A process on a host and on one core; it ends with the context, and so do its children."""
    cores = sorted(os.sched_getaffinity(0))
    enter = ["ip", "netns", "exec", hosts[index], "taskset", "-c", str(cores[index % len(cores)])]
    with subprocess.Popen([*enter, *command], start_new_session=True, **options) as process:
        try:
            yield process
        finally:
            with contextlib.suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)


def _run(command: str) -> None:
    subprocess.run(command.split(), check=True)
