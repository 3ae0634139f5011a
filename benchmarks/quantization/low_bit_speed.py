"""Compares the speed of 4-bit vs. 8-bit activations, and of a QAT step vs. a float step.

    taskset -c 0 python benchmarks/quantization/low_bit_speed.py
    python benchmarks/quantization/low_bit_speed.py --step sst2.tsv

The first command times single layers. The second times a step of AdamW on MiniLM, in float and
with `gossamer.trainable`. The contenders take turns, and the tables give medians.
"""

import argparse
import functools
import statistics
from collections.abc import Callable
from pathlib import Path
from typing import Any

import jax
import numpy as np
import optax

import gossamer
from gossamer.benchmarks._harness import low_bit_tasks, plain_errors, turns


def multiply(params: dict[str, jax.Array], x: jax.Array) -> jax.Array:
    return x @ params["kernel"]


def convolve(params: dict[str, jax.Array], x: jax.Array) -> jax.Array:
    axes = ("NHWC", "HWIO", "NHWC")
    return jax.lax.conv_general_dilated(x, params["kernel"], (1, 1), "SAME", dimension_numbers=axes)


LAYERS = {  # the function, and the shapes of its kernel and its input
    "a product of Parakeet": (multiply, (1024, 4096), (128, 1024)),
    "a product of MiniLM": (multiply, (384, 384), (1024, 384)),
    "an early convolution of ResNet-18": (convolve, (3, 3, 64, 64), (8, 56, 56, 64)),
    "a late one": (convolve, (3, 3, 256, 256), (8, 14, 14, 256)),
}


def print_row(name: str, contenders: dict[str, Callable[[], Any]], num_turns: int) -> None:
    times = turns.alternate(contenders, num_turns).values()
    print(f"| {name} | " + " | ".join(f"{1e3 * statistics.median(x):.1f}" for x in times) + " |")


def time_layers() -> None:
    generator = np.random.default_rng(0)
    print("| Milliseconds | Float | Activations of 8 bits | of 4 bits |\n|---|---|---|---|")
    for name, (layer, *shapes) in LAYERS.items():
        kernel, x = (jax.device_put(generator.standard_normal(s, np.float32)) for s in shapes)
        params = {"kernel": kernel}
        contenders = {"float": functools.partial(jax.jit(layer), params, x)}
        for bits in (8, 4):
            packed = gossamer.quantize(layer, gossamer.low_bits(4, bits)).deploy(params, {}, x)
            contenders[str(bits)] = functools.partial(jax.jit(gossamer.deployed(layer)), packed, x)
        print_row(name, contenders, 30)


def time_steps(table: Path) -> None:
    task = low_bit_tasks.load_texts(table)
    batch = {name: x[: task.rows] for name, x in task.train.items()}
    model = gossamer.quantize(task.module, gossamer.low_bits(keep=task.keep))
    small = gossamer.pack_model(model, model.from_float(task.variables, batch))
    contenders = {
        "float": make_step(task.module.apply, task.variables, batch),
        "codes": make_step(small.apply, gossamer.trainable(small.params), batch),
    }
    print("| Milliseconds | Float | `trainable` |\n|---|---|---|")
    print_row(f"a step on {batch['ids'].size} tokens", contenders, 7)


def make_step(apply: Callable[..., Any], variables: Any, batch: Any) -> Callable[[], Any]:
    """A function that takes one more step of training each time that it is called."""
    optimizer = optax.adamw(1e-4)

    def loss(variables: Any, batch: Any) -> jax.Array:
        return optax.softmax_cross_entropy(apply(variables, batch), batch["targets"]).mean()

    @functools.partial(jax.jit, donate_argnums=(0, 1))
    def step(variables: Any, state: Any, batch: Any) -> tuple[Any, Any]:
        updates, state = optimizer.update(jax.grad(loss)(variables, batch), state, variables)
        return optax.apply_updates(variables, updates), state

    # A copy of the variables, for the step to consume.
    carried = jax.tree.map(jax.numpy.array, variables), optimizer.init(variables)

    def advance() -> Any:
        nonlocal carried
        carried = step(*carried, batch)
        return carried

    return advance


def main() -> None:
    parser = argparse.ArgumentParser(description="Times of four-bit activations and of training.")
    parser.add_argument("--step", type=Path, help="a table of labeled texts, to time a step on")
    options = parser.parse_args()
    if options.step:
        time_steps(options.step)
    else:
        time_layers()


if __name__ == "__main__":
    plain_errors.run(main)
