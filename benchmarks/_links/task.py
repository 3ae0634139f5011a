"""What all contenders share: packed batches of texts, the first weights of the head, the schedule.

Several texts share a row, so that one shape serves all steps and little of it is padding.  The loss
is a sum over texts divided by the rows: its mean over the learners does not depend on their number.
"""

import functools
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import numpy as np

from ...core import hub
from ...language.config import MINILM
from ...language.hub import minilm
from ...language.texts import data

Batch = dict[str, np.ndarray]
ROWS, WIDTH, SLOTS = 12, 64, 5  # rows of a step over all learners; tokens and most texts of a row
STEPS = 64  # of dense training
PEAK, WARMUP = 2e-4, 0.1  # the learning rate rises to this in that share of a run, then falls to 0
BETAS, WEIGHT_DECAY = (0.9, 0.98), 0.01  # of AdamW


def fetch() -> Path:
    """The folder of the pretrained encoder, for hosts without a way to the hub."""
    minilm.load_minilm(WIDTH)
    return hub.download(minilm.FOLDER, "config.json").parent


def pack(texts: list[tuple[np.ndarray, int]]) -> Batch:
    """Puts each text, tokens and class, into the first row with room for it.

    Returns:
        "ids" and "positions" [rows, WIDTH]; "pool" [rows, SLOTS, WIDTH], which averages the tokens
        of each text; "targets" [rows, SLOTS, classes], one-hot, or zero where there is no text.
    """
    ids, positions = np.zeros((2, len(texts), WIDTH), np.int32)
    pool = np.zeros((len(texts), SLOTS, WIDTH), np.float32)
    targets = np.zeros((len(texts), SLOTS, 1 + max(label for _, label in texts)), np.float32)
    ends, slots = np.zeros((2, len(texts)), int)
    for tokens, label in texts:
        row = np.argmax((ends + len(tokens) <= WIDTH) & (slots < SLOTS))
        span = slice(ends[row], ends[row] + len(tokens))
        ids[row, span], positions[row, span] = tokens, np.arange(len(tokens))
        pool[row, slots[row], span], targets[row, slots[row], label] = 1 / len(tokens), 1
        ends[row], slots[row] = span.stop, slots[row] + 1
    arrays = {"ids": ids, "positions": positions, "pool": pool, "targets": targets}
    return {name: x[slots > 0] for name, x in arrays.items()}


@functools.cache
def read(table: str, split: str) -> Batch:
    """The packed texts of a split; without a table, of generated phrases."""
    rows = data.read_table(table) if table else data.make_phrases(1200)
    tokenizer = minilm.load_minilm(WIDTH).tokenizer
    classes = sorted({row.label for row in rows})
    chosen = [row for row in rows if row.split == split]
    if not chosen:
        raise ValueError(f"{table} has no texts of the split {split}.")
    return pack([(tokenizer.encode(x.text).ids, classes.index(x.label)) for x in chosen])


def draw_batch(rows: Batch, num_learners: int, seed: int, learner: Any, step: int) -> Batch:
    """The rows of a learner in a step, or of a slice of the learners."""
    epoch, place = divmod(step, len(rows["ids"]) // ROWS)
    order = np.random.default_rng([seed, epoch]).permutation(len(rows["ids"]))
    chosen = order[place * ROWS :][:ROWS].reshape(num_learners, -1)[learner]
    return {name: x[chosen] for name, x in rows.items()}


def draw_head(rows: Batch, seed: int) -> np.ndarray:
    """The first weights [size, classes] of the last layer."""
    shape = MINILM.size, rows["targets"].shape[-1]
    return np.random.default_rng(seed).normal(0, 0.02, shape).astype(np.float32)


def learning_rates(steps: int, peak: float) -> np.ndarray:
    """The rate of each step of a run."""
    return np.interp(np.arange(steps), [-1, WARMUP * steps, steps], [0, peak, 0])


def accuracy(logits: Callable[[Batch], Any], rows: Batch) -> float:
    """The share of texts whose class has the largest of ``logits(batch)``."""
    right = sum(
        np.take_along_axis(batch["targets"], np.argmax(logits(batch), -1)[..., None], -1).sum()
        for batch in _in_batches(rows)
    )
    return float(right / rows["targets"].sum())


def _in_batches(rows: Batch) -> Iterator[Batch]:
    for start in range(0, len(rows["ids"]), ROWS):
        parts = {name: x[start : start + ROWS] for name, x in rows.items()}
        yield {
            name: np.pad(x, [(0, ROWS - len(x))] + [(0, 0)] * (x.ndim - 1))
            for name, x in parts.items()
        }
