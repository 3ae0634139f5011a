"""The options that runs of Whisper and Parakeet share; without JAX, for quick help."""

from dataclasses import dataclass
from typing import Annotated, Any, Literal

import tyro

from ...core import spellings
from ...core.files.table_rules import CURRENT_RULES, TableRules
from .field_checks import check_ranges


@dataclass(frozen=True)
class FineTuningData:
    """Training data and batching."""

    corpus: Annotated[str, spellings.DATA] = "prompts"
    """Manifest of recordings of up to 30 s each, or a bundled set of telephone prompts (`prompts`
    or `italian`)."""
    language: str | None = None
    """Language code for recordings whose manifest states none, or one that the model lacks. By
    default, Whisper detects the language."""
    on_error: Literal["raise", "skip"] = "raise"
    """Whether an unusable manifest line raises an error or is skipped with a warning."""
    batch_seconds: float = 36.0
    """Global batch size in seconds of audio, summed over all replicas. Each replica gets at least
    one padded recording."""
    windows: tuple[float, ...] = (3.0, 4.5, 7.0, 14.0, 30.0)
    """Durations in seconds that audio is padded to. The training step is compiled once per
    duration. Recordings longer than the last duration are excluded from training."""
    join_probability: float = 0.03
    """Probability of concatenating a recording with others into a longer example. This keeps
    Whisper from learning to stop transcribing early."""
    table_rules: tyro.conf.Suppress[TableRules] = CURRENT_RULES
    """Version of the manifest parsing rules. A run keeps the version that it started with."""
    whole_recordings: tyro.conf.Suppress[bool] = True
    """Whether concatenated files and MP3 files are read to the end. A run keeps the setting that it
    started with."""


@dataclass(frozen=True)
class FineTuningOptimizer:
    """AdamW with a one-cycle schedule and gradient clipping by global norm."""

    epochs: float = 2.0
    """Number of training epochs, extended if necessary to reach 50 steps."""
    steps: int | None = None
    """Number of training steps. Overrides `epochs`."""
    peak_learning_rate: Annotated[float | None, spellings.LEARNING_RATE] = None
    """Peak learning rate. Defaults to 1e-3 for LoRA adapters and 3e-5 for full fine-tuning."""
    warmup: float = 0.1
    """Fraction of the training steps used for learning rate warm-up."""
    weight_decay: float = 0.0
    """Decoupled weight decay, applied to the weight matrices."""
    clip_norm: float = 1.0
    """Maximum global gradient norm. Larger gradients are scaled down."""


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
