"""The processes of a run in their namespaces: their launch, their deaths and their diaries."""

import contextlib
import functools
import importlib
import json
import os
import pickle
import secrets
import subprocess
import tempfile
import time
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any

from ...core.guards.interruption import exit_on_sigterm
from .._links import jax_model, network, task
from .._links.job import Job
from .._links.worker import Link
from . import machine
from .machine import LIBRARIES, Machine

_HEAD_SECONDS = 60.0  # in which a meeting point must listen
_PROBE = f"until (: </dev/tcp/{machine.FIRST}/{machine.HEAD_PORT}) 2>/dev/null; do sleep 0.1; done"


class Fleet:
    """The machines of a job; see `launch`."""

    def __init__(self, job: Job, pauses: Sequence[float], hosts: list[str], folder: Path):
        self.hosts, self._job, self._pauses, self._folder = hosts, job, pauses, folder
        self.launches: list[list[float]] = [[] for _ in hosts]  # the time of each life's launch
        self.processes: dict[int, subprocess.Popen] = {}
        self._lives = [contextlib.ExitStack() for _ in hosts]
        self._meeting_point = contextlib.ExitStack()
        self._is_elastic = LIBRARIES[job.run.method] in ("gossamer", "torchft")
        self._variables = os.environ | {
            "JAX_PLATFORMS": "cpu",
            "HF_HUB_OFFLINE": "1",
            "JAX_COMPILATION_CACHE_DIR": str(folder / "programs"),
            "GLOO_SOCKET_IFNAME": network.DEVICE,
            "RAY_AUTH_TOKEN": secrets.token_hex(32),
            "RAY_TMPDIR": str(folder),
            "TORCHFT_USE_OTEL": "false",
        }

    def start(self) -> None:
        """Starts the meeting point, if the method has one, and then all machines."""
        if self._is_elastic:
            name = f".{LIBRARIES[self._job.run.method]}_peer"
            command = importlib.import_module(name, __package__).MEETING_POINT
            self._meeting_point.enter_context(self._run(0, command, "head"))
            with self._run(0, ["bash", "-c", _PROBE], "head") as probe:
                probe.wait(_HEAD_SECONDS)
        for index in range(len(self.hosts)):
            self._start(index)

    def stop(self) -> None:
        """Kills all processes."""
        for life in (*self._lives, self._meeting_point):
            life.close()

    def kill(self, index: int) -> None:
        """Kills all processes of a machine, and at once starts what the method needs to go on."""
        again = [index] if self._is_elastic else range(len(self.hosts))
        for i in again:
            if i:  # The first machine also has the meeting point.
                network.kill_all(self.hosts[i])
            self._lives[i].close()
        first_step = machine.last_checkpoint(self._folder, len(self.hosts))
        for i in again:
            self._start(i, first_step)

    def find_failed(self) -> list[int]:
        """The machines whose process has ended with an error."""
        return [index for index, process in self.processes.items() if process.poll()]

    def last_words(self, index: int) -> str:
        """The end of what a machine has printed."""
        return (self._folder / f"{index}.output").read_text(errors="replace")[-2000:]

    def score(self, split: str) -> dict[str, float]:
        """The loss and the accuracy of the first machine's result."""
        weights = pickle.loads(machine.weights_path(self._folder, 0).read_bytes())
        logits = functools.partial(jax_model.logits, weights)
        return task.score(self._job.task, logits, task.read(self._job.rows, split))

    def wait(self, kills: Iterator[tuple[float, int]]) -> int:
        """Waits for the first machine's result; returns how many of the `kills` were due by then.

        Each kill is the seconds since the launch, and the index of a machine.
        """
        num_kills, due = 0, next(kills, None)
        while not self.has_result():
            if failed := self.find_failed():
                raise ValueError(f"{self._job.run} failed:\n{self.last_words(failed[0])}")
            if due is not None and time.time() - self.launches[0][0] > due[0]:
                self.kill(due[1])
                num_kills, due = num_kills + 1, next(kills, None)
            time.sleep(0.1)
        return num_kills

    def has_result(self) -> bool:
        """Whether the first machine has written the trained weights."""
        return machine.weights_path(self._folder, 0).exists()

    def read_lives(self, index: int) -> list[list[dict[str, Any]]]:
        """For each life of a machine, the entries of its gradients."""
        lives: list[list[dict[str, Any]]] = [[] for _ in self.launches[index]]
        path = machine.diary_path(self._folder, index)
        for line in path.read_text().splitlines() if path.exists() else ():
            entry = json.loads(line)
            lives[entry["life"]].append(entry)
        return lives

    def _start(self, index: int, first_step: int = 0) -> None:
        life, pause = len(self.launches[index]), self._pauses[index]
        told = Machine(self._job, index, life, pause, str(self._folder), first_step)
        self.launches[index].append(time.time())
        started = self._run(index, machine.command(told), str(index))
        self.processes[index] = self._lives[index].enter_context(started)

    @contextlib.contextmanager
    def _run(self, index: int, command: list[str], name: str) -> Iterator[subprocess.Popen]:
        with (self._folder / f"{name}.output").open("ab") as output:
            options = {"env": self._variables, "stdout": output, "stderr": subprocess.STDOUT}
            with network.start(self.hosts, index, command, **options) as process:
                yield process


@contextlib.contextmanager
def launch(job: Job, pauses: Sequence[float], link: Link, loss: float = 0.0) -> Iterator[Fleet]:
    """A fleet at work, a machine for each pause; `loss` is the share of packets that are lost."""
    with (
        exit_on_sigterm(),  # or the namespaces would stay, with their processes
        tempfile.TemporaryDirectory(dir="/tmp", prefix="") as folder,  # short, for Ray's sockets
        network.open_hosts(len(pauses)) as hosts,
        network.delay(hosts, link.round_trip, loss),
    ):
        for host in hosts:
            network.limit(host, link.megabits)
        fleet = Fleet(job, pauses, hosts, Path(folder))
        try:
            fleet.start()
            yield fleet
        finally:
            fleet.stop()
            for host in hosts:
                network.kill_all(host)
