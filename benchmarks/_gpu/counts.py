"""The launches, memory and estimated time of a program that XLA has compiled for a GPU."""

import os
import time
from collections.abc import Callable
from typing import Any

import jax
import numpy as np

from .._harness import tour_steps
from ..analysis import gpus, roofline
from ..analysis.stacked_step import count_bytes
from ..devices.compile_ahead import find_gpus


def count(compiled: Any, gpu: gpus.Gpu = gpus.H100) -> dict[str, float]:
    """Counts one call. A loop of unknown length counts as a conditional that is taken once."""
    launches = roofline.count_launches(compiled.as_text(), gpu)
    seconds = sum(x.times * max(x.seconds, roofline.LAUNCH_SECONDS) for x in launches)
    return {
        "launches": sum(x.times for x in launches),
        "collectives": sum(x.times for x in launches if x.kind == "collective"),
        "conditionals": sum(x.times for x in launches if x.kind == "conditional"),
        "roofline_ms": 1e3 * sum(x.times * x.seconds for x in launches),
        "with_launches_ms": 1e3 * seconds,
        "memory_gb": count_bytes(compiled) / 1e9,
    }


def count_step(
    workload: tour_steps.Workload, optimizer: Callable[..., Any] = tour_steps.adamw, **options: Any
) -> dict[str, float]:
    """Counts the tour's step on eight H100s; `options` are those of `compile_step`."""
    mesh = jax.sharding.Mesh(np.reshape(find_gpus(8), tour_steps.MESH_SHAPE), tour_steps.AXES)
    start = read_cpu_seconds()
    compiled = tour_steps.compile_step(mesh, optimizer(workload), workload, **options)
    return {"compile_seconds": read_cpu_seconds() - start} | count(compiled)


def read_cpu_seconds() -> float:
    """The CPU time of this process and its children, such as NVIDIA's assembler."""
    times = os.times()
    return time.process_time() + times.children_user + times.children_system
