"""Configuration of a run that fine-tunes Whisper; without JAX, for quick help."""

from dataclasses import dataclass, field
from pathlib import Path
from typing import Annotated, Any, Literal

import tyro

from ...core.files.table_rules import CURRENT_RULES, TableRules
from .field_checks import check_ranges
from .run import (
    AugmentationConfig,
    CompressionConfig,
    LabelNoiseConfig,
    LearnersConfig,
)


@dataclass(frozen=True)
class WhisperData:
    """Recordings and their batches."""

    corpus: str = "prompts"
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


@dataclass(frozen=True)
class WhisperOptimizer:
    """AdamW under a one-cycle schedule, gradients clipped by their global norm."""

    epochs: float = 2.0
    """Passes over the training recordings; a run takes at least 50 steps."""
    steps: int | None = None
    """Training steps, instead of `epochs`."""
    peak_learning_rate: float | None = None
    """By default 1e-3 for adapters and 3e-5 for all weights."""
    warmup: float = 0.1
    """Fraction of the steps in which the learning rate rises to its peak."""
    weight_decay: float = 0.0
    """Decoupled weight decay of the matrices."""
    clip_norm: float = 1.0
    """Largest gradient norm; larger gradients are scaled down."""


@dataclass(frozen=True)
class WhisperRun:
    """How Whisper is fine-tuned."""

    start_from: Annotated[str, tyro.conf.arg(name="from")] = "openai/whisper-base"
    """A name on the Hugging Face hub, a folder of transformers, or a finished run."""
    data: WhisperData = field(default_factory=WhisperData)
    rank: int = 16
    """Rank of the low-rank adapters (LoRA) on a frozen 4-bit base; 0 trains all weights."""
    interpolation: float = 0.6
    """Fraction of the trained change that the result keeps; less forgets less of other voices."""
    quantize: Literal["int4", "int4_paper", "int4_max"] | None = None
    """Train with weights and activations in 4 bits: with a step for each 32 activations, by the
    papers' quantizers, or with clips at the maxima. With `--rank 0` the codes are trained."""
    augmentation: AugmentationConfig = field(
        default_factory=lambda: AugmentationConfig(num_time_masks=0, num_frequency_masks=0)
    )
    label_noise: LabelNoiseConfig = field(default_factory=LabelNoiseConfig)
    optimizer: WhisperOptimizer = field(default_factory=WhisperOptimizer)
    learners: LearnersConfig = field(default_factory=lambda: LearnersConfig(number=1))
    compression: CompressionConfig = field(default_factory=CompressionConfig)
    seed: int = 0
    """Seed of the adapters, the order of the recordings and every random draw."""
    log_every: int = 10
    """Steps between log lines."""
    validate_every: int = 100
    """Steps between measurements of the loss on the development recordings; 0 for none."""
    checkpoint_every: int = 100
    """Steps between checkpoints."""
    run: Path | None = None
    """Run folder; `runs/whisper` by default."""

    @property
    def folder(self) -> Path:
        """The run folder."""
        return Path(self.run or "runs/whisper")

    def check(self) -> None:
        """Refuses options that are out of range."""
        check_fine_tuning(self)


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


RUNS = {
    # Four learners on a ring; one window, to compile once.
    "demo": WhisperRun(
        start_from="openai/whisper-tiny",
        data=WhisperData("italian", batch_seconds=32.0, windows=(4.0,), join_probability=0.0),
        interpolation=1.0,
        optimizer=WhisperOptimizer(steps=80, peak_learning_rate=1.5e-3),
        learners=LearnersConfig(number=4),
        log_every=5,
        validate_every=0,
    ),
}
