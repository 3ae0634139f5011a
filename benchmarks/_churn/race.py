"""Each method's best way to a target loss, and the time that it takes in a setting.

The learning rate, the period of local steps and the length of a run are chosen on development rows,
from runs that one process simulates. The real run is made longer until it reaches the target too.
"""

import bisect
import functools
import itertools
import time
from collections.abc import Callable
from typing import NamedTuple

import numpy as np

from .._harness.results import Results
from .._links import worker
from .._links.job import Job, Run
from .._links.worker import Link
from . import fleet

NUMBER = 8  # of machines
LINK = Link(megabits=100, round_trip=50)
KILL_SECONDS = 60.0
TITLES = {
    "peers": "gossamer.join",
    "local": "local_steps",
    "sparse": "sparse_adamw",
    "torch_local": "PyTorch local SGD",
    "torchft": "torchft LocalSGD",
}
_PERIODS = 2, 4, 8, 16, 32
_LENGTHS = range(256, 2048, 32)  # steps; every period divides them
_FIRST_RATE = 8e-3  # of the search, which doubles or halves it
_PROBE_PERIOD, _PROBE_STEPS = 2, 64  # of a run that times a barrier


class Setting(NamedTuple):
    """How the machines behave."""

    title: str
    slowdown: float  # of the last machine
    has_kills: bool


SETTINGS = {
    "equal": Setting("all equal", 1, has_kills=False),
    "slow": Setting("one at half speed", 2, has_kills=False),
    "kills": Setting("and one killed each minute", 2, has_kills=True),
}


class Race:
    """The measurements of a task.

    Args:
        results: what is measured already.
        make_job: ``make_job(run)``.
        target: the loss to reach.
        pause: seconds of a gradient on a fast machine.
    """

    def __init__(
        self, results: Results, make_job: Callable[[Run], Job], target: float, pause: float
    ):
        self._results, self._make_job = results, make_job
        self.target, self._pause = target, pause

    def measure(self, method: str, setting: str) -> tuple[Run, dict[str, float]]:
        """The first real run that reaches the target, and its figures; see `_clock`."""
        run = self._plan(method, SETTINGS[setting])
        while (found := self._look_up(run, setting))["dev"] > self.target:
            run = run._replace(steps=run.steps + _LENGTHS.step)
        return run, found

    def _plan(self, method: str, setting: Setting) -> Run:
        """The run that should be fastest."""
        if method == "sparse":  # It has no period, and computes the same in every setting.
            is_first = setting == SETTINGS["equal"]
            return self._shortest(method, 0) if is_first else self.measure(method, "equal")[0]
        if method == "peers":
            # No simulation has their order of events. They mix about as often as this one does.
            return self._shortest("local", period=4)._replace(method=method, period=0)
        probe = Run(method, NUMBER, _PROBE_STEPS, _FIRST_RATE, _PROBE_PERIOD)
        barrier = _PROBE_PERIOD * (self._look_up(probe, "equal")["step"] - self._pause)

        def seconds(run: Run) -> float:
            return run.steps * (setting.slowdown * self._pause + barrier / run.period)

        runs = [self._shortest("local", period) for period in _PERIODS]
        return min(runs, key=seconds)._replace(method=method)

    def _shortest(self, method: str, period: int) -> Run:
        """The shortest simulated run that reaches the target, at its best learning rate."""

        def loss(steps: int, rate: float) -> float:
            run = Run(method, NUMBER, steps, rate, period)
            job = self._make_job(run)._replace(split="dev")
            return self._results.look_up(f"{run}; dev", lambda: worker.score(job)[0]["loss"])

        def length(rate: float) -> int:
            return _LENGTHS[
                bisect.bisect_left(_LENGTHS, True, key=lambda x: loss(x, rate) <= self.target)
            ]

        rate, steps = _FIRST_RATE, length(_FIRST_RATE)
        for factor in (2, 0.5):
            while loss(steps, factor * rate) < loss(steps, rate):
                rate *= factor
        return Run(method, NUMBER, length(rate), rate, period)

    def _look_up(self, run: Run, setting: str) -> dict[str, float]:
        measure = functools.partial(self._clock, run, SETTINGS[setting])
        return self._results.look_up(f"{run}; {setting}, {self._pause:g} s", measure)

    def _clock(self, run: Run, setting: Setting) -> dict[str, float]:
        """A whole run, from the launch of its machines to the first machine's trained weights."""
        pauses = [self._pause] * (NUMBER - 1) + [setting.slowdown * self._pause]
        victims = itertools.cycle(range(1, NUMBER - 1))
        kills = zip(itertools.count(KILL_SECONDS, KILL_SECONDS), victims)
        with fleet.launch(self._make_job(run), pauses, LINK) as machines:
            num_kills = machines.wait(kills if setting.has_kills else iter(()))
            seconds = time.time() - machines.launches[0][0]
            losses = {split: machines.score(split)["loss"] for split in ("dev", "test")}
            return {"seconds": seconds, "kills": num_kills} | losses | _read_diaries(machines)


def _read_diaries(machines: fleet.Fleet) -> dict[str, float]:
    """Seconds of start-up, of a return and of a step, and the shares of pauses and of `mix`.

    Start-up ends with a machine's first update. Shares count from then to its death or its
    last update; the steps are those of the first machine.
    """
    start_ups, returns, computing, mixing, alive = [], [], 0.0, 0.0, 0.0
    for index, launches in enumerate(machines.launches):
        for life, entries in enumerate(machines.read_lives(index)):
            if len(entries) < 2:
                continue
            (returns if life else start_ups).append(entries[1]["time"] - launches[life])
            computing += sum(entry["pause"] for entry in entries[1:-1])
            mixing += sum(entry.get("mixing", 0.0) for entry in entries[2:])
            alive += entries[-1]["time"] - entries[1]["time"]
    times = [entry["time"] for entry in machines.read_lives(0)[0]]
    later = times[len(times) // 2 // _PROBE_PERIOD * _PROBE_PERIOD :][::_PROBE_PERIOD]
    return {
        "start_up": float(np.mean(start_ups)),
        "return": max(returns, default=0.0),
        "step": float(np.mean(np.diff(later))) / _PROBE_PERIOD,
        "share": computing / alive,
        "mixing": mixing / alive,
    }
