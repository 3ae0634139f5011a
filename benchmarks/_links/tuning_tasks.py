"""Short fine-tuning tasks, of all weights and of LoRA adapters, for a Transformer and for MiniLM.

A task's weights are those that it trains; its loss holds the frozen ones.
"""

import csv
import functools
import lzma
import re
from pathlib import Path
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
import optax
from jax.tree_util import Partial

from ...core.jax_tools import trees
from . import jax_model, simulation, task, transformer
from .scratch_tasks import Splits, Task
from .tunable import Hyperparameters

RANK = 8
_SIZE = transformer.Size(vocabulary=256, context=32, width=64, layers=2, training_rows=48_000)
_BATCH = 32
_PRETRAINING = simulation.Run("novels", "dense_adamw", Hyperparameters(0.008, 0.1, 3), 1500)


@functools.cache
def pretrain(novels: Path) -> Any:
    """Returns the weights of a Transformer that AdamW has trained on the bytes of a text."""
    with (lzma.open if novels.suffix == ".xz" else open)(novels, "rb") as file:
        rows = _cut_rows(file.read(_SIZE.training_rows * (_SIZE.context + 1)))
    draw_weights = functools.partial(transformer.draw_weights, size=_SIZE)
    pretraining = Task(lambda _: {"train": rows}, draw_weights, transformer.loss, _BATCH)
    return simulation.train(_PRETRAINING, pretraining, {"train": rows})[0]


def tune_all_weights(base: Any, column: str) -> Task:
    """Returns the task of fine-tuning `base` on the texts in a column of a table."""
    read_rows = functools.partial(_read_column, column=column)
    return Task(read_rows, lambda seed: base, transformer.loss, _BATCH)


def tune_adapters(base: Any, column: str) -> Task:
    """Like `tune_all_weights`, with adapters for the hidden matrices."""
    names = [name for name, x in _by_name(base).items() if x.ndim == 2 and "layers" in name]

    draw_weights = functools.partial(_draw_adapters, base, names)
    read_rows = functools.partial(_read_column, column=column)
    return Task(read_rows, draw_weights, Partial(_adapted_loss, base), _BATCH)


def tune_minilm(table: Path) -> Task:
    """Returns the task of classifying a table's texts, with adapters for queries and values.

    A row of the task is the index of a row of `task.pack`, which holds about five short texts.
    """
    from ...language.hub import minilm

    encoder = minilm.load_minilm(task.WIDTH).params
    splits = task.pack_table(table)
    packed = jax.tree.map(lambda *parts: jnp.concatenate(parts), *splits)
    ends = np.cumsum([len(split["ids"]) for split in splits])
    parts = np.split(np.arange(ends[-1])[:, None], ends[:-1])
    indices: Splits = dict(zip(task.SPLITS, parts, strict=True))
    names = [name for name in _by_name(encoder) if re.search("(query|value)/kernel$", name)]

    def draw_weights(seed: int) -> Any:
        head = task.draw_weights(task.describe(table), splits[0], seed)
        return head | {"adapters": _draw_adapters(encoder, names, seed)}

    return Task(lambda _: indices, draw_weights, Partial(_minilm_loss, encoder, packed), 4)


def _adapted_loss(base: Any, adapters: Any, rows: jax.Array) -> jax.Array:
    return transformer.loss(_merge(base, adapters), rows)


def _minilm_loss(encoder: Any, packed: Any, weights: Any, rows: jax.Array) -> jax.Array:
    batch = jax.tree.map(lambda x: x[rows[:, 0]], packed)
    params = {"encoder": _merge(encoder, weights["adapters"]), "head": weights["head"]}
    losses = optax.softmax_cross_entropy(jax_model.logits(params, batch), batch["targets"])
    # A fixed divisor makes the mean of the nodes' losses that of the batch.
    texts_per_row = packed["targets"].sum() / len(packed["targets"])
    return losses.sum() / (len(rows) * texts_per_row)


def _by_name(tree: Any) -> dict[str, Any]:
    return {trees.join(path): x for path, x in jax.tree.leaves_with_path(tree)}


def _draw_adapters(base: Any, names: list[str], seed: int) -> dict[str, Any]:
    """Returns a random and a zero factor for each named matrix, as in LoRA's paper."""
    generator, matrices = np.random.default_rng(seed), _by_name(base)
    adapters = {}
    for name in names:
        rows, columns = matrices[name].shape
        down = generator.normal(0, rows**-0.5, (rows, RANK)).astype(np.float32)
        adapters[name] = {"lora_a": down, "lora_b": np.zeros((RANK, columns), np.float32)}
    return adapters


def _merge(base: Any, adapters: dict[str, Any]) -> Any:
    def merge(path: Any, weight: jax.Array) -> jax.Array:
        factors = adapters.get(trees.join(path))
        return weight + factors["lora_a"] @ factors["lora_b"] if factors else weight

    return jax.tree.map_with_path(merge, base)


def _cut_rows(text: bytes) -> np.ndarray:
    length = _SIZE.context + 1
    rows = np.frombuffer(text, np.uint8, len(text) // length * length).reshape(-1, length)
    return rows.astype(np.int32)


def _read_column(table: Path, column: str) -> Splits:
    with table.open(encoding="utf-8", newline="") as file:
        records = list(csv.DictReader(file, delimiter="\t", quoting=csv.QUOTE_NONE))
    if not records or not {column, "split"} <= records[0].keys():
        raise ValueError(f'{table} must have the columns "{column}" and "split"; see `--column`.')
    return {
        split: _cut_rows(" ".join(x[column] for x in records if x["split"] == split).encode())
        for split in ("train", "dev", "test")
    }
