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
    """Parallel corpus, vocabulary and batches."""

    name: Annotated[str, spellings.DATA_SET] = "sentences"
    """`sentences` (generated English and German), `wmt14/en-de` (gigabytes, downloaded by
    tensorflow-datasets), the path of a table with the columns source, target and optionally split,
    or the path of a text whose translations are in `targets`."""
    targets: str | None = None
    """Path of the translations, aligned line by line."""
    vocabulary: int = 800
    """Size of the joint byte-pair vocabulary; 37000 for WMT14."""
    max_length: int = 64
    """Maximum number of tokens of a sentence; longer ones are left out of training."""
    batch_tokens: int = 1024
    """Tokens of one language per batch, with padding, over all learners; 25000 in the paper."""
    buckets: int = 4
    """Maximum number of batch shapes; each is compiled once."""
    source_column: str | None = None
    """Column of a table's texts, such as `en` or `translation.en`; by default `source` or `src`."""
    target_column: str | None = None
    """Column of their translations; by default `target`, `tgt` or `trg`."""
    table_rules: tyro.conf.Suppress[TableRules] = CURRENT_RULES
    """Edition of the rules for tables; a run keeps the one that it began with."""


@dataclass(frozen=True)
class NetworkConfig:
    """The network."""

    name: Annotated[
        Literal["tiny", "small", "base"], spellings.flag("--model", "--network.name")
    ] = "small"
    """Layers/size/heads/hidden size: tiny 1/32/2/64, small 2/128/4/256, base 6/512/8/2048."""
    dropout: float = 0.1
    """Dropout of embeddings and of each layer's output."""

    @property
    def sizes(self) -> TransformerConfig:
        """The preset with this dropout."""
        return replace(PRESETS[self.name], dropout=self.dropout)


@dataclass(frozen=True)
class OptimizerConfig:
    """Adam with linear warm-up and inverse square root decay of the learning rate."""

    steps: int = 1000
    """Training steps, of one update of each learner."""
    learning_rate: float = 3e-3
    """Peak learning rate; (size * warmup) ** -0.5 in the paper."""
    warmup: int = 200
    """Warm-up steps; 4000 in the paper."""
    label_smoothing: float = 0.1
    """Label smoothing: probability spread evenly over all tokens."""
    average: float = 0.0
    """Decay of an exponential moving average of the weights, used for evaluation; 0 disables it."""
    microbatches: int = 1
    """Gradient accumulation: sequential parts of a learner's batch, to save memory."""


@dataclass(frozen=True)
class TranslationConfig:
    """A complete training run of a translator."""

    data: DataConfig = field(default_factory=DataConfig)
    network: NetworkConfig = field(default_factory=NetworkConfig)
    optimizer: OptimizerConfig = field(default_factory=OptimizerConfig)
    learners: LearnersConfig = field(default_factory=LearnersConfig)
    compression: CompressionConfig = field(default_factory=CompressionConfig)
    beam: int = 4
    """Beam width of the final evaluation, beside greedy decoding."""
    seed: int = 0
    """Seed of the parameters, the order of pairs and dropout."""
    log_every: int = 20
    """Steps between log lines."""
    validate_every: int = 250
    """Steps between evaluations on the development pairs."""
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
