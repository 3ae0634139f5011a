"""Configuration of a language model's training run, for the command line."""

from dataclasses import dataclass, field
from pathlib import Path
from typing import Annotated, Literal

import tyro

from ...core import spellings
from ...core.files.table_rules import CURRENT_RULES, TableRules
from ...core.learners_config import CompressionConfig, LearnersConfig
from .language_model import LanguageModelConfig
from .run import OptimizerConfig, PolicyName


@dataclass(frozen=True)
class LanguageModelRun:
    """Language model training options."""

    text: Annotated[tuple[str, ...], spellings.DATA] = ("prompts",)
    """Training text: `prompts` (bundled), or plain or gzipped text files with one sentence per
    line. If a file is a manifest of recordings, its training transcripts are used."""
    labels_of: str = "prompts"
    """Speech recognition model whose output labels define the vocabulary: `parakeet`, a bundled
    model, a run folder or a model file."""
    language: str | None = None
    """Language code for text normalization. Defaults to a manifest's column `language`, or `en`."""
    batch_size: int = 32
    """Global batch size in sentences, summed over all replicas."""
    model: LanguageModelConfig = field(
        default_factory=lambda: LanguageModelConfig(size=256, embedding_size=64, dropout=0.3)
    )
    optimizer: OptimizerConfig = field(
        default_factory=lambda: OptimizerConfig(steps=600, peak_learning_rate=4e-3)
    )
    learners: LearnersConfig = field(default_factory=lambda: LearnersConfig(number=1))
    start_from: Annotated[str | None, spellings.MODEL] = None
    """Finished float run (folder or packed model file) to initialize from. It must have the same
    layer sizes and labels."""
    precision: Literal["float32", "bfloat16"] = "float32"
    """Precision of matmuls and activations in training. Weights, LSTM states, losses and inference
    stay in float32."""
    quantize: PolicyName | None = None
    """Quantization policy for quantization-aware training (QAT), which starts after calibration.
    Works best from a trained `--model`. Pass `--optimizer.steps 0` to calibrate without
    training."""
    seed: int = 0
    """Random seed for initialization, data order and dropout."""
    log_every: int = 20
    """Steps between log lines."""
    validate_every: int = 100
    """Steps between held-out perplexity evaluations."""
    checkpoint_every: int = 200
    """Steps between checkpoints."""
    run: Annotated[Path | None, spellings.RUN_FOLDER] = None
    """Run folder. Defaults to `runs/language-model`."""
    compression: CompressionConfig = field(default_factory=CompressionConfig)
    table_rules: tyro.conf.Suppress[TableRules] = CURRENT_RULES
    """The edition of the rules for reading texts; a run keeps the one it began with."""

    @property
    def folder(self) -> Path:
        """The run folder."""
        return Path(self.run or "runs/language-model")

    def check(self) -> None:
        """Refuses inconsistent options."""
        steps = self.optimizer.steps
        if self.optimizer.ctc_steps:
            raise ValueError(
                "`optimizer.ctc_steps` is for recognizers, which have a frame-wise loss; leave it "
                "out for a language model."
            )
        if steps < 0 or (steps == 0 and None in (self.quantize, self.start_from)):
            raise ValueError(
                f"`--optimizer.steps` must be positive, got {steps}; 0 is to calibrate a trained "
                "model, and needs `--quantize` and `--model`."
            )
