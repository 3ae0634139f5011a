"""Language model sizes, regularization and presets; without JAX, for quick help.

References:
    Fasoli et al., Accelerating inference and language model fusion of recurrent neural network
    transducers via end-to-end 4-bit quantization, 2022, arXiv:2206.07882.
"""

from dataclasses import dataclass

from .field_checks import check_preset, check_ranges


@dataclass(frozen=True)
class LanguageModelConfig:
    """Language model architecture and regularization."""

    layers: int = 1
    """Number of LSTM layers."""
    size: int = 768
    """Hidden size of each LSTM layer."""
    embedding_size: int = 256
    """Size of the label embedding."""
    dropout: float = 0.1
    """Dropout rate after each layer."""

    def __post_init__(self):
        check_ranges(self, at_least_1=("layers",))

    @staticmethod
    def preset(name: str) -> "LanguageModelConfig":
        """Returns the sizes of a language model for density-ratio fusion, from arXiv:2103.09935.

        Args:
            name: "source" for the model of the training transcripts, or "external" for the model
                of additional text. The paper states no embedding size; ours give the models its 5
                and 84 million parameters.

        Example:
            >>> config = gossamer.speech.LanguageModelConfig.preset("external")
            >>> config.layers, config.size
            (2, 2048)
        """
        check_preset(name, PRESETS)
        return PRESETS[name]


# Layers and cells are those of arXiv:2103.09935, section 5.1. It states no embedding size, so these
# are chosen to give its 5 and 84 M parameters with 46 labels. The sizes of arXiv:2206.07882 are
# unknown to us.
PRESETS = {
    "source": LanguageModelConfig(embedding_size=832),
    "external": LanguageModelConfig(layers=2, size=2048, embedding_size=4096),
}
