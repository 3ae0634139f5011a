"""Counts whole training steps of MaxText for 2 x 8 H100s (compiled, not run).

    pip install 'maxtext[tpu]==0.2.7' 'jax<0.12.2'  # needs Python 3.12; no TPU is used
    make .venv/.cuda
    PYTHONPATH=.venv/cuda python benchmarks/learners/maxtext_step.py

A step takes the time of its kernels, see `analysis/roofline.py`, and of its messages inside a node,
without overlap. Messages between nodes are given in bytes, since their time depends on the link.
"""

import argparse
import dataclasses
from pathlib import Path
from typing import Any

import numpy as np

from gossamer.benchmarks._harness import maxtext_trainer, plain_errors
from gossamer.benchmarks.analysis import roofline
from gossamer.benchmarks.analysis.stacked_step import count_bytes
from gossamer.benchmarks.devices.compile_ahead import NODE
from gossamer.benchmarks.learners.step_costs import NVLINK_BYTES_PER_SECOND
from gossamer.core.wire import hlo, notes, ring, volume


@dataclasses.dataclass(frozen=True)
class Costs:
    """What an average step needs."""

    kernel_seconds: float
    fast_bytes: float  # that a device sends inside its node
    all_to_all_bytes: float  # that a device sends
    slow_bytes: float  # that a node sends

    @property
    def seconds(self) -> float:
        """The time of the kernels and of the messages inside a node."""
        return self.kernel_seconds + self.fast_bytes / NVLINK_BYTES_PER_SECOND


def count_costs(text: str) -> Costs:
    """Counts a compiled step."""
    program = hlo.read(text)
    devices = np.arange(program.num_devices)
    everywhere = volume.list_messages(program, devices)
    slow_bytes = volume.total_bytes(volume.list_messages(program, devices // NODE))
    return Costs(
        kernel_seconds=sum(kernel.seconds for kernel in roofline.count_kernels(text)),
        fast_bytes=volume.total_bytes(everywhere) - slow_bytes / NODE,
        all_to_all_bytes=volume.total_bytes([x for x in everywhere if x.kind == "all-to-all"]),
        slow_bytes=slow_bytes,
    )


def read_baseline(traced: Any) -> str:
    """Returns the bytes of dense training that `measure_traffic` reports, if the step has any."""
    sizes = [x.num_bytes for x in notes.read(traced.jaxpr.jaxpr) if isinstance(x, notes.Gradients)]
    num_bytes = ring.all_reduce_bytes(sum(sizes), maxtext_trainer.NUM_NODES)
    return f"{num_bytes / 1e9:.2f}" if sizes else ""


def main() -> None:
    methods = maxtext_trainer.METHODS
    parser = argparse.ArgumentParser(description="Counts MaxText's step for H100s.")
    parser.add_argument("--model", default="llama3-8b")
    parser.add_argument("--methods", nargs="+", choices=methods, default=methods)
    parser.add_argument("--settings", nargs="+", default=[], help="of MaxText, as name=value")
    parser.add_argument("--save", type=Path, help="a folder for the compiled programs")
    options = parser.parse_args()

    print("| | ms | Memory, GB | All-to-alls, GB | Between nodes, GB | Reported baseline, GB |")
    print("|---|---|---|---|---|---|")
    for method in options.methods:
        with maxtext_trainer.build_step(options.model, method, options.settings) as step:
            traced = step.jitted.trace(*step.arguments)
            compiled = traced.lower().compile()
        if options.save:
            options.save.mkdir(parents=True, exist_ok=True)
            (options.save / f"{method}.hlo").write_text(compiled.as_text())
        costs = count_costs(compiled.as_text())
        print(
            f"| {method} | {1e3 * costs.seconds:.0f} | {count_bytes(compiled) / 1e9:.1f} "
            f"| {costs.all_to_all_bytes / 1e9:.1f} | {costs.slow_bytes / 1e9:.3f} "
            f"| {read_baseline(traced)} |",
            flush=True,
        )


if __name__ == "__main__":
    plain_errors.run(main)
