"""Runs a check on the CPU and on a device, compares the results, and times the device."""

import contextlib
import dataclasses
import functools
import time
from collections.abc import Mapping
from typing import Any

import jax
import numpy as np

from ...testing.simulation import simulate_devices
from .check import Check, Devices, Timed, Trial

_MAX_DEVICES = 4  # two nodes of two have every kind of message
_CALLS_IN_A_TURN = 14  # so that a turn has one exchange of `diloco`
_TIMING_SECONDS = 0.5  # after which no further turn begins


@dataclasses.dataclass(frozen=True)
class Comparison:
    """What a check has measured."""

    distances: Mapping[str, float]  # of each result from the CPU's, relative to the CPU's norm
    seconds: float  # of a step on the device
    plain_seconds: float  # of its counterpart

    @property
    def distance(self) -> float:
        """The largest distance; NaN if any is."""
        return float(np.max([*self.distances.values()]))


def find_devices() -> tuple[Devices, Devices]:
    """Returns one, two or four devices of the default back end, and as many of the CPU."""
    try:
        with contextlib.suppress(ValueError):  # JAX has started, as in a notebook: fewer will do
            simulate_devices(_MAX_DEVICES)
        devices, of_cpu = jax.local_devices(), jax.local_devices(backend="cpu")
    except RuntimeError as error:
        raise ValueError(
            f"the check needs the CPU beside your device, but JAX says: {error} If JAX_PLATFORMS "
            "is set, let it name both, as in cuda,cpu."
        ) from error
    number = max(n for n in (1, 2, _MAX_DEVICES) if n <= min(len(devices), len(of_cpu)))
    return devices[:number], of_cpu[:number]


def compare(check: Check, devices: Devices, of_cpu: Devices) -> Comparison:
    """Runs a check on both, each at its default precision."""
    reference, trial = run_on(of_cpu, check), run_on(devices, check)
    seconds, plain_seconds = time_in_turns(trial.step, trial.plain_step or reference.step)
    return Comparison(measure_distances(trial, reference), seconds, plain_seconds)


def run_on(devices: Devices, check: Check) -> Trial:
    """Runs a check's program, and makes sure that it has not fallen back to other devices."""
    with jax.default_device(devices[0]):
        trial = check.run(devices)
    for name, result in trial.results.items():
        if not result.block_until_ready().devices() <= {*devices}:
            raise RuntimeError(f"{name} was computed on {result.devices()}, not on {devices}.")

    def on_device(step: Timed) -> Any:
        with jax.default_device(devices[0]):  # with another default, JAX would compile anew
            return step()

    plain_step = trial.plain_step and functools.partial(on_device, trial.plain_step)
    return Trial(trial.results, functools.partial(on_device, trial.step), plain_step)


def measure_distances(trial: Trial, reference: Trial) -> dict[str, float]:
    """Returns |result - reference| / |reference| for each result; not finite if either is not."""

    def distance(actual: Any, expected: Any) -> float:
        actual, expected = np.asarray(actual, np.float64), np.asarray(expected, np.float64)
        with np.errstate(all="ignore"):
            return float(np.linalg.norm(actual - expected) / np.linalg.norm(expected))

    return {name: distance(trial.results[name], x) for name, x in reference.results.items()}


def time_in_turns(*steps: Timed) -> list[float]:
    """Returns the seconds of a call of each step, in the median of their alternating turns."""

    def time_calls(step: Timed, number: int) -> float:
        start = time.perf_counter()
        for _ in range(number):
            jax.block_until_ready(step())
        return (time.perf_counter() - start) / number

    for step in steps:
        time_calls(step, 1)  # compiles it
    turns, end = [], time.perf_counter() + _TIMING_SECONDS
    while not turns or time.perf_counter() < end:
        turns.append([time_calls(step, _CALLS_IN_A_TURN) for step in steps])
    return [float(np.median(times)) for times in zip(*turns, strict=True)]
