"""Language model sizes, regularization and presets; without JAX, for quick help.

References:
    Fasoli et al., Accelerating inference and language model fusion of recurrent neural network
    transducers via end-to-end 4-bit quantization, 2022, arXiv:2206.07882.
"""

from dataclasses import dataclass

from .field_checks import check_ranges


@dataclass(frozen=True)
class LanguageModelConfig:
    """Sizes and regularization of a language model."""

    layers: int = 1
    """LSTM layers."""
    size: int = 768
    """Cells of each layer."""
    embedding_size: int = 256
    """Size of the label embedding."""
    dropout: float = 0.1
    """Dropout after each layer."""

    def __post_init__(self):
        check_ranges(self, at_least_1=("layers",))


# Sizes after arXiv:2206.07882, not verified against the paper.
PRESETS = {
    "source": LanguageModelConfig(),
    "external": LanguageModelConfig(layers=2, size=2048),
}
