"""A job of the benchmark, and the processes that do it: one method's accuracies, or its times."""

import contextlib
import functools
import json
import os
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any, NamedTuple

import jax

from ...core import processes
from ...core.asynchrony.ray_runtime import Actors
from ...core.training import host_memory
from . import jax_learner, network, ray_node, task, torch_learner
from .methods import METHODS

FIRST = f"{network.address(0)}:7177"
SEEDS, STOPS = 3, 4  # runs of a method, and evaluations of a run


class Job(NamedTuple):
    """Three trainings or, with `links`, a timing."""

    table: str
    method: str
    number: int  # of learners
    steps: int = task.STEPS
    split: str = "test"
    links: tuple[tuple[float, float], ...] = ()  # Mbit/s; seconds that learner 0 idles in a step


def run(job: Job) -> Any:
    """What `_train` or `_time` find on the first host."""
    engine = METHODS[job.method].engine
    is_spread = engine == "torch" or (engine == "jax" and job.links)
    with contextlib.ExitStack() as stack:
        result = Path(stack.enter_context(tempfile.TemporaryDirectory())) / "result.json"
        hosts = stack.enter_context(network.open_hosts(job.number))
        variables = os.environ | {"HF_HUB_OFFLINE": "1", "GLOO_SOCKET_IFNAME": network.DEVICE}
        variables |= {"JAX_PLATFORMS": "cpu", "RAY_AUTH_MODE": "disabled", "RAY_ADDRESS": FIRST}
        variables["RAY_TMPDIR"] = str(result.parent)  # else later programs find its dead address

        def start(index: int, *command: str, stdout: int = subprocess.DEVNULL) -> subprocess.Popen:
            options = {"env": variables | {"PYTHONUNBUFFERED": "1"}, "stdout": stdout}
            whole = [sys.executable, "-m", *command]
            return stack.enter_context(network.start(hosts, index, whole, **options))

        # One after another: Ray gives a node 30 s, too few for several that share a core.
        for index in range(job.number if engine == "ray" and job.links else 0):
            node = ray_node.__name__, network.address(index), FIRST
            lines = start(index, *node, stdout=subprocess.PIPE).stdout or ()
            if not any(b"Ray runtime started" in line for line in lines):
                raise ValueError("a node of Ray failed, see above.")
        workers = [
            start(index, __name__, json.dumps([job, hosts, index, str(result)]))
            for index in range(job.number if is_spread else 1)
        ]
        while (codes := {worker.poll() for worker in workers}) != {0}:
            if any(codes):
                raise ValueError(f"a process of {job.method} failed, see above.")
            time.sleep(0.2)
        return json.loads(result.read_text(), parse_float=lambda x: round(float(x), 5))


def _learners(job: Job, seed: int) -> jax_learner.Learners | torch_learner.Learners:
    method = METHODS[job.method]
    module = torch_learner if method.engine == "torch" else jax_learner
    return module.Learners(method, job.table, job.number, job.steps, seed)


def _train(job: Job, index: int, seed: int) -> Iterator[float]:
    """Accuracies along a run: at its end on all texts, before on a share, another for each seed."""
    rows = task.read(job.table, job.split)
    share = {name: x[seed::SEEDS] for name, x in rows.items()}
    stops = {job.steps * k // STOPS: share for k in range(1, STOPS)} | {job.steps: rows}
    if (method := METHODS[job.method]).engine == "ray":
        yield from jax_learner.train_asynchronously(method, job.table, job.number, stops, seed)
        return
    learners = _learners(job, seed)
    for step in range(job.steps):
        learners.step(step)
        if step + 1 in stops and index == 0:
            yield learners.accuracy(stops[step + 1])


def _time(job: Job, host: str, index: int) -> Iterator[dict[str, float]]:
    """Seconds of a step on each link, over whole rounds of local steps."""
    method, began = METHODS[job.method], time.perf_counter()
    learners, period = _learners(job, 0), method.learners.local_steps
    learners.step(0)
    start_up, done = time.perf_counter() - began, max(period, 4)
    *_, loss = map(learners.step, range(1, done))
    is_dense = period == 1 and method.compression.scheme == "none" and method.hook != "power_sgd"
    for megabits, delay in job.links:
        network.limit(host, megabits)
        began, count = time.perf_counter(), max(period, 3 if is_dense or delay else 16)
        for step in range(done, done := done + count):
            time.sleep(0 if index else delay)
            learners.step(step)
        yield {"step": (time.perf_counter() - began) / count, "start_up": start_up, "loss": loss}


def _time_actors(job: Job, hosts: list[str], note: Path) -> Iterator[dict[str, float]]:
    """Seconds for as many updates as there are learners, each with its exchange."""
    note.write_text("0")
    kind = functools.partial(
        Actors,
        before_gradient=lambda index, _: time.sleep(0 if index else float(note.read_text() or 0)),
        deadline_floor=600.0,  # By default it takes some exchanges to adapt to another link.
        patience=600.0,
        environment={"HOME": str(Path.home())},  # which the nodes do not have
    )
    actors, state = jax_learner.open_runtime(
        kind, METHODS[job.method], job.table, job.number, 10 * job.steps, 0
    )
    with actors:
        actors.start(state)
        updates = actors.advance(job.number)
        for megabits, delay in job.links:
            note.write_text(str(delay))
            for host in hosts:
                network.limit(host, megabits)
            first, count = len(updates) + job.number, 2 if megabits < 1000 else 5
            updates += actors.advance(last := first + count * job.number)
            yield {"step": (updates[last - 1].time - updates[first - 1].time) / count}


def _work(fields: list[Any], hosts: list[str], index: int, result: str) -> None:
    host_memory.keep_freed_memory(1 / 8)
    job = Job(*fields)
    engine = METHODS[job.method].engine
    if engine == "torch":
        torch_learner.join(FIRST, job.number, index)
    elif engine == "jax" and job.links:
        processes.join(f"{FIRST},{job.number},{index}")
    else:
        jax.config.update("jax_num_cpu_devices", job.number)
    if not job.links:
        measurements = [list(_train(job, index, seed)) for seed in range(SEEDS)]
    elif engine == "ray":
        measurements = list(_time_actors(job, hosts, Path(result).with_name("delay")))
    else:
        measurements = list(_time(job, hosts[index], index))
    if index == 0:
        Path(result).write_text(json.dumps(measurements))


if __name__ == "__main__":
    _work(*json.loads(sys.argv[1]))
