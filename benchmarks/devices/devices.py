"""Compares each gossamer workload's results on your GPU or TPU with the CPU's, and times it.

    gossamer bench devices
    gossamer bench devices ring scalecom resnet18

The same arguments go to both.  With several accelerators each is a learner, else four are
simulated.  The difference is the largest relative one of any result, with products in full
precision.  The exit status is 1 if it exceeds a program's tolerance, or is NaN.  The rows
`readme_...` are checks of `gossamer check`, on one device and at its default precision.
Times are medians at the default precision.  The programs are small, so they show latency more than
throughput; `gossamer bench gpu` times large ones.
"""

import argparse
import re
import statistics
from collections.abc import Callable
from typing import Any

import jax
import numpy as np

from gossamer.benchmarks import _programs
from gossamer.benchmarks._harness import plain_errors, turns
from gossamer.benchmarks._programs.program import Program
from gossamer.cli._devices import catalog, comparison
from gossamer.cli._devices.check import Check
from gossamer.core import learners

CHECKS = {f"readme_{name}": check for name, check in catalog.OF_THE_README.items()}
# Both are estimates, which no accelerator has confirmed. Unrelated results differ by 1 or more.
TOLERANCE = 0.02
TOLERANCE_OF_CHOICES = 0.3
# Programs in which a last bit can decide a code, an entry to send, a hypothesis or a spin's flip.
MAKES_CHOICES = re.compile(
    "choco|scalecom|sparse_adamw|top_k|signs|codes_of|gptq|distill|int4|search|4_bits|adapters"
    "|metropolis|wolff|swendsen_wang|multispin|tempering|crystal"
)


def main() -> None:
    parser = argparse.ArgumentParser(description="An accelerator beside the CPU.")
    parser.add_argument("programs", nargs="*", help="all by default")
    parser.add_argument("--turns", type=int, default=5)
    options = parser.parse_args()
    names = options.programs or [*CHECKS, *_programs.choose([])]
    builders = _programs.choose([name for name in names if name not in CHECKS])
    cpu = jax.devices("cpu")[0]
    local_devices = jax.local_devices()[: 2 ** int(np.log2(jax.local_device_count()))]
    n = len(local_devices) if len(local_devices) > 1 else 4
    print(f"{len(local_devices)} x {local_devices[0].device_kind}, {n} learners")
    if local_devices[0].platform == "cpu":
        print("JAX finds no accelerator (see docs/devices.md), so the CPU is compared with itself.")
    print(f"{'':24}{'difference':>11}{'CPU, ms':>10}{'device, ms':>12}")
    failed = []
    for name in names:
        print(f"{name:24}", end="", flush=True)
        try:
            if name in CHECKS:
                tolerance = CHECKS[name].tolerance
                measured = compare_check(CHECKS[name], cpu, local_devices[0], options.turns)
            else:
                tolerance = TOLERANCE_OF_CHOICES if MAKES_CHOICES.search(name) else TOLERANCE
                measured = compare(builders[name](n), n, cpu, local_devices, options.turns)
            difference, *seconds = measured
            if not difference <= tolerance:
                failed.append(name)
            print(f"{difference:11.0e}{1e3 * seconds[0]:10.2f}{1e3 * seconds[1]:12.2f}")
        except (NotImplementedError, jax.errors.JaxRuntimeError) as error:
            failed.append(name)
            print(f"  {str(error)[:500]}")
    if failed:
        raise SystemExit(f"failed: {' '.join(failed)}")


def compare(program: Program, n: int, cpu: Any, own: list[Any], number: int) -> list[float]:
    """The difference, and the seconds on the CPU and on the other devices."""
    with jax.enable_x64(program.needs_float64):
        with jax.default_device(cpu):
            key = jax.random.key(0)
            if program.of_learner:
                arguments = jax.jit(jax.vmap(program.arguments))(jax.random.split(key, n))
            else:
                arguments = jax.jit(program.arguments)(key)
        runs = {"cpu": bind(program, arguments, n, [cpu]), "own": bind(program, arguments, n, own)}
        with jax.default_matmul_precision("highest"):
            difference = measure_difference(*(run() for run in runs.values()))
        return [difference, *map(statistics.median, turns.alternate(runs, number).values())]


def compare_check(check: Check, cpu: Any, device: Any, number: int) -> list[float]:
    """The difference of a check's results, and the seconds on the CPU and on the device."""
    reference, trial = comparison.run_on([cpu], check), comparison.run_on([device], check)
    difference = float(np.max([*comparison.measure_distances(trial, reference).values()]))
    seconds = turns.alternate({"cpu": reference.step, "own": trial.step}, number)
    return [difference, *map(statistics.median, seconds.values())]


def bind(program: Program, arguments: Any, n: int, devices: list[Any]) -> Callable[[], Any]:
    """The program with its arguments on these devices."""
    if not program.of_learner:
        function, place = jax.jit(program.function), devices[0]
    elif len(devices) == 1:
        function, place = learners.parallelize(program.function, n), devices[0]
    else:
        function = learners.parallelize(program.function, n, engine="shard_map", devices=devices)
        place = learners.learner_sharding(n, devices=devices)
    placed = jax.device_put(arguments, place)
    return lambda: function(*placed)


def measure_difference(right: Any, actual: Any) -> float:
    """The largest relative distance of two arrays; tiny ones are measured by the larger ones."""
    pairs = [
        [np.asarray(x).astype(complex) for x in pair]
        for pair in zip(jax.tree.leaves(right), jax.tree.leaves(actual), strict=True)
    ]
    sizes = np.array([np.linalg.norm(x[np.isfinite(x)]) for x, _ in pairs])
    distances = [np.linalg.norm(x[x != y] - y[x != y]) for x, y in pairs]
    return float(np.max(distances / np.maximum(sizes, 1e-3 * np.median(sizes) + 1e-30)))


if __name__ == "__main__":
    plain_errors.run(main)
