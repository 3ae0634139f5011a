"""What all contenders share: batches, first weights, the schedule and the score; in NumPy alone.

There are two kinds of task. A table of labeled texts fine-tunes MiniLM. Several texts share a row,
so that one shape serves all steps and little of it is padding. A plain text trains a perceptron
from scratch to predict the next letter. Either loss is a sum over targets divided by the rows of a
step: its mean over the learners does not depend on their number.
"""

import functools
import lzma
from collections.abc import Callable
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np

Batch = dict[str, np.ndarray]
WIDTH, SLOTS = 64, 5  # tokens and most texts of a row
LETTERS, CONTEXT = 27, 8  # a to z and one sign for all else; letters that predict the next
MINILM_SIZE = 384
BETAS, WEIGHT_DECAY = (0.9, 0.98), 0.01  # of AdamW
SPLITS = "train", "dev", "test"


class Task(NamedTuple):
    """A training, as dense gradients would do it."""

    name: str
    is_fine_tuning: bool
    rows: int  # of a step, over all learners
    steps: int
    warmup: float  # the learning rate rises in this share of a run, then falls to 0
    learning_rate: float  # at which the search for the best one starts


def describe(path: Path) -> Task:
    """The task of a table (.tsv or .csv), or of a plain text."""
    name = path.name.partition(".")[0]
    if path.suffix in (".tsv", ".csv"):
        return Task(name, True, rows=12, steps=64, warmup=0.1, learning_rate=2e-4)
    return Task(name, False, rows=256, steps=1024, warmup=0.05, learning_rate=8e-3)


def prepare(path: Path, folder: Path) -> None:
    """Writes the rows of each split into a folder, where `read` finds them."""
    splits = pack_table(path) if describe(path).is_fine_tuning else _cut_text(path)
    for split, rows in zip(SPLITS, splits, strict=True):
        np.savez(folder / f"{split}.npz", allow_pickle=False, **rows)


def read(folder: str, split: str) -> Batch:
    """The rows that `prepare` wrote."""
    with np.load(Path(folder) / f"{split}.npz") as arrays:
        return dict(arrays)


def fetch() -> Path:
    """The folder of the pretrained encoder, for hosts without a way to the hub."""
    from ...core.models import hub
    from ...language.hub import minilm

    minilm.load_minilm(WIDTH)
    return hub.download(minilm.FOLDER, "config.json").parent


def pack(texts: list[tuple[np.ndarray, int]], num_classes: int) -> Batch:
    """Puts each text, tokens and class, into the first row with room for it.

    Returns:
        "ids" and "positions" [rows, WIDTH]; "pool" [rows, SLOTS, WIDTH], which averages the tokens
        of each text; "targets" [rows, SLOTS, classes], one-hot, or zero where there is no text.
    """
    ids, positions = np.zeros((2, len(texts), WIDTH), np.int32)
    pool = np.zeros((len(texts), SLOTS, WIDTH), np.float32)
    targets = np.zeros((len(texts), SLOTS, num_classes), np.float32)
    ends, slots = np.zeros((2, len(texts)), int)
    for tokens, label in texts:
        row = np.argmax((ends + len(tokens) <= WIDTH) & (slots < SLOTS))
        span = slice(ends[row], ends[row] + len(tokens))
        ids[row, span], positions[row, span] = tokens, np.arange(len(tokens))
        pool[row, slots[row], span], targets[row, slots[row], label] = 1 / len(tokens), 1
        ends[row], slots[row] = span.stop, slots[row] + 1
    arrays = {"ids": ids, "positions": positions, "pool": pool, "targets": targets}
    return {name: x[slots > 0] for name, x in arrays.items()}


def pack_table(path: Path) -> list[Batch]:
    """The splits of a table; without development rows, the last tenth of training stands in."""
    from ...language.hub import minilm
    from ...language.texts import data

    rows = data.read_table(str(path))
    train, dev, test = ([row for row in rows if row.split == split] for split in SPLITS)
    if not dev:
        train, dev = train[: -len(train) // 10], train[-len(train) // 10 :]
    if not train or not test:
        raise ValueError(f"{path} must have texts of the splits train and test.")
    tokenizer = minilm.load_minilm(WIDTH).tokenizer
    classes = sorted({row.label for row in rows})
    return [
        pack([(tokenizer.encode(x.text).ids, classes.index(x.label)) for x in part], len(classes))
        for part in (train, dev, test)
    ]


def _cut_text(path: Path) -> list[Batch]:
    """Windows of letters; stretches of the text go to the splits in turn, and none to two."""
    stretch, sizes = 1000, (1_000_000, 20_000, 20_000)
    with lzma.open(path) if path.suffix == ".xz" else path.open("rb") as file:
        raw = np.frombuffer(file.read(4_000_000).lower(), np.uint8)
    if len(raw) < 100 * stretch:
        raise ValueError(f"{path} must have at least {100 * stretch:,} letters, got {len(raw):,}.")
    is_letter = (raw >= ord("a")) & (raw <= ord("z"))
    text = np.where(is_letter, raw - (ord("a") - 1), 0).astype(np.uint8)
    stretches = text[: len(text) - len(text) % stretch].reshape(-1, stretch)
    turn = np.arange(len(stretches)) % 20
    splits = []
    for belongs, size in zip((turn > 1, turn == 0, turn == 1), sizes, strict=True):
        windows = np.lib.stride_tricks.sliding_window_view(stretches[belongs], CONTEXT + 1, axis=1)
        windows = windows.reshape(-1, CONTEXT + 1)
        windows = windows[np.random.default_rng(0).permutation(len(windows))[:size]]
        targets = np.eye(LETTERS, dtype=np.uint8)[windows[:, -1:]]
        splits.append({"ids": windows[:, :-1], "targets": targets})
    return splits


def draw_batch(task: Task, rows: Batch, num_learners: int, seed: int, step: int) -> Batch:
    """The rows of a step, [learners, rows of each, ...]; empty rows fill up uneven shares."""
    epoch, place = divmod(step, len(rows["ids"]) // task.rows)
    chosen = _shuffle(len(rows["ids"]), seed, epoch)[place * task.rows :][: task.rows]
    filled = _fill({name: x[chosen] for name, x in rows.items()}, num_learners)
    return {
        name: x.reshape(-1, num_learners, *x.shape[1:]).swapaxes(0, 1) for name, x in filled.items()
    }


@functools.lru_cache(maxsize=1)
def _shuffle(number: int, seed: int, epoch: int) -> np.ndarray:
    return np.random.default_rng([seed, epoch]).permutation(number)


def _fill(rows: Batch, multiple: int) -> Batch:
    """Appends rows of zeros, up to a multiple."""
    missing = -len(rows["ids"]) % multiple
    return {name: np.pad(x, [(0, missing)] + [(0, 0)] * (x.ndim - 1)) for name, x in rows.items()}


def draw_weights(task: Task, rows: Batch, seed: int) -> dict[str, np.ndarray]:
    """The first weights that are not pretrained: MiniLM's head, or all of the perceptron."""
    normal = np.random.default_rng(seed).normal
    if task.is_fine_tuning:
        return {"head": normal(0, 0.02, (MINILM_SIZE, rows["targets"].shape[-1])).astype("f4")}
    embedding, hidden = 24, 256
    weights: dict[str, np.ndarray] = {"table": normal(0, 1, (LETTERS, embedding))}
    sizes = CONTEXT * embedding, hidden, hidden, LETTERS
    for layer in range(3):
        weights[f"kernel_{layer}"] = normal(0, sizes[layer] ** -0.5, sizes[layer : layer + 2])
        weights[f"bias_{layer}"] = np.zeros(sizes[layer + 1])
    return {name: x.astype("f4") for name, x in weights.items()}


def predict_letters(weights: Any, ids: Any, relu: Callable[[Any], Any]) -> Any:
    """Logits [rows, 1, LETTERS] of the perceptron, for arrays of JAX and of PyTorch alike."""
    x = weights["table"][ids].reshape(len(ids), -1)
    for layer in range(2):
        x = relu(x @ weights[f"kernel_{layer}"] + weights[f"bias_{layer}"][None])
    return (x @ weights["kernel_2"] + weights["bias_2"][None])[:, None]


def learning_rates(task: Task, steps: int, peak: float) -> np.ndarray:
    """The rate of each step of a run."""
    return np.interp(np.arange(steps), [-1, task.warmup * steps, steps], [0, peak, 0])


def score(task: Task, logits: Callable[[Batch], Any], rows: Batch) -> dict[str, float]:
    """The mean cross-entropy and the accuracy of ``logits(batch)``."""
    from scipy import special

    rows = _fill(rows, task.rows)
    batches = (
        {name: x[start : start + task.rows] for name, x in rows.items()}
        for start in range(0, len(rows["ids"]), task.rows)
    )
    found, targets = np.concatenate([logits(batch) for batch in batches]), rows["targets"]
    right = np.take_along_axis(targets, found.argmax(-1)[..., None], -1)
    return {
        "loss": float(-np.sum(targets * special.log_softmax(found, -1)) / targets.sum()),
        "accuracy": float(right.sum() / targets.sum()),
    }
