"""Compares PTQ with QAT on a pretrained network with low-bit weights and activations.

    python benchmarks/quantization/low_bit_training.py sst2.tsv     # MiniLM
    python benchmarks/quantization/low_bit_training.py cifar10      # ResNet-18

The network is first fine-tuned in float. From there every contender takes the same further steps,
on the same batches. The folder has train.npz and test.npz, with uint8 `images` and their `labels`.
What the file of results has is not measured again. qwix takes part if it is installed.
"""

import argparse
import functools
from collections.abc import Callable
from pathlib import Path
from typing import Any

import jax
import numpy as np
import optax

import gossamer
from gossamer.benchmarks._harness import low_bit_tasks, peers, plain_errors
from gossamer.benchmarks._harness.low_bit_tasks import Batch, Task
from gossamer.benchmarks._harness.results import NotMeasuredError, Results

Apply = Callable[[Any, Batch], Any]  # gives logits
Start = Callable[[Task, Any], tuple[Apply, Any]]  # from float variables to a contender's own

CALIBRATION_BATCHES = 12


def draw_batch(task: Task, step: int) -> Batch:
    chosen = np.random.default_rng(step).integers(len(task.train["targets"]), size=task.rows)
    return {name: x[chosen] for name, x in task.train.items()}


def in_float(task: Task, variables: Any) -> tuple[Apply, Any]:
    return task.module.apply, variables


def by_gptq(task: Task, variables: Any) -> tuple[Apply, Any]:
    batches = [draw_batch(task, step) for step in range(CALIBRATION_BATCHES)]
    small = gossamer.quantize_pretrained(
        task.module.apply, variables, batches, activation_bits=4, mixed=False, keep=task.keep
    )
    return small.apply, gossamer.trainable(small.params)


def by_low_bits(bits: tuple[int, int], task: Task, variables: Any) -> tuple[Apply, Any]:
    model = gossamer.quantize(task.module, gossamer.low_bits(*bits, keep=task.keep))
    return model.apply, model.from_float(variables, draw_batch(task, 0))


def by_qwix(bits: tuple[int, int], task: Task, variables: Any) -> tuple[Apply, Any]:
    if (qwix := peers.find("qwix")) is None:
        raise NotMeasuredError("qwix")
    rule = qwix.QtRule(weight_qtype=f"int{bits[0]}", act_qtype=f"int{bits[1]}", **task.qwix_rule)
    return qwix.quantize_model(task.module, qwix.QtProvider([rule])).apply, variables


CONTENDERS: dict[str, Start] = {"float": in_float, "4, 4: quantize_pretrained": by_gptq} | {
    f"{bits[0]}, {bits[1]}: {name}": functools.partial(start, bits)
    for bits in ((4, 4), (3, 3), (2, 4))
    for name, start in (("quantize", by_low_bits), ("qwix", by_qwix))
}


def train(task: Task, apply: Apply, variables: Any, steps: range) -> Any:
    """The variables after some steps of AdamW."""
    rate = optax.warmup_cosine_decay_schedule(0, task.learning_rate, len(steps) // 10, len(steps))
    optimizer = optax.chain(optax.clip_by_global_norm(1.0), optax.adamw(rate))

    def loss(variables: Any, batch: Batch) -> jax.Array:
        return optax.softmax_cross_entropy(apply(variables, batch), batch["targets"]).mean()

    @functools.partial(jax.jit, donate_argnums=(0, 1))
    def step(variables: Any, state: Any, batch: Batch) -> tuple[Any, Any]:
        updates, state = optimizer.update(jax.grad(loss)(variables, batch), state, variables)
        return optax.apply_updates(variables, updates), state

    variables = jax.tree.map(jax.numpy.array, variables)  # a copy, for the step to consume
    state = optimizer.init(variables)
    for number in steps:
        variables, state = jax.block_until_ready(step(variables, state, draw_batch(task, number)))
    return variables


def measure_accuracy(task: Task, apply: Apply, variables: Any) -> float:
    """In percent, on the test rows that fill whole batches."""
    size = min(4 * task.rows, len(task.test["targets"]))
    right = total = 0
    for end in range(size, len(task.test["targets"]) + 1, size):
        batch = {name: x[end - size : end] for name, x in task.test.items()}
        answers = np.argmax(apply(variables, batch), -1)[..., None]
        right += np.take_along_axis(batch["targets"], answers, -1).sum()
        total += batch["targets"].sum()
    return float(100 * right / total)


def main() -> None:
    parser = argparse.ArgumentParser(description="Training in few bits, beside rounding and qwix.")
    parser.add_argument("data", type=Path, help="a table of labeled texts, or a folder of images")
    parser.add_argument("--steps", type=int, default=50, help="after twice as many in float")
    parser.add_argument("--contenders", nargs="+", choices=CONTENDERS, default=[*CONTENDERS])
    parser.add_argument("--results", type=Path, default=Path("runs/low_bit_training.json"))
    parser.add_argument("--stored", action="store_true", help="measure nothing, show the results")
    options = parser.parse_args()
    options.results.parent.mkdir(parents=True, exist_ok=True)
    results = Results(options.results, options.data.stem, measures=not options.stored)
    first_steps, steps = range(2 * options.steps), range(2 * options.steps, 3 * options.steps)

    @functools.cache
    def fine_tune() -> tuple[Task, Any]:
        load = low_bit_tasks.load_images if options.data.is_dir() else low_bit_tasks.load_texts
        task = load(options.data)
        return task, train(task, task.module.apply, task.variables, first_steps)

    def measure(start: Start) -> dict[str, float]:
        task, floats = fine_tune()
        apply, variables = start(task, floats)
        accuracy = functools.partial(measure_accuracy, task, jax.jit(apply))
        trained = train(task, apply, variables, steps)
        return {"rounded": accuracy(variables), "trained": accuracy(trained)}

    print("| Bits of weights, activations | Rounded, % | Trained, % |\n|---|---|---|")
    for name in options.contenders:
        key = f"{name}; {options.steps} steps"
        try:
            x = results.look_up(key, functools.partial(measure, CONTENDERS[name]))
        except NotMeasuredError:
            continue
        except jax.errors.JaxRuntimeError as error:  # as for qwix's convolutions in int4 on a CPU
            print(f"| {name} | does not run: {str(error).splitlines()[0]:.100} | |")
            continue
        print(f"| {name} | {x['rounded']:.1f} | {x['trained']:.1f} |")


if __name__ == "__main__":
    plain_errors.run(main)
