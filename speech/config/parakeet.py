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
    """Training data and batching."""

    language: str | None = None
    """Language code used to score recordings with no `language` column in the manifest. Defaults to
    English."""
    batch_seconds: float = 30.0
    """Global batch size in seconds of audio, summed over all replicas. Each replica gets at least
    one padded recording."""
    windows: tuple[float, ...] = (3.0, 4.0, 5.5, 8.0, 15.0, 30.0)
    """Durations in seconds that audio is padded to. The training step is compiled once per
    duration. Recordings longer than the last duration are excluded from training."""
    join_probability: float = 0.0
    """Probability of concatenating a recording with others into a longer example."""


@dataclass(frozen=True)
class ParakeetOptimizer(FineTuningOptimizer):
    """AdamW with a one-cycle schedule and gradient clipping by global norm."""

    peak_learning_rate: Annotated[float | None, spellings.LEARNING_RATE] = 1e-3
    """Peak learning rate."""


@dataclass(frozen=True)
class ParakeetRun:
    """Parakeet fine-tuning options."""

    start_from: Annotated[str, spellings.MODEL] = "parakeet"
    """Model to fine-tune: a Hugging Face Hub name, a `transformers` model folder, or a finished
    run."""
    data: ParakeetData = field(default_factory=ParakeetData)
    rank: int = 16
    """Rank of the low-rank adapters (LoRA) on the frozen 4-bit base model."""
    blocks: int = 6
    """Number of top encoder blocks that get adapters. The predictor and joiner always get
    adapters."""
    interpolation: float = 1.0
    """Interpolation between the original weights (0) and the fine-tuned weights (1) in the final
    model. Lower values reduce forgetting on other speakers."""
    augmentation: AugmentationConfig = field(
        default_factory=lambda: AugmentationConfig(num_time_masks=0, num_frequency_masks=0)
    )
    label_noise: LabelNoiseConfig = field(default_factory=LabelNoiseConfig)
    optimizer: ParakeetOptimizer = field(default_factory=ParakeetOptimizer)
    learners: LearnersConfig = field(default_factory=lambda: LearnersConfig(number=1))
    compression: CompressionConfig = field(default_factory=CompressionConfig)
    seed: int = 0
    """Random seed for adapter initialization, data order and all other randomness."""
    log_every: int = 10
    """Steps between log lines."""
    validate_every: int = 100
    """Steps between evaluations of the validation loss. 0 disables them."""
    checkpoint_every: int = 100
    """Steps between checkpoints."""
    run: Annotated[Path | None, spellings.RUN_FOLDER] = None
    """Run folder. Defaults to `runs/parakeet`."""

    @property
    def folder(self) -> Path:
        """The run folder."""
        return Path(self.run or "runs/parakeet")

    def check(self) -> None:
        """Refuses options that are out of range."""
        check_ranges(self, positive=("rank",), at_least_0=("blocks",))
        check_fine_tuning(self)
