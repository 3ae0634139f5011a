"""A Transformer that predicts the next token of a text, in four sizes, and its data."""

import lzma
from pathlib import Path
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import optax


class Size(NamedTuple):
    """The dimensions of a model, and of its data."""

    vocabulary: int
    context: int  # tokens of a row
    width: int
    layers: int
    training_rows: int  # no row is trained on twice


SIZES = {
    "tiny": Size(320, 32, 32, 2, 22_400),  # 45,000 weights
    "small": Size(512, 64, 64, 2, 33_600),  # 164,000
    "medium": Size(1024, 64, 128, 3, 192_000),  # 850,000
    "large": Size(2048, 64, 192, 3, 156_800),  # 2.1 million
}
HEAD = 32  # features of a head of attention
_LINES = 50  # of a passage, which goes to one split as a whole
_HELD_OUT_PASSAGES = 200  # for development, and as many for the test
_TOKENIZER_PASSAGES = 1000  # of the training split


def read_rows(text: Path, size: Size) -> dict[str, np.ndarray]:
    """Returns rows [rows, context + 1] of byte-pair tokens for "train", "dev" and "test"."""
    from tokenizers import ByteLevelBPETokenizer

    with (lzma.open if text.suffix == ".xz" else open)(text, "rt", encoding="utf-8") as file:
        lines = file.read().splitlines()
    generator = np.random.default_rng(0)
    starts = generator.permutation(range(0, len(lines), _LINES))
    passages = [" ".join(lines[start : start + _LINES]) for start in starts]
    held_out, training = passages[: 2 * _HELD_OUT_PASSAGES], passages[2 * _HELD_OUT_PASSAGES :]
    tokenizer = ByteLevelBPETokenizer()
    tokenizer.train_from_iterator(
        training[:_TOKENIZER_PASSAGES], size.vocabulary, show_progress=False
    )

    def draw_rows(passages: list[str], num_rows: int) -> np.ndarray:
        tokens, length = [], size.context + 1
        for number, passage in enumerate(passages):
            if number >= _HELD_OUT_PASSAGES and len(tokens) >= num_rows * length:
                break
            tokens += tokenizer.encode(passage).ids
        if len(tokens) < num_rows * length:
            raise ValueError(
                f"{text} is too short for {size.training_rows * size.context:,} tokens of training "
                f"and {2 * _HELD_OUT_PASSAGES * _LINES:,} lines that are held out."
            )
        rows = np.array(tokens[: len(tokens) - len(tokens) % length], np.int32).reshape(-1, length)
        return generator.permutation(rows)[:num_rows]

    return {
        "train": draw_rows(training, size.training_rows),
        "dev": draw_rows(held_out[::2], 512),  # few, since they are read all along a training
        "test": draw_rows(held_out[1::2], 2048),
    }


def draw_weights(seed: int, size: Size = SIZES["large"]) -> dict[str, Any]:
    """The first weights."""
    generator, width = np.random.default_rng(seed), size.width

    def matrix(rows: int, columns: int, deviation: float = width**-0.5) -> np.ndarray:
        return generator.normal(0, deviation, (rows, columns)).astype(np.float32)

    def layer() -> dict[str, np.ndarray]:
        # What is added to the residual stream starts at half its usual size.
        return {
            "attention_norm": np.ones(width, np.float32),
            "query_key_value": matrix(width, 3 * width),
            "attention_out": matrix(width, width, width**-0.5 / 2),
            "perceptron_norm": np.ones(width, np.float32),
            "up": matrix(width, 4 * width),
            "down": matrix(4 * width, width, (4 * width) ** -0.5 / 2),
        }

    return {
        "embedding": matrix(size.vocabulary, width, 1.0),
        "layers": [layer() for _ in range(size.layers)],
        "norm": np.ones(width, np.float32),
        "head": matrix(width, size.vocabulary, width**-0.5 / 2),
    }


def loss(weights: dict[str, Any], rows: jax.Array) -> jax.Array:
    """The mean cross-entropy of the next token in rows [rows, context + 1]."""
    context = rows.shape[1] - 1
    x = weights["embedding"][rows[:, :-1].ravel()]  # [tokens, width]
    for layer in weights["layers"]:
        x += _attend(x, layer, context)
        x += jax.nn.relu(_project(x, layer["perceptron_norm"], layer["up"])) @ layer["down"]
    logits = _project(x, weights["norm"], weights["head"])
    return optax.softmax_cross_entropy_with_integer_labels(logits, rows[:, 1:].ravel()).mean()


def _attend(x: jax.Array, layer: dict[str, jax.Array], context: int) -> jax.Array:
    width = x.shape[-1]
    projected = _project(x, layer["attention_norm"], layer["query_key_value"])
    projected = projected.reshape(-1, context, 3, width // HEAD, HEAD)
    query, key, value = projected.transpose(2, 0, 3, 1, 4)  # each [rows, heads, context, HEAD]
    scores = query @ key.swapaxes(-1, -2) / HEAD**0.5
    attention = jax.nn.softmax(scores + causal_biases(width // HEAD, context)[None])
    return (attention @ value).transpose(0, 2, 1, 3).reshape(-1, width) @ layer["attention_out"]


def causal_biases(num_heads: int, context: int) -> np.ndarray:
    """[heads, context, context]: hides the future, and tells positions apart as ALiBi does."""
    distances = np.subtract.outer(np.arange(context), np.arange(context))
    slopes = np.geomspace(1 / 2, 1 / context, num_heads, endpoint=False)
    return np.where(distances >= 0, -slopes[:, None, None] * distances, -1e9).astype(np.float32)


def _project(x: jax.Array, scale: jax.Array, matrix: jax.Array) -> jax.Array:
    """``normalize(x, scale) @ matrix``; the gradient of a scale in the matrix costs a CPU less."""
    return normalize(x, jnp.ones_like(scale)) @ (scale[:, None] * matrix)


def normalize(x: jax.Array, scale: jax.Array) -> jax.Array:
    """RMSNorm of [rows, width]."""
    return x * jax.lax.rsqrt(jnp.mean(x**2, axis=-1, keepdims=True) + 1e-6) * scale[None]
