"""Compiles a program of `gossamer_work` for a device, and runs or counts it."""

import contextlib
import tempfile
from collections.abc import Callable
from pathlib import Path
from typing import Any
from unittest import mock

import jax

from ..analysis import gpus
from ..analysis.stacked_step import count_bytes
from ..devices import compile_ahead
from . import counts, gossamer_work
from .gossamer_work import Program
from .rows import ROWS, Case
from .work import Work, sample


def prepare(case: Case) -> Work:
    """Compiles a case for the first device, and runs it once."""
    device = jax.devices()[0]
    is_reference = case.contender.reference is None
    with jax.default_matmul_precision("highest") if is_reference else contextlib.nullcontext():
        program = _build(case, device)
        on_host = program.draw()
        compiled, figures = _compile(program, on_host, device)
        inputs = jax.device_put(on_host, device)
        state, outputs = compiled(jax.jit(program.init)(*inputs), *inputs)
    results = program.read(state, outputs, *on_host)
    samples = {name: sample(jax.tree.leaves(x)) for name, x in results.items()}

    def count_if_known() -> dict[str, Any]:
        gpu = next((x for x in gpus.BY_NAME.values() if x.name == device.device_kind), None)
        is_countable = ROWS[case.row].is_countable
        return {"counted": counts.count(compiled, gpu)} if gpu and is_countable else {}

    def run(calls: int) -> None:
        nonlocal state, outputs
        for _ in range(calls):
            state, outputs = compiled(state, *inputs)
        jax.block_until_ready((state, outputs))

    return Work(run, lambda: _profile(run, device), samples, figures, count_if_known)


def count(case: Case, gpu: str) -> dict[str, Any]:
    """Compiles a case for a GPU that is only described, and counts it."""
    device = compile_ahead.find_gpus(1, gpu)[0]
    # Some code chooses its form by JAX's default platform, which on a real GPU is this.
    with compile_ahead.kernels_of(gpu), mock.patch("jax.default_backend", return_value="gpu"):
        program = _build(case, device)
        compiled, figures = _compile(program, jax.eval_shape(program.draw), device)
    return figures | {"counted": counts.count(compiled, gpus.BY_NAME[gpu])}


def _build(case: Case, device: Any) -> Program:
    sizes = ROWS[case.row].sizes[case.size]
    return getattr(gossamer_work, case.row)(device, **sizes, **case.contender.options)


def _compile(program: Program, inputs: Any, device: Any) -> tuple[Any, dict[str, Any]]:
    """Compiles from shapes alone, so that the device's memory stays free for other workers."""
    sharding = jax.sharding.make_single_device_sharding(device)
    shapes = jax.tree.map(
        lambda x: jax.ShapeDtypeStruct(x.shape, x.dtype, sharding=sharding),
        (jax.eval_shape(program.init, *inputs), *inputs),
    )
    start = counts.read_cpu_seconds()
    step = jax.jit(program.step, donate_argnums=0, out_shardings=sharding)
    compiled = step.lower(*shapes).compile()
    seconds = counts.read_cpu_seconds() - start
    return compiled, {"compile_seconds": seconds, "memory_gb": count_bytes(compiled) / 1e9}


def _profile(run: Callable[[int], None], device: Any) -> list[tuple[str, float]]:
    options = jax.profiler.ProfileOptions()
    options.python_tracer_level, options.enable_hlo_proto = 0, False
    with tempfile.TemporaryDirectory() as folder:
        with jax.profiler.trace(folder, profiler_options=options):
            run(1)
        (path,) = Path(folder).rglob("*.xplane.pb")
        planes = list(jax.profiler.ProfileData.from_file(str(path)).planes)
    if device.platform == "cpu":
        events = [x for plane in planes for line in plane.lines for x in line.events]
        events = [x for x in events if "hlo_op" in dict(x.stats)]
    else:  # A GPU has a line for each stream, and a TPU one for all operations.
        lines = [x for plane in planes if plane.name.startswith("/device:") for x in plane.lines]
        lines = [x for x in lines if x.name.startswith("Stream") or x.name == "XLA Ops"]
        events = [x for line in lines for x in line.events]
    return [(event.name, event.duration_ns / 1e6) for event in events]
