"""Compares memory and communication of QAT and float training on eight H100s (compiled, not run).

    pip install qwix
    make .venv/.cuda
    PYTHONPATH=.venv/cuda python benchmarks/quantization/sharded_training.py --size 8B

Each line gives a device's memory and the bytes that it sends in a step, and their ratios to the
float step's. qwix takes part if it is installed, on automatic axes and without LoRA.
"""

import argparse
import dataclasses
import itertools
from typing import Any

import jax
import numpy as np
from jax.sharding import AxisType

import gossamer
from gossamer.benchmarks._harness import compiled_figures, peers, plain_errors
from gossamer.benchmarks._programs.sharded_llama import AXES, Llama, Size, compile_step
from gossamer.benchmarks.analysis.stacked_step import count_bytes
from gossamer.benchmarks.devices.compile_ahead import find_gpus
from gossamer.core.wire import hlo, volume

SIZES = {"1B": Size(14, 2048, 8192, 32_768), "8B": Size(32, 4096, 14_336, 32_768)}
BATCH_SHAPE = 16, 1024  # small, so that activations do not hide what the weights cost
# The mesh, and what the job changes in the model.
JOBS: dict[str, tuple[tuple[int, int], dict[str, int]]] = {
    "fsdp": ((8, 1), {}),
    "tensor": ((1, 8), {}),
    "experts": ((4, 2), {"experts": 8}),
    "lora": ((8, 1), {"lora_rank": 16}),
}
AXIS_TYPES = {"auto": AxisType.Auto, "explicit": AxisType.Explicit}
METHODS = "w4a8", "q4_0", "straight_through", "qwix"


def compile_method(method: str, size: Size, mesh: jax.sharding.Mesh) -> Any:
    """Compiles the step of one of `METHODS`, or of "float"; None if it does not apply."""
    model = Llama(size)
    if size.lora_rank and method in ("straight_through", "qwix"):
        return None
    if method == "straight_through":
        return compile_step(model, mesh, BATCH_SHAPE, gossamer.straight_through)
    if method == "qwix":
        if mesh.explicit_axes or (qwix := peers.find("qwix")) is None:
            return None
        rule = qwix.QtRule(weight_qtype="int4", act_qtype="int8")
        model = qwix.quantize_model(model, qwix.QtProvider([rule]))
    elif method != "float":
        policy = gossamer.q4_0() if method == "q4_0" else gossamer.low_bits(4, 8)
        model = gossamer.quantize(model, policy, lora=bool(size.lora_rank))
    return compile_step(model, mesh, BATCH_SHAPE)


def count_gigabytes(compiled: Any) -> np.ndarray:
    """Returns a device's memory, and what it sends."""
    program = hlo.read(compiled.as_text())
    messages = volume.list_messages(program, np.arange(program.num_devices))
    return np.array([count_bytes(compiled), volume.total_bytes(messages)]) / 1e9


def main() -> None:
    parser = argparse.ArgumentParser(description="Memory and traffic of sharded QAT on H100s.")
    parser.add_argument("--size", choices=SIZES, default="1B")
    parser.add_argument("--jobs", nargs="+", choices=JOBS, default=[*JOBS])
    parser.add_argument("--axes", nargs="+", choices=AXIS_TYPES, default=[*AXIS_TYPES])
    parser.add_argument("--methods", nargs="+", choices=METHODS, default=METHODS)
    compiled_figures.add_option(parser, __file__)
    options = parser.parse_args()
    jax.config.update("jax_platforms", "cpu")
    for job, axes in itertools.product(options.jobs, options.axes):
        shape, changes = JOBS[job]
        mesh = jax.sharding.Mesh(np.reshape(find_gpus(8), shape), AXES, (AXIS_TYPES[axes],) * 2)
        size = dataclasses.replace(SIZES[options.size], **changes)
        costs = {}
        for method in ("float", *options.methods):
            if (compiled := compile_method(method, size, mesh)) is None:
                continue
            memory, sent = costs[method] = count_gigabytes(compiled)
            ratios = costs[method] / costs["float"]
            print(
                f"{job} {axes} {method}: memory {memory:.2f} GB ({ratios[0]:.3f}), "
                f"sent {sent:.2f} GB ({ratios[1]:.3f})",
                flush=True,
            )
            figures = {"memory_gb": memory, "sent_gb": sent}
            compiled_figures.store(options.store, options.size, f"{job} {axes} {method}", figures)


if __name__ == "__main__":
    plain_errors.run(main)
