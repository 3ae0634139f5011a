"""Unlike networks to train from scratch, each with its data.

    tiny to large        Transformers for the next token of a text with a sentence in each line
    corpora              the tiny Transformer for the next byte, from a folder with a .txt file for
                         each site
    mixer                an MLP-Mixer for CIFAR-10, from a folder with train.npz and test.npz,
                         which hold `images` [number, 32, 32, 3] of uint8 and `labels`
    lstm                 an LSTM for the next letter in the column `target` of a table with `split`

An example is one row of integers. Hidden matrices are those under "layers".
"""

import csv
import functools
from collections.abc import Callable
from pathlib import Path
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import optax

from ...core.files import whole_file
from . import transformer

Splits = dict[str, np.ndarray]  # the rows of "train", "dev" and "test"


class Task(NamedTuple):
    """A network and its data."""

    read_rows: Callable[[Path], Splits]
    draw_weights: Callable[[int], Any]  # from a seed
    # Of weights and rows. Large frozen arrays go into a `jax.tree_util.Partial`, not a closure.
    loss: Callable[[Any, jax.Array], jax.Array]
    batch: int  # rows of a step, over all nodes
    accuracy: Callable[[Any, jax.Array], jax.Array] | None = None  # of a classifier


def load_rows(name: str, data: Path, folder: Path) -> Splits:
    """Returns the rows of a task, which are kept in a folder for the next time."""
    path = folder / f"{data.name.partition('.')[0]}-{name}.npz"
    if not path.exists():
        splits = TASKS[name].read_rows(data)
        with whole_file.draft(path) as draft, draft.open("wb") as file:
            np.savez(file, allow_pickle=False, **splits)
    with np.load(path) as arrays:
        return dict(arrays)


def _draw_matrix(generator: np.random.Generator, rows: int, columns: int) -> np.ndarray:
    return generator.normal(0, rows**-0.5, (rows, columns)).astype(np.float32)


def _read_images(folder: Path) -> Splits:
    """A row has the 16 patches of 8 x 8 x 3 pixels, and then the label."""

    def read(split: str) -> np.ndarray:
        with np.load(folder / f"{split}.npz") as arrays:
            patches = arrays["images"].reshape(-1, 4, 8, 4, 8, 3).swapaxes(2, 3).reshape(-1, 3072)
            rows = np.column_stack([patches, arrays["labels"].astype(np.uint8)])
        return np.random.default_rng(0).permutation(rows)

    development, training = np.split(read("train"), [5000])
    return {"train": training, "dev": development, "test": read("test")}


def _draw_mixer(seed: int, width: int = 32) -> Any:
    matrix = functools.partial(_draw_matrix, np.random.default_rng(seed))
    ones = np.ones(width, np.float32)

    def layer() -> dict[str, np.ndarray]:
        return {
            "patches_norm": ones,
            "patches": matrix(16, 16) / 2,
            "perceptron_norm": ones,
            "up": matrix(width, 4 * width),
            "down": matrix(4 * width, width) / 2,
        }

    layers = [layer(), layer()]
    return {"embedding": matrix(192, width), "layers": layers, "head": matrix(width, 10) / 2}


def _mixer_logits(weights: Any, rows: jax.Array) -> jax.Array:
    pixels = rows[:, :-1].reshape(-1, 192) / 64 - 2
    x = pixels @ weights["embedding"]  # [rows * patches, width]
    by_image = len(rows), 16, -1
    for layer in weights["layers"]:
        normalized = transformer.normalize(x, layer["patches_norm"]).reshape(by_image)
        x += jnp.einsum("npw,pq->nqw", normalized, layer["patches"]).reshape(x.shape)
        normalized = transformer.normalize(x, layer["perceptron_norm"])
        x += jax.nn.relu(normalized @ layer["up"]) @ layer["down"]
    return jax.nn.standardize(x.reshape(by_image).mean(axis=1)) @ weights["head"]


def _mixer_loss(weights: Any, rows: jax.Array) -> jax.Array:
    logits = _mixer_logits(weights, rows)
    return optax.softmax_cross_entropy_with_integer_labels(logits, rows[:, -1].astype(int)).mean()


def _mixer_accuracy(weights: Any, rows: jax.Array) -> jax.Array:
    return jnp.mean(_mixer_logits(weights, rows).argmax(axis=1) == rows[:, -1])


def _read_letters(table: Path, length: int = 33) -> Splits:
    """A row has bytes of UTF-8."""
    with table.open(encoding="utf-8", newline="") as file:
        records = list(csv.DictReader(file, delimiter="\t", quoting=csv.QUOTE_NONE))

    def read(split: str) -> np.ndarray:
        text = " ".join(x["target"] for x in records if x["split"] == split).encode()
        return np.frombuffer(text, np.uint8, len(text) // length * length).reshape(-1, length)

    return {split: read(split) for split in ("train", "dev", "test")}


def _draw_lstm(seed: int, width: int = 64) -> Any:
    matrix = functools.partial(_draw_matrix, np.random.default_rng(seed))
    layer = {
        "input": matrix(width // 2, 4 * width),
        "recurrent": matrix(width, 4 * width),
        "bias": np.zeros(4 * width, np.float32),
    }
    embedding = 16 * matrix(256, width // 2)  # with a variance of 1
    return {"embedding": embedding, "layers": [layer], "head": matrix(width, 256)}


def _lstm_loss(weights: Any, rows: jax.Array) -> jax.Array:
    letters, (layer,) = rows.T.astype(int), weights["layers"]  # [time, rows]

    def step(state: Any, inputs: jax.Array) -> tuple[Any, jax.Array]:
        cell, output = state
        gates = inputs + output @ layer["recurrent"] + layer["bias"][None]
        write, keep, show, candidate = jnp.split(gates, 4, axis=1)
        cell = jax.nn.sigmoid(keep + 1) * cell + jax.nn.sigmoid(write) * jnp.tanh(candidate)
        output = jax.nn.sigmoid(show) * jnp.tanh(cell)
        return (cell, output), output

    zeros = jnp.zeros((len(rows), len(layer["recurrent"])))
    inputs = weights["embedding"][letters[:-1]] @ layer["input"]
    logits = jax.lax.scan(step, (zeros, zeros), inputs)[1] @ weights["head"]
    return optax.softmax_cross_entropy_with_integer_labels(logits, letters[1:]).mean()


def _read_corpora(folder: Path, length: int = 33) -> Splits:
    """A row has bytes of UTF-8, and then the number of its corpus. All get equally many rows."""
    texts = [path.read_bytes() for path in sorted(folder.glob("*.txt"))]
    if not texts:
        raise ValueError(f"{folder} must be a folder with a .txt file for each site.")
    num_rows = min(map(len, texts)) // length
    splits: dict[str, list[np.ndarray]] = {"dev": [], "test": [], "train": []}
    for number, text in enumerate(texts):
        rows = np.frombuffer(text, np.uint8, num_rows * length).reshape(num_rows, length)
        rows = np.column_stack([rows.astype(np.int32), np.full(num_rows, number, np.int32)])
        parts = np.split(rows, [num_rows // 40, num_rows // 20])
        for split, part in zip(splits.values(), parts, strict=True):
            split.append(part)
    return {name: np.concatenate(parts) for name, parts in splits.items()}


def _corpus_loss(weights: Any, rows: jax.Array) -> jax.Array:
    return transformer.loss(weights, rows[:, :-1])


def _transformer(name: str, batch: int) -> Task:
    size = transformer.SIZES[name]
    read_rows = functools.partial(transformer.read_rows, size=size)
    draw_weights = functools.partial(transformer.draw_weights, size=size)
    return Task(read_rows, draw_weights, transformer.loss, batch)


TASKS = {
    "tiny": _transformer("tiny", 16),
    "small": _transformer("small", 24),
    "tiny_large_batch": _transformer("tiny", 64),
    "medium": _transformer("medium", 128),
    "large": _transformer("large", 28),
    "corpora": _transformer("tiny", 16)._replace(read_rows=_read_corpora, loss=_corpus_loss),
    "mixer": Task(_read_images, _draw_mixer, _mixer_loss, 64, _mixer_accuracy),
    "lstm": Task(_read_letters, _draw_lstm, _lstm_loss, 32),
}
