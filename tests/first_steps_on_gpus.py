"""Runs a program on one CPU device, and compiles its training steps for one GPU or TPU.

    PYTHONPATH=.venv/cuda python tests/first_steps_on_gpus.py H100 program.py [ARGUMENT ...]

The first argument is a GPU's name or "TPU", for which steps are only lowered. Each step of
`parallelize` or `per_node` is compiled at its first call, which prints a line. It trains nothing.
"""

import contextlib
import functools
import runpy
import sys
from concurrent.futures import ThreadPoolExecutor

import jax
import numpy as np
import optax
from jax.sharding import AbstractDevice, AbstractMesh, AxisType, Mesh

import gossamer
from gossamer.benchmarks.devices.compile_ahead import find_gpus

jax.config.update("jax_platforms", "cpu")
jax.config.update("jax_num_cpu_devices", 1)
_, TARGET, *sys.argv = sys.argv
PARALLELIZE, ACROSS_NODES, PER_NODE = gossamer.parallelize, gossamer.across_nodes, gossamer.per_node
DEVICE = jax.devices()[0] if TARGET == "TPU" else find_gpus(1, TARGET)[0]
MESH = Mesh(np.array([DEVICE]), ("data",))
TPU = AbstractDevice("TPU v5 lite", 1, "tpu")
TPU_MESH = AbstractMesh((1,), ("data",), (AxisType.Auto,), abstract_device=TPU)
compiling = []  # not empty while a step is traced for the accelerator


def compile_for_target(step, arguments, mesh=MESH.abstract_mesh):
    whole = jax.NamedSharding(MESH, jax.P())
    types = jax.tree.map(
        lambda x: jax.ShapeDtypeStruct(x.shape, x.dtype, sharding=whole), arguments
    )
    with jax.sharding.use_abstract_mesh(mesh):
        if TARGET == "TPU":
            unplaced = jax.tree.map(lambda x: x.update(sharding=None), types)
            step.trace(*unplaced).lower(lowering_platforms=("tpu",))
        else:
            step.lower(*types).compile()
    print(f"STEP for {TARGET}", flush=True)


def parallelize(*arguments, **options):
    step = PARALLELIZE(*arguments, **options)

    def compile_and_stop(*arguments):
        mesh = TPU_MESH if TARGET == "TPU" else MESH.abstract_mesh
        compile_for_target(jax.jit(lambda *arguments: step(*arguments)), arguments, mesh)
        raise StepCompiledError

    return compile_and_stop


class StepCompiledError(Exception):
    """Ends a training loop at its first step."""


def fit(step, state, batches, **options):
    with contextlib.suppress(StepCompiledError):
        step(state, next(batches))
    return state


def across_nodes(optimizer, mesh, **options):
    real, of_target = (ACROSS_NODES(optimizer, x, **options) for x in (mesh, MESH))
    return optax.GradientTransformation(
        real.init, lambda *arguments: (of_target if compiling else real).update(*arguments)
    )


def per_node(step, mesh, **options):
    real = PER_NODE(step, mesh, **options)
    compiled = []

    @functools.wraps(step)
    def compile_first(*arguments):
        if not compiled:
            compiled.append(True)
            compiling.append(True)
            for_target = jax.jit(PER_NODE(step, MESH, **options))
            with ThreadPoolExecutor() as pool:  # A new thread lacks the program's mesh.
                pool.submit(compile_for_target, for_target, arguments).result()
            compiling.clear()
        return real(*arguments)

    return compile_first


gossamer.parallelize, gossamer.across_nodes, gossamer.per_node = parallelize, across_nodes, per_node
gossamer.core.training.fit = fit
with contextlib.suppress(StepCompiledError):
    runpy.run_path(sys.argv[0], run_name="__main__")
