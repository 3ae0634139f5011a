"""Injects faults into a run on three hosts, and reads each recovery from the log of its steps."""

import contextlib
import itertools
import json
import os
import secrets
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import Any, NamedTuple

from ...core.guards.interruption import exit_on_sigterm
from .._links import network
from .._links.job import Job, Run
from . import elastic_training, fleet, machine
from .elastic_training import NUM_HOSTS, SYNC_EVERY, TASK, Settings

MEGABITS = 100
_DEADLINE_SECONDS = 900.0  # of any wait, long enough for a busy machine
_GOSSAMER = sys.executable, "-c", "from gossamer.cli.main import main; raise SystemExit(main())"
_HEAD = f"{machine.FIRST}:{machine.HEAD_PORT}"


class Fault(NamedTuple):
    """Something that happens to a host."""

    title: str
    host: int
    workers_after: int
    steps_before: int  # since the last recovery; they vary, to hit all parts of an interval


FAULTS = {
    "kill": Fault("A host is killed", 2, 2, 130),
    "return": Fault("It returns", 2, 3, 20),
    "freeze": Fault("A host freezes", 1, 2, 100),
    "thaw": Fault("It thaws", 1, 3, 40),
    "loader": Fault("A data loader hangs", 2, 3, 115),
    "sigterm": Fault("A host gets SIGTERM", 2, 2, 50),
}
TORCHFT_FAULTS = "kill", "return", "freeze"  # The others depend on the launcher that one gives it.


class Recovery(NamedTuple):
    """What a fault cost."""

    seconds: float  # from the fault to the first step of the new set of workers
    idle_seconds: float  # the longest time without a step
    repeated_steps: int
    repeated_seconds: float  # that those steps took the first time


class _RayTrain:
    """The commands of docs/two_machines.md, each on its host."""

    restarts_all = True

    def __init__(self, settings: Settings, hosts: list[str], folder: Path):
        self.hosts, self.folder, self.log = hosts, folder, folder / elastic_training.LOG
        self._settings, self._processes = settings, contextlib.ExitStack()
        self.nodes: dict[int, subprocess.Popen] = {}
        self._variables = os.environ | {
            "JAX_PLATFORMS": "cpu",
            "JAX_NUM_CPU_DEVICES": "1",
            "RAY_ADDRESS": _HEAD,
            "RAY_AUTH_TOKEN": secrets.token_hex(32),
            "RAY_TMPDIR": str(folder),
        }

    def start(self) -> None:
        options = f"--host {machine.FIRST} --cpus 1 --node-timeout {self._settings.node_timeout}"
        self._run(0, [*_GOSSAMER, "head", *options.split()], "head")
        _wait_until(lambda: "Ctrl-C" in self._read_output("head"), "the head")
        for index in range(1, NUM_HOSTS):
            self.boot(index)
        names = [f"node{index}" for index in self.nodes]
        _wait_until(lambda: all("Ctrl-C" in self._read_output(x) for x in names), "the nodes")
        script = [sys.executable, "-m", elastic_training.__name__]
        self._driver = self._run(0, [*script, json.dumps(self._settings), str(self.folder)], "run")

    def boot(self, index: int) -> None:
        command = [*_GOSSAMER, "node", _HEAD, "--cpus", "1"]
        self.nodes[index] = self._run(index, command, f"node{index}")

    def is_running(self) -> bool:
        """Also stands in for systemd, which restarts a node that has exited with an error."""
        for index, node in self.nodes.items():
            if node.poll() not in (None, -signal.SIGKILL, 128 + signal.SIGTERM):
                self.boot(index)
        if self._driver.poll():
            raise ValueError(f"the run failed:\n{self._read_output('run')[-4000:]}")
        return self._driver.poll() is None

    def stop(self) -> None:
        self._processes.close()

    def _read_output(self, name: str) -> str:
        return (self.folder / f"{name}.output").read_text(errors="replace")

    def _run(self, index: int, command: list[str], name: str) -> subprocess.Popen:
        with (self.folder / f"{name}.output").open("ab") as output:
            options = {"env": self._variables, "stdout": output, "stderr": subprocess.STDOUT}
            started = network.start_unpinned(self.hosts[index], command, cwd=self.folder, **options)
            return self._processes.enter_context(started)


class _Torchft(fleet.Fleet):
    """torchft's local SGD, with the same model, batch, pause and length of a round."""

    restarts_all = False

    def __init__(self, settings: Settings, hosts: list[str], folder: Path):
        run = Run("torchft", NUM_HOSTS, 10 * settings.steps, TASK.learning_rate, SYNC_EVERY)
        job = Job(TASK, run, settings.data, "", (0,), "")
        super().__init__(job, [settings.pause] * NUM_HOSTS, hosts, folder)
        self.log = machine.diary_path(folder, 0)

    def boot(self, index: int) -> None:
        self._start(index)

    def is_running(self) -> bool:
        if 0 in self.find_failed():
            raise ValueError(f"torchft failed:\n{self.last_words(0)}")
        return not self.has_result()


def run_gossamer(settings: Settings, faults: Sequence[str]) -> tuple[dict[str, Recovery], float]:
    """Returns the recovery from each of `FAULTS` that is named, and the final validation loss."""
    with _launch(_RayTrain, settings) as run:
        recoveries = {name: _disturb(run, name) for name in faults}
        _wait_until(lambda: not run.is_running(), "the end of training")
        return recoveries, json.loads((run.folder / elastic_training.RESULT).read_text())


def run_torchft(settings: Settings) -> dict[str, Recovery]:
    """Returns the recovery from each of `TORCHFT_FAULTS`."""
    with _launch(_Torchft, settings) as run:
        return {name: _disturb(run, name) for name in TORCHFT_FAULTS}


@contextlib.contextmanager
def _launch(engine: type[_RayTrain | _Torchft], settings: Settings) -> Iterator[Any]:
    with (
        exit_on_sigterm(),  # or the namespaces would stay, with their processes
        tempfile.TemporaryDirectory(dir="/tmp", prefix="") as folder,  # short, for Ray's sockets
        network.open_hosts(NUM_HOSTS, like_debian=True) as hosts,
    ):
        for host in hosts:
            network.limit(host, MEGABITS)
        run = engine(settings, hosts, Path(folder))
        try:
            run.start()
            _wait_for_step(run, 0, lambda step: step["workers"] == NUM_HOSTS)
            yield run
        finally:
            run.stop()
            for host in hosts:
                network.kill_all(host)


def _disturb(run: Any, name: str) -> Recovery:
    """Lets training run for a while, injects a fault, and waits until training has recovered."""
    fault = FAULTS[name]
    before = _wait_for_step(run, len(_read_log(run.log)) + fault.steps_before, lambda _: True)
    injected = time.time()
    _inject(run, name, fault.host)

    def has_recovered(step: dict[str, Any]) -> bool:
        is_restarted = step["life"] != before[-1]["life"]
        return step["workers"] == fault.workers_after and is_restarted == run.restarts_all

    steps = _wait_for_step(run, len(before), has_recovered)
    times = [step["time"] for step in steps[len(before) - 1 :]]
    idle_seconds = max(later - earlier for earlier, later in itertools.pairwise(times))
    repeated = _count_repeated(steps) if run.restarts_all else (0, 0.0)
    recovery = Recovery(times[-1] - injected, idle_seconds, *repeated)
    print(f"{fault.title}: recovered after {recovery.seconds:.0f} s", file=sys.stderr)
    return recovery


def _inject(run: Any, name: str, index: int) -> None:
    match name:
        case "kill":
            # As in a power failure, the host does not get to close its connections.
            network.plug(run.hosts, index, is_connected=False)
            network.kill_all(run.hosts[index])
        case "return":
            network.plug(run.hosts, index, is_connected=True)
            run.boot(index)
        case "freeze":
            network.signal_all(run.hosts[index], signal.SIGSTOP)
        case "thaw":
            network.signal_all(run.hosts[index], signal.SIGCONT)
        case "loader":
            (run.folder / elastic_training.HANG).touch()
        case "sigterm":
            run.nodes[index].terminate()


def _count_repeated(steps: list[dict[str, Any]]) -> tuple[int, float]:
    """Counts the steps and seconds that were lost, in a log that ends just after a restart."""
    *earlier, resumed = steps
    last = earlier[-1]
    saved_step = resumed["step"] - 1
    since_saving = [x for x in earlier if x["life"] == last["life"] and x["step"] >= saved_step]
    return last["step"] - saved_step, last["time"] - since_saving[0]["time"]


def _wait_for_step(run: Any, start: int, matches: Callable[[Any], bool]) -> list[dict[str, Any]]:
    """Returns the log up to its first entry that matches, from the index `start` on."""

    def find() -> list[dict[str, Any]] | None:
        is_running, steps = run.is_running(), _read_log(run.log)
        for index in range(start, len(steps)):
            if matches(steps[index]):
                return steps[: index + 1]
        if not is_running:
            raise ValueError("training ended before the last recovery; pass more `--steps`.")
        return None

    return _wait_until(find, "a step")


def _read_log(path: Path) -> list[dict[str, Any]]:
    lines = path.read_text().split("\n")[:-1] if path.exists() else []  # only complete lines
    return [json.loads(line) for line in lines]


def _wait_until(find: Callable[[], Any], awaited: str) -> Any:
    deadline = time.monotonic() + _DEADLINE_SECONDS
    while not (found := find()):
        if time.monotonic() > deadline:
            raise TimeoutError(f"waited {_DEADLINE_SECONDS:g} s for {awaited}.")
        time.sleep(0.25)
    return found
