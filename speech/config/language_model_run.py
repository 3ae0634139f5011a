"""Configuration of a language model's training run, for the command line."""

from dataclasses import dataclass, field
from pathlib import Path
from typing import Annotated

from ...core import spellings
from ...core.learners_config import CompressionConfig, LearnersConfig
from .language_model import LanguageModelConfig
from .run import OptimizerConfig, PolicyName


@dataclass(frozen=True)
class LanguageModelRun:
    """A language model and how it is trained."""

    text: Annotated[tuple[str, ...], spellings.TEXT] = ("prompts",)
    """Training text: `prompts` (bundled) or UTF-8 files, plain or gzipped, one sentence a line.
    Of a list of recordings, the training transcripts are taken."""
    labels_of: str = "prompts"
    """Recognizer whose labels it uses: `parakeet`, a bundled name, a run folder or a file."""
    language: str = "en"
    """Language of the texts, for their normalization."""
    batch_size: int = 32
    """Sentences in a batch, over all learners."""
    model: LanguageModelConfig = field(
        default_factory=lambda: LanguageModelConfig(size=256, embedding_size=64, dropout=0.3)
    )
    optimizer: OptimizerConfig = field(
        default_factory=lambda: OptimizerConfig(steps=600, peak_learning_rate=4e-3)
    )
    learners: LearnersConfig = field(default_factory=lambda: LearnersConfig(number=1))
    start_from: Annotated[str | None, spellings.START_MODEL] = None
    """Initialize from a finished float run (folder or packed file) of the same sizes and labels."""
    quantize: PolicyName | None = None
    """Quantization-aware training by a named policy, after calibration; best with `--model`.
    `--optimizer.steps 0` only calibrates."""
    seed: int = 0
    """Seed of the parameters, the order of the sentences and dropout."""
    log_every: int = 20
    """Steps between log lines."""
    validate_every: int = 100
    """Steps between held-out perplexity evaluations."""
    checkpoint_every: int = 200
    """Steps between checkpoints."""
    run: Annotated[Path | None, spellings.RUN_FOLDER] = None
    """Run folder; `runs/language-model` by default."""
    compression: CompressionConfig = field(default_factory=CompressionConfig)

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
