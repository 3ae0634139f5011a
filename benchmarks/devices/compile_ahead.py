"""Compiles each gossamer workload for GPUs and lowers it for TPUs, without an accelerator.

    make accelerators
    make accelerators ARGS='ring scalecom --learners 256 --save programs'
    make accelerators ARGS='--gpu T4'

`make` puts JAX's CUDA plugin and NVIDIA's compiler into a folder of their own.  Programs for the
GPU are optimized, scheduled and assembled, but neither tuned nor run.  For TPUs `jax.export` stops
before the compiler: it finds missing operations, and products that promise their precision and do
not name it.  Megabytes are those that a device sends in the step that sends most.  Products of few
rows with packed weights must reach their Pallas kernels, and keep a budget of kernels and
temporaries on the GPU.  The exit status tells whether all went well.
"""

import argparse
import contextlib
import os
import re
import time
from pathlib import Path
from typing import Any
from unittest import mock

import jax
from jax.experimental import topologies

from gossamer.benchmarks import _programs
from gossamer.benchmarks._harness import plain_errors
from gossamer.benchmarks._programs.program import Budget, Program
from gossamer.benchmarks.analysis import gpus, traffic
from gossamer.core import learners

NODE = 8  # GPUs
AT_SCALE = ("ring", "one_peer", "delay_by_one", "scalecom")  # by default also on 256 devices


def main() -> None:
    parser = argparse.ArgumentParser(description="Compiles for accelerators without one.")
    parser.add_argument("programs", nargs="*", help="all by default")
    parser.add_argument("--learners", type=int, default=NODE, choices=[2**x for x in range(3, 11)])
    parser.add_argument("--gpu", choices=gpus.BY_NAME, default="H100")
    parser.add_argument("--tpu-only", action="store_true", help="needs no plugin")
    parser.add_argument("--save", type=Path, help="a folder for the GPU's programs")
    options = parser.parse_args()
    builders = _programs.choose(options.programs)
    jobs = [(name, options.learners) for name in builders]
    jobs += [] if options.programs else [(name, 256) for name in AT_SCALE]
    jax.config.update("jax_platforms", "cpu")
    jax.config.update("jax_enable_compilation_cache", False)
    if options.tpu_only:
        jax.config.update("jax_num_cpu_devices", max(n for _, n in jobs))
    print(f"{'':24}{'devices':>8}{'seconds':>9}{'sent, MB':>10}")
    failed = []
    for name, n in jobs:
        program, start = builders[name](n), time.perf_counter()
        n = n if program.of_learner else 1
        print(f"{name:24}{n:8}", end="", flush=True)  # the compiler may abort
        devices = jax.devices() if options.tpu_only else find_gpus(n, options.gpu)
        if options.gpu != "H100":
            program = program._replace(budget=None)
        try:
            with kernels_of(options.gpu):
                text = check(program, devices[:n], compiles=not options.tpu_only)
        except (ValueError, RuntimeError) as error:
            failed.append(name)
            print(f"  {str(error)[:500]}")
            continue
        sent = f"{traffic.measure(text).most / 1e6:10.2f}" if text and n > 1 else ""
        print(f"{time.perf_counter() - start:9.1f}{sent}")
        if options.save:
            options.save.mkdir(parents=True, exist_ok=True)
            (options.save / f"{name}-{n}.hlo").write_text(text)
    if failed:
        raise SystemExit(f"failed: {' '.join(failed)}")


def find_gpus(n: int, name: str = "H100") -> list[Any]:
    """Devices to compile for."""
    nodes, config = f"{-(-n // NODE)}x1x{NODE}", gpus.BY_NAME[name].target_config()
    try:
        return topologies.get_topology_desc(
            "", "cuda", target_config=config, topology=nodes
        ).devices
    except NotImplementedError:
        raise SystemExit("\nJAX's CUDA plugin is missing: run `make accelerators`.") from None


def kernels_of(name: str) -> contextlib.AbstractContextManager[Any]:
    """Leaves out the Pallas kernels for an older GPU, as gossamer does when it finds a real one."""
    has_kernels = gpus.BY_NAME[name].capability >= (9, 0)
    return mock.patch.dict(os.environ, {} if has_kernels else {"GOSSAMER_PALLAS": "0"})


def check(program: Program, devices: list[Any], *, compiles: bool) -> str:
    """Lowers a program for TPUs, and returns what the devices' compiler makes of it.

    Raises:
        ValueError: if it promises precision, and a product of float32 leaves that to the device;
            or if it has a budget, and exceeds it or has no Pallas kernel for TPUs.
    """
    n = len(devices)
    if program.of_learner:
        function = learners.parallelize(program.function, n, engine="shard_map", devices=devices)
        first, sharding = (n,), learners.learner_sharding(n, devices=devices)
    else:
        function, first = jax.jit(program.function), ()
        sharding = jax.NamedSharding(jax.sharding.Mesh(devices, "one"), jax.P())
    with jax.enable_x64(program.needs_float64):
        arguments = jax.tree.map(
            lambda x: jax.ShapeDtypeStruct((*first, *x.shape), x.dtype, sharding=sharding),
            jax.eval_shape(program.arguments, jax.random.key(0)),
        )
        lowered = jax.export.export(function, platforms=["tpu"])(*arguments).mlir_module()
        products = re.findall(r"stablehlo.dot_general .*: \(tensor<[^,]*f32>.*", lowered)
        if program.is_precise and (loose := [x for x in products if "HIGHEST" not in x]):
            raise ValueError(f"{len(loose)} products name no precision, such as {loose[0]}")
        if program.budget:  # an exported program never has the kernel
            unplaced = jax.tree.map(lambda x: jax.ShapeDtypeStruct(x.shape, x.dtype), arguments)
            for_tpu = function.trace(*unplaced).lower(lowering_platforms=("tpu",))
            if "tpu_custom_call" not in for_tpu.as_text():
                raise ValueError("no Pallas kernel for TPUs")
        if not compiles:
            return ""
        # JAX asks cuSOLVER for its version to lower `eig`: that is a gigabyte of libraries.
        with mock.patch("jax._src.lax.linalg.cuda_versions", cusolver_get_version=lambda: 12000):
            compiled: Any = function.lower(*arguments).compile()
    text = compiled.as_text() or ""
    if program.budget:
        check_budget(program.budget, text, compiled.memory_analysis().temp_size_in_bytes)
    return text


def check_budget(budget: Budget, text: str, temporary_bytes: int) -> None:
    """Raises ValueError if a compiled program without loops takes more than its budget."""
    main_computation = text.split("\nENTRY")[1]
    kernels = len(re.findall(r" (?:fusion|custom-call|copy)\(", main_computation))
    if kernels > budget.kernels or temporary_bytes > budget.temporary_bytes:
        raise ValueError(f"{kernels} kernels and {temporary_bytes} temporary bytes exceed {budget}")


if __name__ == "__main__":
    plain_errors.run(main)
