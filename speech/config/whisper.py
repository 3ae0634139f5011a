"""Configuration of a run that fine-tunes Whisper; without JAX, for quick help."""

from dataclasses import dataclass, field
from pathlib import Path
from typing import Annotated, Literal

from ...core import spellings
from .fine_tuning import FineTuningData, FineTuningOptimizer, check_fine_tuning
from .run import (
    AugmentationConfig,
    CompressionConfig,
    LabelNoiseConfig,
    LearnersConfig,
)

# The names by which released programs know them; their defaults are Whisper's.
WhisperData = FineTuningData
WhisperOptimizer = FineTuningOptimizer


@dataclass(frozen=True)
class WhisperRun:
    """Whisper fine-tuning options."""

    start_from: Annotated[str, spellings.MODEL] = "openai/whisper-base"
    """Model to fine-tune: a Hugging Face Hub name, a `transformers` model folder, or a finished
    run."""
    data: WhisperData = field(default_factory=WhisperData)
    rank: int = 16
    """Rank of the low-rank adapters (LoRA) on a frozen 4-bit base model. 0 trains all weights."""
    interpolation: float = 0.6
    """Interpolation between the original weights (0) and the fine-tuned weights (1) in the final
    model. Lower values reduce forgetting on other speakers."""
    quantize: Literal["int4", "int4_paper", "int4_max"] | None = None
    """Train with 4-bit weights and activations. `int4` uses one scale per 32 activations,
    `int4_paper` uses the papers' quantizers, and `int4_max` sets clipping thresholds to the maximum
    values. With `--rank 0`, the quantized weights themselves are trained."""
    augmentation: AugmentationConfig = field(
        default_factory=lambda: AugmentationConfig(num_time_masks=0, num_frequency_masks=0)
    )
    label_noise: LabelNoiseConfig = field(default_factory=LabelNoiseConfig)
    optimizer: WhisperOptimizer = field(default_factory=WhisperOptimizer)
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
    """Run folder. Defaults to `runs/whisper`."""

    @property
    def folder(self) -> Path:
        """The run folder."""
        return Path(self.run or "runs/whisper")

    def check(self) -> None:
        """Refuses options that are out of range."""
        check_fine_tuning(self)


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
