"""Estimates per-device memory and H100 step time for two-node training (compiled, not run).

    python benchmarks/learners/step_costs.py
    make .venv/.cuda
    PYTHONPATH=.venv/cuda python benchmarks/learners/step_costs.py --h100

The weights are a Transformer's, stacked for `scan`, and only their shapes exist. The batch is so
small that activations do not count: the time is what a step costs whatever its tokens.
`analysis/roofline.py` tells how kernels are counted.
"""

import argparse
import os

import jax
import numpy as np

from gossamer.benchmarks._harness import plain_errors
from gossamer.benchmarks.analysis import roofline
from gossamer.benchmarks.analysis.stacked_step import (
    compile_step,
    count_bytes,
    list_optimizers,
    transformer,
)
from gossamer.core.wire import hlo, volume

NVLINK_BYTES_PER_SECOND = 450e9  # of an H100 in one direction, nominally


def describe_kernels(text: str) -> str:
    """Describes the kernels of an average step on H100s."""
    try:
        kernels = roofline.count_kernels(text)
    except ValueError:  # as for the factorizations of cuSOLVER
        return "kernels that cannot be counted"
    seconds = sum(x.seconds for x in kernels)
    in_matmuls = sum(x.seconds for x in kernels if x.product_seconds > x.memory_seconds)
    number = sum(x.times for x in kernels)
    return f"{number:,.0f} kernels, {1e3 * seconds:.1f} ms ({1e3 * in_matmuls:.1f} in matmuls)"


def describe_time(text: str, devices_per_node: int) -> str:
    """Describes the kernels and the messages of an average step on H100s."""
    program = hlo.read(text)
    devices = np.arange(program.num_devices)
    everywhere = volume.list_messages(program, devices)
    slow = volume.list_messages(program, devices // devices_per_node)
    fast_bytes = volume.total_bytes(everywhere) - volume.total_bytes(slow) / devices_per_node
    num_slow = sum(x.times for x in slow)
    return (
        f"{describe_kernels(text)}; "
        f"inside a node {sum(x.times for x in everywhere) - num_slow:,.0f} messages, "
        f"{1e3 * fast_bytes / NVLINK_BYTES_PER_SECOND:.1f} ms; "
        f"between nodes {num_slow:.2f} messages, {volume.total_bytes(slow) / 1e6:,.0f} MB"
    )


def read_cpu_seconds() -> float:
    """Returns the CPU time of this process and its children, such as NVIDIA's assembler."""
    times = os.times()
    return times.user + times.system + times.children_user + times.children_system


def main() -> None:
    names = list(list_optimizers(transformer(2, 128)))
    parser = argparse.ArgumentParser(description="Memory and time of a step on two nodes.")
    parser.add_argument("--methods", nargs="+", choices=names, default=names)
    parser.add_argument("--h100", action="store_true", help="compile for these, not for CPUs")
    parser.add_argument("--devices-per-node", type=int, default=4)
    parser.add_argument("--layers", type=int, default=20)
    parser.add_argument("--width", type=int, default=2048)
    options = parser.parse_args()
    number = 2 * options.devices_per_node
    jax.config.update("jax_platforms", "cpu")
    jax.config.update("jax_num_cpu_devices", number)
    devices = jax.devices()
    if options.h100:
        from gossamer.benchmarks.devices.compile_ahead import find_gpus

        devices = find_gpus(number)[:number]
    mesh = jax.sharding.Mesh(np.reshape(devices, (2, -1)), ("learner", "fsdp"))
    shapes = transformer(options.layers, options.width)
    for name in options.methods:
        start = read_cpu_seconds()
        compiled = compile_step(list_optimizers(shapes)[name], mesh, shapes)
        seconds = read_cpu_seconds() - start
        line = f"{name}: compiled in {seconds:.0f} s; {count_bytes(compiled) / 1e9:.2f} GB"
        if options.h100:
            line += f"; {describe_time(compiled.as_text(), options.devices_per_node)}"
        print(line, flush=True)


if __name__ == "__main__":
    plain_errors.run(main)
