"""Compares low-bit QAT of a Transformer from scratch with float training and qwix.

    pip install qwix
    python benchmarks/quantization/low_bit_pretraining.py english-books.txt.xz
    python benchmarks/quantization/low_bit_pretraining.py english-books.txt.xz --split test

It has 2.5 million weights and predicts bytes. A seed gives all contenders the same first weights
and batches. The last two twentieths of the text are the development and the test split. Trained
weights are kept beside the file of results, so the last line trains nothing.
"""

import argparse
import functools
import lzma
from collections.abc import Callable
from pathlib import Path
from typing import Any

import jax
import numpy as np
import optax

import gossamer
from gossamer.benchmarks._harness import kept_training, peers, plain_errors, plain_transformer
from gossamer.benchmarks._harness.results import NotMeasuredError, Results

MODEL = plain_transformer.Transformer(vocabulary=256, width=256, layers=3)
ROWS, TIME = 4, 64  # of a batch
TESTED_BATCHES = 256
LEARNING_RATE = 2e-3


def by_gossamer(weight_bits: int, activation_bits: int, keep: str | None = None) -> Any:
    return gossamer.quantize(MODEL, gossamer.low_bits(weight_bits, activation_bits, keep=keep))


def by_qwix() -> Any:
    if (qwix := peers.find("qwix")) is None:
        raise NotMeasuredError("qwix")
    layers = plain_transformer.DENSE_LAYERS
    rule = qwix.QtRule(module_path=layers, weight_qtype="int4", act_qtype="int4", tile_size=32)
    return qwix.quantize_model(MODEL, qwix.QtProvider([rule]))


# "w4a8" has weights of 4 bits and activations of 8; "blocks" keeps tables and head in float.
CONTENDERS: dict[str, Callable[[], Any]] = {
    "float": lambda: MODEL,
    "w4a4": functools.partial(by_gossamer, 4, 4),
    "w4a4-blocks": functools.partial(by_gossamer, 4, 4, plain_transformer.TABLES_AND_HEAD),
    "w4a8": functools.partial(by_gossamer, 4, 8),
    "qwix-w4a4-blocks": by_qwix,
}


@functools.cache
def read_splits(path: Path) -> dict[str, np.ndarray]:
    content = lzma.decompress(path.read_bytes()) if path.suffix == ".xz" else path.read_bytes()
    text = np.frombuffer(content, np.uint8)
    parts = np.split(text, [len(text) * 18 // 20, len(text) * 19 // 20])
    return dict(zip(("train", "dev", "test"), parts, strict=True))


def draw_batch(text: np.ndarray, seed: int, step: int) -> np.ndarray:
    starts = np.random.default_rng([seed, step]).integers(len(text) - TIME, size=(ROWS, 1))
    return text[starts + np.arange(TIME + 1)].astype(np.int32)


@functools.cache
def compile_contender(name: str, steps: int) -> tuple[Any, Any, kept_training.Train]:
    """Returns the functions that initialize it, give its loss, and train it."""
    model = CONTENDERS[name]()

    def loss(variables: Any, batch: jax.Array) -> jax.Array:
        logits = model.apply(variables, batch[:, :-1])
        return optax.softmax_cross_entropy_with_integer_labels(logits, batch[:, 1:]).mean()

    return jax.jit(model.init), jax.jit(loss), kept_training.build(loss, LEARNING_RATE, steps)


def measure_loss(options: argparse.Namespace, name: str, seed: int) -> float:
    """In nats for a byte, after training."""
    init, loss, train = compile_contender(name, options.steps)
    splits = read_splits(options.text)
    run = f"{options.text.name}-{name}-{options.steps}-{seed}.npz"
    variables = train(
        init(jax.random.key(seed), np.zeros((ROWS, TIME), np.int32)),
        functools.partial(draw_batch, splits["train"], seed),
        options.results.with_suffix(".weights") / run,
    )
    batches = (draw_batch(splits[options.split], 0, step) for step in range(TESTED_BATCHES))
    return float(np.mean([loss(variables, batch) for batch in batches]))


def main() -> None:
    parser = argparse.ArgumentParser(description="A Transformer from scratch, in few bits.")
    parser.add_argument("text", type=Path, help="a long text, plain or packed by xz")
    parser.add_argument("--steps", type=int, default=2000)
    parser.add_argument("--seeds", type=int, default=3)
    parser.add_argument("--split", choices=("dev", "test"), default="dev")
    parser.add_argument("--contenders", nargs="+", choices=CONTENDERS, default=[*CONTENDERS])
    parser.add_argument("--results", type=Path, default=Path("runs/low_bit_pretraining.json"))
    parser.add_argument("--stored", action="store_true", help="measure nothing, show the results")
    options = parser.parse_args()
    options.results.parent.mkdir(parents=True, exist_ok=True)
    results = Results(options.results, options.text.name, measures=not options.stored)

    def look_up(name: str, seed: int) -> float:
        key = f"{name}; {options.steps} steps; {options.split}; seed {seed}"
        return results.look_up(key, functools.partial(measure_loss, options, name, seed))

    print("| | Loss | Above float, % | for each seed |\n|---|---|---|---|")
    for name in options.contenders:
        try:
            pairs = [(look_up("float", seed), look_up(name, seed)) for seed in range(options.seeds)]
        except NotMeasuredError:
            continue
        in_float, losses = np.transpose(pairs)
        excess = 100 * (losses / in_float - 1)
        by_seed = ", ".join(f"{x:.1f}" for x in excess)
        print(f"| {name} | {losses.mean():.3f} | {excess.mean():.1f} | {by_seed} |")


if __name__ == "__main__":
    plain_errors.run(main)
