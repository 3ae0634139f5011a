"""A Transformer of 2.2 million weights that predicts the next token of a text, and its data."""

import lzma
from pathlib import Path
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
import optax

VOCABULARY, CONTEXT = 2048, 64  # tokens
WIDTH, LAYERS, HEAD = 192, 4, 32
ROWS = {"train": 16_000, "dev": 512, "test": 512}  # no row is trained on twice
_LINES = 50  # of a passage, which goes to one split as a whole
_PASSAGES = {"train": 1000, "dev": 100, "test": 100}


def prepare(text: Path, path: Path) -> None:
    """Writes rows [rows, CONTEXT + 1] of byte-pair tokens for each split into an .npz file."""
    from tokenizers import ByteLevelBPETokenizer

    with (lzma.open if text.suffix == ".xz" else open)(text, "rt", encoding="utf-8") as file:
        lines = file.read().splitlines()
    passages = [" ".join(lines[start : start + _LINES]) for start in range(0, len(lines), _LINES)]
    generator = np.random.default_rng(0)
    order = iter(generator.permutation(len(passages)))
    splits = {
        split: [passages[i] for _, i in zip(range(number), order, strict=False)]
        for split, number in _PASSAGES.items()
    }
    tokenizer = ByteLevelBPETokenizer()
    tokenizer.train_from_iterator(splits["train"], VOCABULARY, show_progress=False)

    arrays = {}
    for split, chosen in splits.items():
        tokens = np.array([i for x in tokenizer.encode_batch(chosen) for i in x.ids], np.int32)
        rows = tokens[: len(tokens) - len(tokens) % (CONTEXT + 1)].reshape(-1, CONTEXT + 1)
        if len(rows) < ROWS[split]:
            raise ValueError(f"{text} must have a million words, one sentence in a line.")
        arrays[split] = generator.permutation(rows)[: ROWS[split]]
    np.savez(path, allow_pickle=False, **arrays)


def draw_weights(seed: int) -> dict[str, Any]:
    """The first weights; the embedding is also the output layer."""
    generator = np.random.default_rng(seed)

    def matrix(rows: int, columns: int, deviation: float = WIDTH**-0.5) -> np.ndarray:
        return generator.normal(0, deviation, (rows, columns)).astype(np.float32)

    def layer() -> dict[str, np.ndarray]:
        # What is added to the residual stream starts at half its usual size.
        return {
            "attention_norm": np.ones(WIDTH, np.float32),
            "query_key_value": matrix(WIDTH, 3 * WIDTH),
            "attention_out": matrix(WIDTH, WIDTH, WIDTH**-0.5 / 2),
            "perceptron_norm": np.ones(WIDTH, np.float32),
            "up": matrix(WIDTH, 4 * WIDTH),
            "down": matrix(4 * WIDTH, WIDTH, (4 * WIDTH) ** -0.5 / 2),
        }

    return {
        "embedding": matrix(VOCABULARY, WIDTH),
        "positions": matrix(CONTEXT, WIDTH, 0.02),
        "layers": [layer() for _ in range(LAYERS)],
        "norm": np.ones(WIDTH, np.float32),
    }


def loss(weights: dict[str, Any], rows: jax.Array) -> jax.Array:
    """The mean cross-entropy of the next token in rows [rows, CONTEXT + 1]."""
    x = weights["embedding"][rows[:, :-1]] + weights["positions"][None]
    x = x.reshape(-1, WIDTH)  # [tokens, WIDTH]
    for layer in weights["layers"]:
        x += _attend(_normalize(x, layer["attention_norm"]), layer)
        x += jax.nn.relu(_normalize(x, layer["perceptron_norm"]) @ layer["up"]) @ layer["down"]
    logits = _normalize(x, weights["norm"]) @ weights["embedding"].T
    return optax.softmax_cross_entropy_with_integer_labels(logits, rows[:, 1:].ravel()).mean()


def _attend(x: jax.Array, layer: dict[str, jax.Array]) -> jax.Array:
    projected = (x @ layer["query_key_value"]).reshape(-1, CONTEXT, 3, WIDTH // HEAD, HEAD)
    query, key, value = projected.transpose(2, 0, 3, 1, 4)  # each [rows, heads, CONTEXT, HEAD]
    scores = query @ key.swapaxes(-1, -2) / HEAD**0.5
    attention = jax.nn.softmax(jnp.where(np.tri(CONTEXT, dtype=bool), scores, -1e9))
    return (attention @ value).transpose(0, 2, 1, 3).reshape(-1, WIDTH) @ layer["attention_out"]


def _normalize(x: jax.Array, scale: jax.Array) -> jax.Array:
    return x * jax.lax.rsqrt(jnp.mean(x**2, axis=-1, keepdims=True) + 1e-6) * scale[None]
