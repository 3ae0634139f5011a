"""The speed of the papers' models and the three transforms: counted for H100s, timed on a CPU.

    make .venv/.cuda
    PYTHONPATH=.venv/cuda python benchmarks/devices/paper_speed.py rnnt transformer_transforms
    taskset -c 0 python benchmarks/devices/paper_speed.py quantized_on_cpu first_step fusion
    python benchmarks/devices/paper_speed.py --stored

Training takes the step of docs/tour.md. Each row of the table says how its figure was found:

    counted    in the program that XLA compiles for eight H100s, which is not run
    estimated  from that program's kernels, without messages; see `analysis/roofline.py`
    measured   in CPU time on this machine

The roofline time takes each kernel at the peak rates. The time with launches also gives each
launch at least 2.5 microseconds. Both overcount a kernel that reads a fixed part of an array.
"""

import argparse
import functools
import json
import os
import statistics
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import jax
import numpy as np
import optax

import gossamer
from gossamer.benchmarks._harness import compiled_figures, plain_errors, tour_steps, turns
from gossamer.benchmarks._harness.tour_steps import AXES, MESH_SHAPE, Workload
from gossamer.benchmarks.analysis import roofline
from gossamer.benchmarks.analysis.stacked_step import count_bytes
from gossamer.benchmarks.devices.compile_ahead import find_gpus
from gossamer.cli.benchmark_scripts import describe_host

Figures = dict[str, Any]
Row = tuple[str, str, str, str]  # the work, how its figures were found, ours, and the baseline's

TASK = "paper speed"
OPTIMIZERS = {"ours": tour_steps.three_transforms, "adamw": tour_steps.adamw}
TURNS = 3  # of each contender on the CPU


def count_step(
    workload: Workload, optimizer: Callable[..., Any] = tour_steps.adamw, **options: Any
) -> Figures:
    """Compiles a step for H100s, and counts it; `options` are those of `compile_step`."""
    mesh = jax.sharding.Mesh(np.reshape(find_gpus(8), MESH_SHAPE), AXES)
    start = _cpu_seconds()
    compiled = tour_steps.compile_step(mesh, optimizer(workload), workload, **options)
    compile_seconds = _cpu_seconds() - start
    launches = roofline.count_launches(compiled.as_text())
    seconds = sum(x.times * max(x.seconds, roofline.LAUNCH_SECONDS) for x in launches)
    return {
        "launches": sum(x.times for x in launches),
        "collectives": sum(x.times for x in launches if x.kind == "collective"),
        "conditionals": sum(x.times for x in launches if x.kind == "conditional"),
        "roofline_ms": 1e3 * sum(x.times * x.seconds for x in launches),
        "with_launches_ms": 1e3 * seconds,
        "memory_gb": count_bytes(compiled) / 1e9,
        "compile_seconds": compile_seconds,
    }


def _cpu_seconds() -> float:
    """CPU time of this process and its children, such as NVIDIA's assembler."""
    times = os.times()
    return time.process_time() + times.children_user + times.children_system


def count_transforms(workload: Workload) -> Figures:
    """Counts the tour's optimizer and AdamW, without the model."""
    return {name: count_step(workload, x, only_optimizer=True) for name, x in OPTIMIZERS.items()}


def time_quantized() -> Figures:
    """Seconds of the LSTM models' gradients on a small batch, in float and under `quantize`."""
    models = {
        "RNN-T": functools.partial(tour_steps.rnnt, rows=8, frames=64, dropconnect=0.0),
        "DBLSTM": functools.partial(tour_steps.dblstm, rows=16),
    }
    figures = {}
    for name, build in models.items():
        workloads = {"float": build(), "w4a8": build(quantization="w4a8")}
        variables = tour_steps.draw_variables(workloads["float"])
        arguments = variables, jax.random.key(0), *workloads["float"].batch
        runs: dict[str, Any] = {
            kind: functools.partial(jax.jit(jax.grad(workload.loss)), *arguments)
            for kind, workload in workloads.items()
        }
        seconds = turns.alternate(runs, TURNS, clock=time.process_time)
        figures[name] = {kind: statistics.median(x) for kind, x in seconds.items()}
    return {"seconds": figures}


def time_first_steps() -> Figures:
    """Seconds until the first step of a small model has ended, with each optimizer."""
    sizes: dict[str, Any] = dict.fromkeys(["encoder_size", "predictor_size", "joiner_size"], 32)
    workloads = {
        "ResNet": tour_steps.resnet("resnet18", rows=16, size=28, classes=10, width=0.125),
        "DBLSTM": tour_steps.dblstm(rows=4, frames=24, states=12, layers=1, size=32, bottleneck=32),
        "RNN-T": tour_steps.rnnt(rows=4, frames=24, preset="tiny", encoder_layers=1, **sizes),
    }
    seconds = {
        model: {name: _time_first_step(workload, x) for name, x in OPTIMIZERS.items()}
        for model, workload in workloads.items()
    }
    return {"seconds": seconds}


def _time_first_step(workload: Workload, make_optimizer: Callable[..., Any]) -> float:
    mesh, variables = gossamer.make_mesh(MESH_SHAPE, AXES), tour_steps.draw_variables(workload)
    keys = jax.random.split(jax.random.key(0), mesh.size)
    batch = [np.broadcast_to(x, (mesh.size, *x.shape)) for x in workload.batch]
    jax.clear_caches()
    start = time.process_time()
    optimizer = make_optimizer(workload)
    replicas = gossamer.replicate((variables, jax.jit(optimizer.init)(variables)), mesh)
    step = jax.jit(tour_steps.make_step(mesh, optimizer, workload.loss))
    jax.block_until_ready(step(replicas, keys, batch))
    return time.process_time() - start


def compare_ctc() -> Figures:
    """The gradient of the CTC loss and of optax's: launches on an H100, and seconds on a CPU."""
    batch, frames, length, vocabulary = 32, 600, 150, 46  # 12 seconds of characters
    generator = np.random.default_rng(0)
    inputs = (
        generator.standard_normal((batch, frames, vocabulary), np.float32),
        np.zeros((batch, frames), np.float32),
        generator.integers(1, vocabulary, (batch, length), np.int32),
        np.zeros((batch, length), np.float32),
    )
    gpu = jax.sharding.make_single_device_sharding(find_gpus(8)[0])
    on_gpu = [jax.ShapeDtypeStruct(x.shape, x.dtype, sharding=gpu) for x in inputs]
    launches, runs = {}, {}
    for name, loss in {"ours": gossamer.speech.ctc_loss, "optax": optax.ctc_loss}.items():
        step = jax.jit(jax.value_and_grad(lambda *inputs, loss=loss: loss(*inputs).sum()))
        program: Any = step.lower(*on_gpu).compile().as_text()
        launches[name] = sum(x.times for x in roofline.count_launches(program))
        runs[name] = functools.partial(step, *inputs)
    seconds = turns.alternate(runs, TURNS, clock=time.process_time)
    return {"launches": launches, "seconds": {k: statistics.median(x) for k, x in seconds.items()}}


def time_fusion() -> Figures:
    """Seconds of the default search of `fusion_speed.py`, in 4 bits and in ONNX Runtime's 8."""
    from gossamer.benchmarks.speech import fusion_speed  # late: only this needs ONNX Runtime

    return {"seconds": fusion_speed.time_against_int8(TURNS)}


MEASUREMENTS: dict[str, Callable[[], Figures]] = {
    "rnnt": lambda: count_step(tour_steps.rnnt()),
    "dblstm": lambda: count_step(tour_steps.dblstm()),
    "rnnt_int4_bac": lambda: count_step(tour_steps.rnnt(quantization="int4_bac")),
    # This kind of `quantize` takes no DropConnect.
    "rnnt_w4a8": lambda: count_step(tour_steps.rnnt(quantization="w4a8", dropconnect=0.0)),
    "quantized_on_cpu": time_quantized,
    "transformer_transforms": lambda: count_transforms(tour_steps.transformer()),
    "resnet_transforms": lambda: count_transforms(tour_steps.resnet()),
    "first_step": time_first_steps,
    "ctc": compare_ctc,
    "fusion": time_fusion,
}


def list_rows(results: dict[str, Figures]) -> Iterator[Row]:
    """The rows of the table, for the measurements that `results` has."""
    steps = {
        "rnnt": "RNN-T",
        "dblstm": "DBLSTM",
        "rnnt_int4_bac": 'RNN-T under `quantize(model, "int4_bac")`',
        "rnnt_w4a8": "RNN-T under `quantize(model, activation_bits=8)`",
    }
    for name, model in steps.items():
        if step := results.get(name):
            in_float = results.get("rnnt") if name.startswith("rnnt_") else None
            yield from _rows_of_step(model, step, in_float)
    for model, seconds in results.get("quantized_on_cpu", {}).get("seconds", {}).items():
        work = f"{model} under `quantize(model, activation_bits=8)`: a gradient on a CPU"
        yield work, "measured", *_compare(seconds["w4a8"], seconds["float"], "{:.2f} s", "float")
    for name, model in {"transformer": "Transformer", "resnet": "ResNet-50"}.items():
        if optimizers := results.get(f"{name}_transforms"):
            yield from _rows_of_transforms(model, optimizers["ours"], optimizers["adamw"])
    for model, seconds in results.get("first_step", {}).get("seconds", {}).items():
        work = f"three transforms, small {model}: wait for the first step on a CPU"
        yield work, "measured", *_compare(seconds["ours"], seconds["adamw"], "{:.1f} s", "AdamW")
    if ctc := results.get("ctc"):
        launches, seconds = ctc["launches"], ctc["seconds"]
        cells = _compare(launches["ours"], launches["optax"], "{:,}", "optax")
        yield "gradient of `ctc_loss`, 32 x 600 frames: launches", "counted", *cells
        cells = _compare(seconds["ours"], seconds["optax"], "{:.3f} s", "optax")
        yield "gradient of `ctc_loss`, 32 x 600 frames: on a CPU", "measured", *cells
    if seconds := results.get("fusion", {}).get("seconds"):
        work = "4-bit RNN-T with two language models: decoding on a CPU"
        cells = _compare(seconds["ours"], seconds["int8"], "{:.2f} s", "8-bit ONNX Runtime")
        yield work, "measured", *cells


def _rows_of_step(model: str, step: Figures, in_float: Figures | None) -> Iterator[Row]:
    def row(work: str, kind: str, key: str, form: str) -> Row:
        if in_float is None:
            return f"{model}: {work}", kind, form.format(step[key]), ""
        return f"{model}: {work}", kind, *_compare(step[key], in_float[key], form, "float")

    yield row("launches", "counted", "launches", "{:,}")
    yield row("roofline time", "estimated", "roofline_ms", "{:.1f} ms")
    yield row("time with launches", "estimated", "with_launches_ms", "{:.1f} ms")
    if in_float is None:
        yield row("memory", "counted", "memory_gb", "{:.1f} GB")
        yield row("compiling for H100s", "measured", "compile_seconds", "{:.0f} s")


def _rows_of_transforms(model: str, ours: Figures, adamw: Figures) -> Iterator[Row]:
    def row(work: str, kind: str, key: str, form: str) -> Row:
        cells = _compare(ours[key], adamw[key], form, "AdamW")
        return f"three transforms, {model}: {work}", kind, *cells

    yield row("launches", "counted", "launches", "{:,}")
    yield f"three transforms, {model}: conditionals", "counted", str(ours["conditionals"]), ""
    yield row("compiling for H100s", "measured", "compile_seconds", "{:.0f} s")


def _compare(ours: float, baseline: float, form: str, name: str) -> tuple[str, str]:
    return form.format(ours), f"{ours / baseline:.2f} times {name}'s {form.format(baseline)}"


def format_table(results: dict[str, Figures]) -> str:
    """The table, in Markdown."""
    rows = [("Work", "Figure is", "gossamer", "Comparison"), ("---",) * 4, *list_rows(results)]
    return "\n".join(f"| {' | '.join(row)} |" for row in rows)


def read_stored() -> dict[str, Figures]:
    """The stored figures, by measurement."""
    stored = json.loads(Path(__file__).with_suffix(".json").read_text(encoding="utf-8"))
    return {key.removeprefix(f"{TASK}: "): figures for key, figures in stored.items()}


def main() -> None:
    parser = argparse.ArgumentParser(description="The speed of the papers' models and transforms.")
    parser.add_argument("names", nargs="*", help=f"of {', '.join(MEASUREMENTS)}; all by default")
    parser.add_argument("--stored", action="store_true", help="only print the stored table")
    compiled_figures.add_option(parser, __file__)
    options = parser.parse_args()
    if unknown := [name for name in options.names if name not in MEASUREMENTS]:
        raise ValueError(f"no measurement {unknown[0]!r}; choose from {', '.join(MEASUREMENTS)}.")
    if options.stored:
        print(format_table(read_stored()))
        return
    jax.config.update("jax_platforms", "cpu")
    jax.config.update("jax_num_cpu_devices", 8)
    jax.config.update("jax_enable_compilation_cache", False)
    results = {}
    for name in options.names or MEASUREMENTS:
        results[name] = MEASUREMENTS[name]() | {"processor": describe_host()["processor"]}
        if options.store is None:  # storing shows them too
            print(f"{name}: {results[name]}", flush=True)
        compiled_figures.store(options.store, TASK, name, results[name])
    print(format_table(results))


if __name__ == "__main__":
    plain_errors.run(main)
