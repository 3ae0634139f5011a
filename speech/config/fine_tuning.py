"""The options that runs of Whisper and Parakeet share; without JAX, for quick help."""

from dataclasses import dataclass
from typing import Annotated, Any, Literal

import tyro

from ...core import spellings
from ...core.files.table_rules import CURRENT_RULES, TableRules
from .field_checks import check_ranges


@dataclass(frozen=True)
class FineTuningData:
    """Recordings and their batches."""

    corpus: Annotated[str, spellings.RECORDINGS] = "prompts"
    """A list of recordings of up to 30 s, or bundled telephone prompts: `prompts`, `italian`."""
    language: str | None = None
    """Code of the language of rows without a column `language`; by default Whisper detects it."""
    on_error: Literal["raise", "skip"] = "raise"
    """Raise an error for an unusable line of the list, or skip it with a warning."""
    batch_seconds: float = 36.0
    """Audio of a batch, over all learners; each learner gets at least one window."""
    windows: tuple[float, ...] = (3.0, 4.5, 7.0, 14.0, 30.0)
    """Seconds to which audio is padded; each is compiled once. Recordings longer than the last are
    not trained on."""
    join_probability: float = 0.03
    """Probability that a recording begins a longer one of several, which keeps Whisper from
    learning that speech ends soon."""
    table_rules: tyro.conf.Suppress[TableRules] = CURRENT_RULES
    """Edition of the rules by which the list is read; a run keeps the one that it began with."""
    whole_recordings: tyro.conf.Suppress[bool] = True
    """Whether joined files and MP3 files are read to their end; not in runs up to release 0.6.0."""


@dataclass(frozen=True)
class FineTuningOptimizer:
    """AdamW under a one-cycle schedule, gradients clipped by their global norm."""

    epochs: float = 2.0
    """Passes over the training recordings; a run takes at least 50 steps."""
    steps: int | None = None
    """Training steps, instead of `epochs`."""
    peak_learning_rate: Annotated[float | None, spellings.LEARNING_RATE] = None
    """By default 1e-3 for adapters and 3e-5 for all weights."""
    warmup: float = 0.1
    """Fraction of the steps in which the learning rate rises to its peak."""
    weight_decay: float = 0.0
    """Decoupled weight decay of the matrices."""
    clip_norm: float = 1.0
    """Largest gradient norm; larger gradients are scaled down."""


def check_fine_tuning(run: Any) -> None:
    """Refuses what is out of range of the options that Whisper's and Parakeet's runs share."""
    check_ranges(
        run,
        positive=(
            "data.batch_seconds",
            "optimizer.epochs",
            "optimizer.steps",
            "optimizer.peak_learning_rate",
            "optimizer.clip_norm",
            "interpolation",
            "log_every",
            "checkpoint_every",
        ),
        at_least_0=("rank", "validate_every", "seed"),
        fractions=("interpolation", "data.join_probability", "optimizer.warmup"),
    )
    windows = run.data.windows
    if not windows or not all(1 <= seconds <= 30 for seconds in windows):
        raise ValueError(f"`data.windows` must lie between 1 and 30 s, got {windows}.")
    run.augmentation.check()
    run.label_noise.check()
