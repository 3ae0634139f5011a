"""Configurations of translators and their training; without JAX, for quick help.

References:
    A. Vaswani et al., "Attention Is All You Need", 2017, arXiv:1706.03762.
"""

from dataclasses import dataclass, field, replace
from typing import Annotated, Literal

import tyro

from ...core import spellings
from ...core.files.table_rules import CURRENT_RULES, TableRules
from ...core.learners_config import CompressionConfig, LearnersConfig


@dataclass(frozen=True)
class TransformerConfig:
    """Sizes and regularization."""

    layers: int = 2
    """Layers of the encoder, and of the decoder."""
    size: int = 128
    """Size of hidden states, even and a multiple of `heads`."""
    heads: int = 4
    """Attention heads."""
    hidden: int = 256
    """Size inside the feed-forward networks."""
    dropout: float = 0.1
    """Dropout of embeddings and of each layer's output."""

    def __post_init__(self):
        if self.layers < 1 or self.size % self.heads or self.size % 2:
            raise ValueError(
                "`layers` must be at least 1 and `size` even and a multiple of `heads`, got "
                f"{self.layers}, {self.size} and {self.heads}."
            )
        if not 0 <= self.dropout < 1:
            raise ValueError(f"`dropout` must be in [0, 1), got {self.dropout}.")


PRESETS = {
    "tiny": TransformerConfig(layers=1, size=32, heads=2, hidden=64),
    "small": TransformerConfig(),
    "base": TransformerConfig(layers=6, size=512, heads=8, hidden=2048),
}


@dataclass(frozen=True)
class DataConfig:
    """Parallel corpus, vocabulary and batching."""

    name: Annotated[str, spellings.DATA] = "sentences"
    """Dataset: `sentences` (generated English-German pairs), `wmt14/en-de` (gigabytes, downloaded
    by tensorflow-datasets), a table with `source`, `target` and optional `split` columns, or a
    source text file whose translations are in `targets`."""
    targets: str | None = None
    """Path of the target text file, aligned line by line with the source file."""
    vocabulary: int = 800
    """Size of the joint byte-pair vocabulary; 37000 for WMT14."""
    max_length: int = 64
    """Maximum sentence length in tokens. Longer sentences are excluded from training."""
    batch_tokens: int = 1024
    """Global batch size in tokens per language, including padding and summed over all replicas. The
    Transformer paper uses 25000."""
    buckets: int = 4
    """Maximum number of batch shapes; each is compiled once."""
    source_column: str | None = None
    """Name of the table's source text column, such as `en` or `translation.en`. Defaults to
    `source` or `src`."""
    target_column: str | None = None
    """Name of the table's target text column. Defaults to `target`, `tgt` or `trg`."""
    table_rules: tyro.conf.Suppress[TableRules] = CURRENT_RULES
    """Version of the table parsing rules. A run keeps the version that it started with."""


@dataclass(frozen=True)
class NetworkConfig:
    """Model options."""

    name: Annotated[Literal["tiny", "small", "base"], spellings.flag("--model")] = "small"
    """Model size, as layers/model dimension/heads/feed-forward size: tiny is 1/32/2/64, small is
    2/128/4/256, and base is 6/512/8/2048."""
    dropout: float = 0.1
    """Dropout rate for the embeddings and each layer's output."""

    @property
    def sizes(self) -> TransformerConfig:
        """The preset with this dropout."""
        return replace(PRESETS[self.name], dropout=self.dropout)


@dataclass(frozen=True)
class OptimizerConfig:
    """Adam with linear warm-up and inverse square root decay of the learning rate."""

    steps: int = 1000
    """Number of training steps. Each replica performs one update per step."""
    learning_rate: float = 3e-3
    """Peak learning rate. The Transformer paper uses (model dimension * warmup) ** -0.5."""
    warmup: int = 200
    """Number of warm-up steps. The Transformer paper uses 4000."""
    label_smoothing: float = 0.1
    """Label smoothing: probability spread evenly over all tokens."""
    average: float = 0.0
    """Decay of an exponential moving average of the weights, used for evaluation; 0 disables it."""
    microbatches: int = 1
    """Number of gradient accumulation microbatches per replica's batch. More microbatches use less
    memory."""


@dataclass(frozen=True)
class TranslationConfig:
    """Translation model training options."""

    data: DataConfig = field(default_factory=DataConfig)
    network: NetworkConfig = field(default_factory=NetworkConfig)
    optimizer: OptimizerConfig = field(default_factory=OptimizerConfig)
    learners: LearnersConfig = field(default_factory=LearnersConfig)
    compression: CompressionConfig = field(default_factory=CompressionConfig)
    precision: Literal["float32", "bfloat16"] = "float32"
    """Precision of matmuls and activations in training and validation. Weights, the loss and the
    saved model's translations stay in float32."""
    beam: int = 4
    """Beam width for the final evaluation, which also reports greedy decoding."""
    seed: int = 0
    """Random seed for initialization, data order and dropout."""
    log_every: int = 20
    """Steps between log lines."""
    validate_every: int = 250
    """Steps between evaluations on the validation set."""
    checkpoint_every: int = 250
    """Steps between checkpoints."""

    def check(self) -> None:
        """Refuses options that are out of range or make no sense together."""
        self.learners.check()
        self.compression.check(self.learners)
        positive = {
            "data.max_length": self.data.max_length,
            "data.buckets": self.data.buckets,
            "optimizer.warmup": self.optimizer.warmup,
            "optimizer.microbatches": self.optimizer.microbatches,
            "beam": self.beam,
        }
        for name, value in positive.items():
            if value < 1:
                raise ValueError(f"`{name}` must be at least 1, got {value}.")
        if not 0 <= self.optimizer.label_smoothing < 1:
            raise ValueError(
                f"`optimizer.label_smoothing` must be in [0, 1), got "
                f"{self.optimizer.label_smoothing}."
            )
