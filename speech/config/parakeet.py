"""Configuration of a run that fine-tunes Parakeet; without JAX, for quick help."""

from dataclasses import dataclass, field
from pathlib import Path
from typing import Annotated

from ...core import spellings
from .field_checks import check_ranges
from .fine_tuning import FineTuningData, FineTuningOptimizer, check_fine_tuning
from .run import AugmentationConfig, CompressionConfig, LabelNoiseConfig, LearnersConfig


@dataclass(frozen=True)
class ParakeetData(FineTuningData):
    """Recordings and their batches."""

    language: str | None = None
    """Code of the language of rows without a column `language`, for scoring; English by default."""
    batch_seconds: float = 30.0
    """Audio of a batch, over all learners; each learner gets at least one window."""
    windows: tuple[float, ...] = (3.0, 4.0, 5.5, 8.0, 15.0, 30.0)
    """Seconds to which audio is padded; each is compiled once. Recordings longer than the last are
    not trained on."""
    join_probability: float = 0.0
    """Probability that a recording begins a longer one of several."""


@dataclass(frozen=True)
class ParakeetOptimizer(FineTuningOptimizer):
    """AdamW under a one-cycle schedule, gradients clipped by their global norm."""

    peak_learning_rate: Annotated[float | None, spellings.LEARNING_RATE] = 1e-3
    """The largest learning rate."""


@dataclass(frozen=True)
class ParakeetRun:
    """How Parakeet is fine-tuned."""

    start_from: Annotated[str, spellings.START_MODEL] = "parakeet"
    """A name on the Hugging Face hub, a folder of transformers, or a finished run."""
    data: ParakeetData = field(default_factory=ParakeetData)
    rank: int = 16
    """Rank of the low-rank adapters (LoRA) on the frozen 4-bit base."""
    blocks: int = 6
    """How many of the encoder's upper blocks get adapters; predictor and joiner always do."""
    interpolation: float = 1.0
    """Fraction of the trained change that the result keeps; less forgets less of other voices."""
    augmentation: AugmentationConfig = field(
        default_factory=lambda: AugmentationConfig(num_time_masks=0, num_frequency_masks=0)
    )
    label_noise: LabelNoiseConfig = field(default_factory=LabelNoiseConfig)
    optimizer: ParakeetOptimizer = field(default_factory=ParakeetOptimizer)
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
    run: Annotated[Path | None, spellings.RUN_FOLDER] = None
    """Run folder; `runs/parakeet` by default."""

    @property
    def folder(self) -> Path:
        """The run folder."""
        return Path(self.run or "runs/parakeet")

    def check(self) -> None:
        """Refuses options that are out of range."""
        check_ranges(self, positive=("rank",), at_least_0=("blocks",))
        check_fine_tuning(self)
