"""Compares low-bit QAT recipes for fine-tuning ResNet-18 with float training and qwix.

    pip install qwix
    python benchmarks/quantization/low_bit_fine_tuning.py cifar10
    python benchmarks/quantization/low_bit_fine_tuning.py cifar10 --split test

For each seed the network is first fine-tuned in float. From there every contender takes the same
further steps. The folder has train.npz and test.npz, with uint8 `images` and their `labels`; a
tenth of the first is the development split. Trained weights are kept beside the file of results,
so the last line trains nothing.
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
from gossamer.benchmarks._harness import kept_training, low_bit_tasks, peers, plain_errors
from gossamer.benchmarks._harness.low_bit_tasks import Batch, Task
from gossamer.benchmarks._harness.results import NotMeasuredError, Results

Apply = Callable[[Any, Batch], Any]  # gives logits
Start = Callable[[Task, Any, list[Batch]], tuple[Apply, Any]]  # from float variables and samples

FIRST_RATE, FURTHER_RATE = 5e-4, 2e-4  # peaks of the learning rate
CALIBRATION_BATCHES = 12
SEEDS = 3  # each is judged on another third of a split
TESTED_ROWS = 50  # of a batch


@functools.cache
def load(folder: Path) -> tuple[Task, dict[str, Batch]]:
    task = low_bit_tasks.load_images(folder, tested=None)
    end = len(task.train["targets"]) * 9 // 10
    train, dev = select(task.train, slice(end)), select(task.train, slice(end, None))
    return task, {"train": train, "dev": dev, "test": task.test}


def select(rows: Batch, chosen: Any) -> Batch:
    return {name: x[chosen] for name, x in rows.items()}


def draw_batch(rows: Batch, size: int, seed: int, stage: int, step: int) -> Batch:
    generator = np.random.default_rng([seed, stage, step])
    return select(rows, generator.integers(len(rows["targets"]), size=size))


def in_float(task: Task, variables: Any, samples: list[Batch]) -> tuple[Apply, Any]:
    return task.module.apply, variables


def by_quantize(
    task: Task, variables: Any, samples: list[Batch], *, activation_bits: int, keeps: bool
) -> tuple[Apply, Any]:
    policy = gossamer.low_bits(4, activation_bits, keep=task.keep if keeps else None)
    model = gossamer.quantize(task.module, policy)
    return model.apply, model.from_float(variables, samples[0])


def by_gptq(
    task: Task, variables: Any, samples: list[Batch], *, activation_bits: int
) -> tuple[Apply, Any]:
    options = {"activation_bits": activation_bits, "mixed": False, "keep": task.keep}
    small = gossamer.quantize_pretrained(task.module.apply, variables, samples, **options)
    return small.apply, gossamer.trainable(small.params)


def by_qwix(task: Task, variables: Any, samples: list[Batch]) -> tuple[Apply, Any]:
    if (qwix := peers.find("qwix")) is None:
        raise NotMeasuredError("qwix")
    rule = qwix.QtRule(weight_qtype="int4", act_qtype="int4", **task.qwix_rule)
    return qwix.quantize_model(task.module, qwix.QtProvider([rule])).apply, variables


# "w4a8" has weights of 4 bits and activations of 8; "blocks" keeps the first and last layer float.
CONTENDERS: dict[str, Start] = {
    "float": in_float,
    "w4a4": functools.partial(by_quantize, activation_bits=4, keeps=False),
    "w4a4-blocks": functools.partial(by_quantize, activation_bits=4, keeps=True),
    "w4a8-blocks": functools.partial(by_quantize, activation_bits=8, keeps=True),
    "gptq-w4a4-blocks": functools.partial(by_gptq, activation_bits=4),
    "gptq-w4a8-blocks": functools.partial(by_gptq, activation_bits=8),
    "qwix-w4a4-blocks": by_qwix,
}


def cross_entropy(apply: Apply, variables: Any, batch: Batch) -> jax.Array:
    return optax.softmax_cross_entropy(apply(variables, batch), batch["targets"]).mean()


def fine_tune(options: argparse.Namespace, name: str, seed: int) -> tuple[Apply, Any]:
    task, splits = load(options.images)
    first_batch, further_batch = (
        functools.partial(draw_batch, splits["train"], task.rows, seed, stage) for stage in (0, 1)
    )

    def path(name: str, steps: int) -> Path:
        folder = options.results.with_suffix(".weights")
        return folder / f"{options.images.name}-{name}-{steps}-{seed}.npz"

    steps, float_loss = options.steps, functools.partial(cross_entropy, task.module.apply)
    train = kept_training.build(float_loss, FIRST_RATE, 2 * steps)
    floats = train(task.variables, first_batch, path("start", 2 * steps))
    samples = [first_batch(step) for step in range(CALIBRATION_BATCHES)]
    apply, variables = CONTENDERS[name](task, floats, samples)
    train = kept_training.build(functools.partial(cross_entropy, apply), FURTHER_RATE, steps)
    return apply, train(variables, further_batch, path(name, steps))


def measure(options: argparse.Namespace, name: str, seed: int) -> dict[str, float]:
    """Returns the accuracy in percent and the loss, on the seed's rows that fill whole batches."""
    apply, variables = fine_tune(options, name, seed)
    rows = select(load(options.images)[1][options.split], slice(seed, None, SEEDS))
    predict, ends = jax.jit(apply), range(TESTED_ROWS, len(rows["targets"]) + 1, TESTED_ROWS)
    batches = (select(rows, slice(end - TESTED_ROWS, end)) for end in ends)
    logits = np.concatenate([predict(variables, batch) for batch in batches])
    targets = rows["targets"][: len(logits)]
    return {
        "accuracy": float(100 * np.mean(logits.argmax(-1) == targets.argmax(-1))),
        "loss": float(optax.softmax_cross_entropy(logits, targets).mean()),
    }


def main() -> None:
    parser = argparse.ArgumentParser(description="ResNet-18, fine-tuned in few bits.")
    parser.add_argument("images", type=Path, help="a folder with train.npz and test.npz")
    parser.add_argument("--steps", type=int, default=100, help="after twice as many in float")
    parser.add_argument("--seeds", type=int, default=SEEDS, choices=range(1, SEEDS + 1))
    parser.add_argument("--split", choices=("dev", "test"), default="dev")
    parser.add_argument("--contenders", nargs="+", choices=CONTENDERS, default=[*CONTENDERS])
    parser.add_argument("--results", type=Path, default=Path("runs/low_bit_fine_tuning.json"))
    parser.add_argument("--stored", action="store_true", help="measure nothing, show the results")
    options = parser.parse_args()
    options.results.parent.mkdir(parents=True, exist_ok=True)
    results = Results(options.results, options.images.name, measures=not options.stored)

    def look_up(name: str, seed: int) -> dict[str, float]:
        key = f"{name}; {options.steps} steps; {options.split}; seed {seed}"
        return results.look_up(key, functools.partial(measure, options, name, seed))

    print("| | Loss | Accuracy, % | Points behind float | for each seed |\n|---|---|---|---|---|")
    for name in options.contenders:
        try:
            pairs = [(look_up("float", seed), look_up(name, seed)) for seed in range(options.seeds)]
        except NotMeasuredError:
            continue
        except jax.errors.JaxRuntimeError as error:  # as for qwix's convolutions in int4 on a CPU
            print(f"| {name} | does not run: {str(error).splitlines()[0]:.100} | | | |")
            continue
        loss, accuracy = (np.mean([own[key] for _, own in pairs]) for key in ("loss", "accuracy"))
        behind = [of_float["accuracy"] - own["accuracy"] for of_float, own in pairs]
        by_seed = ", ".join(f"{x:.1f}" for x in behind)
        print(f"| {name} | {loss:.3f} | {accuracy:.1f} | {np.mean(behind):.1f} | {by_seed} |")


if __name__ == "__main__":
    plain_errors.run(main)
