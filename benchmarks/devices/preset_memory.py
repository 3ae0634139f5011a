"""Estimates per-device training memory of the paper presets on eight H100s (no GPU needed).

    make .venv/.cuda
    PYTHONPATH=.venv/cuda python benchmarks/devices/preset_memory.py

Each preset has 16 learners, two on a device, and takes its longest bucket. What XLA assigns is
counted, and not the workspaces that cuDNN would choose on a real GPU.
"""

import argparse
import math
from typing import Any

import jax
import jax.numpy as jnp

from gossamer.benchmarks._harness import compiled_figures, plain_errors
from gossamer.benchmarks.analysis.stacked_step import count_bytes
from gossamer.benchmarks.devices.compile_ahead import find_gpus
from gossamer.core import learners
from gossamer.core.training import engines, loop
from gossamer.core.training.task import Task
from gossamer.speech.config import four_bit_presets, hybrid_presets
from gossamer.speech.jobs.transducer import initial_parameters
from gossamer.speech.networks import acoustic, policies
from gossamer.speech.networks.transducer import Transducer
from gossamer.speech.training import frame_targets, loader, recipe
from gossamer.speech.training.hybrid import frame_loss

LABELS = 46  # the papers' characters with the blank


def _rows(config: Any, number: int, *shape: int, dtype: Any = jnp.float32) -> Any:
    """The shape of a batch's array, with the axis of learners."""
    n = config.learners.number
    return jax.ShapeDtypeStruct((n, number // n, *shape), dtype)


def _sound(config: Any) -> dict[str, Any]:
    seconds, rows = config.data.buckets[-1]
    samples = _rows(config, rows, int(seconds * config.data.sample_rate))
    return {"waveform": samples, "waveform_paddings": samples}


def transducer(preset: str) -> tuple[Any, Task]:
    """Returns a preset and its task, which has shapes for its parameters and for one batch."""
    _, config = four_bit_presets.ROWS[preset]
    model = policies.with_policy(
        Transducer(config.model, LABELS, dtype=config.precision), config.quantize
    )
    seconds, rows = config.data.buckets[-1]
    length = math.ceil(seconds * loader.LABELS_PER_SECOND)
    batch = _sound(config) | {
        "labels": _rows(config, rows, length, dtype=jnp.int32),
        "label_paddings": _rows(config, rows, length),
    }
    params = jax.eval_shape(lambda: initial_parameters(model, 0))
    loss = recipe.loss_function(config, model)
    return config, recipe.make_task(config, loss=loss, params=params, batches=batch)


def hybrid(preset: str) -> tuple[Any, Task]:
    """See `transducer`."""
    config = hybrid_presets.RUNS[preset]
    batch, (_, rows) = _sound(config), config.data.buckets[-1]
    frames = frame_targets.num_frames(batch["waveform"].shape[-1], config.data.sample_rate)
    batch["targets"] = _rows(config, rows, frames, dtype=jnp.int32)
    batch["target_paddings"] = _rows(config, rows, frames)
    params = jax.eval_shape(lambda: acoustic.draw(config.model, config.pdfs, jax.random.key(0)))
    loss = frame_loss.loss_function(config, acoustic.network(config.model, config.pdfs))
    return config, recipe.make_task(config, loss=loss, params=params, batches=batch)


PRESETS = {"2108.12074-bac": transducer, "2110.11199-fixed-ring": hybrid}


def compile_step(config: Any, task: Task) -> Any:
    """Compiles the step that a run takes."""
    devices, number = find_gpus(8), config.learners.number

    def start(params: Any, statistics: Any) -> Any:
        options = {"num_learners": number, "statistics": statistics}
        return loop.init_state(params, task.optimizer, jax.random.key(0), **options)

    sharding = learners.learner_sharding(len(devices), devices=devices)
    arguments = jax.tree.map(
        lambda x: jax.ShapeDtypeStruct(x.shape, x.dtype, sharding=sharding),
        (jax.eval_shape(start, task.params, task.statistics), task.batches),
    )
    step = engines.step_of_learner(task, config, task.loss)
    step = learners.parallelize(step, number, engine="auto", devices=devices, donate_argnums=0)
    return step.lower(*arguments).compile()


def main() -> None:
    parser = argparse.ArgumentParser(description="Memory of the papers' presets on eight H100s.")
    parser.add_argument("--presets", nargs="+", choices=PRESETS, default=list(PRESETS))
    compiled_figures.add_option(parser, __file__)
    options = parser.parse_args()
    jax.config.update("jax_platforms", "cpu")
    for name in options.presets:
        compiled = compile_step(*PRESETS[name](name))
        gigabytes = count_bytes(compiled) / 1e9
        print(f"{name}: {gigabytes:.1f} GB", flush=True)
        compiled_figures.store(options.store, "8 H100s", name, {"memory_gb": gigabytes})


if __name__ == "__main__":
    plain_errors.run(main)
