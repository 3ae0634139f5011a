"""Transducer sizes, regularization and presets; without JAX, for quick help.

References:
    Saon, Tueske, Bolanos, Kingsbury, Advancing RNN transducer technology for speech recognition,
    2021, arXiv:2103.09935.
"""

from dataclasses import dataclass, replace
from typing import Literal

from .field_checks import check_preset


@dataclass(frozen=True)
class TransducerConfig:
    """Transducer architecture and regularization."""

    encoder_layers: int = 6
    """Number of LSTM layers in the encoder."""
    encoder_size: int = 640
    """Hidden size of each encoder layer, per direction."""
    bidirectional: bool = True
    """Whether the encoder is bidirectional."""
    lookahead: int = 0
    """Number of future frames that each encoder layer sees. Only for unidirectional encoders."""
    reduce_after: tuple[int, ...] = ()
    """Encoder layers after which frame pairs are concatenated (time reduction); 0 is the input."""
    embedding_size: int = 10
    """Size of the label embedding."""
    predictor_size: int = 768
    """Hidden size of the predictor's single LSTM layer."""
    joiner_size: int = 256
    """Hidden size of the joint network."""
    joiner: Literal["multiplicative", "additive"] = "multiplicative"
    """Combine encoder and predictor vectors by multiplication or addition."""
    dropout: float = 0.25
    """Dropout rate between encoder layers and on the predictor's output."""
    embedding_dropout: float = 0.05
    """Probability of dropping a whole label embedding."""
    dropconnect: float = 0.25
    """DropConnect rate for the recurrent weights. The mask is sampled once per batch."""
    trunk: str | None = None
    """Whisper-based hybrid model (`english` or a run folder) whose frozen encoder computes the
    input features. By default, the features are log-mel energies."""

    def __post_init__(self):
        """Raises `ValueError` for an invalid time reduction, look-ahead or joiner."""
        if any(not 0 <= layer <= self.encoder_layers for layer in self.reduce_after):
            raise ValueError(
                f"`reduce_after` must name encoder layers between 0 and {self.encoder_layers}, "
                f"got {self.reduce_after}."
            )
        if self.lookahead < 0 or (self.lookahead and self.bidirectional):
            raise ValueError(
                "`lookahead` must be at least 0, and 0 for a bidirectional encoder, got "
                f"{self.lookahead}."
            )
        if self.joiner not in ("multiplicative", "additive"):
            raise ValueError(f"`joiner` must be multiplicative or additive, got {self.joiner!r}.")

    @staticmethod
    def preset(name: str) -> "TransducerConfig":
        """Returns the sizes and dropout rates of a paper's RNN-T, or of a small one.

        Args:
            name: "2103.09935", "2108.12074", "2108.10803" or "2203.15176" for the RNN-T of that
                arXiv paper; "tiny" or "small" for training on a CPU; "streaming" for a
                unidirectional encoder. Change single fields with `dataclasses.replace`.

        Example:
            >>> config = gossamer.speech.TransducerConfig.preset("2108.10803")
            >>> config.encoder_layers, config.encoder_size, config.predictor_size
            (6, 640, 1024)
        """
        check_preset(name, PRESETS)
        return PRESETS[name]

    @property
    def reduction(self) -> int:
        """Input frames per encoder frame."""
        return 2 ** len(self.reduce_after)

    @property
    def longest_seconds(self) -> float:
        """Longest audio decoded at once; longer recordings are cut at pauses."""
        return 12.0 if self.trunk is None else 20.0


_SMALL = TransducerConfig(
    encoder_layers=3,
    encoder_size=256,
    reduce_after=(0,),
    embedding_size=32,
    predictor_size=160,
    joiner_size=128,
    joiner="additive",
    dropout=0.3,
    embedding_dropout=0.15,
    dropconnect=0.2,
)

# arXiv:2103.09935, section 5.1: 57 M parameters. The embedding's size is not stated there.
_SWITCHBOARD = TransducerConfig()

PRESETS = {
    "tiny": replace(
        _SMALL,
        encoder_size=144,
        predictor_size=96,
        joiner_size=64,
        dropout=0.1,
        embedding_dropout=0.1,
        dropconnect=0.1,
    ),
    "small": _SMALL,
    # Streaming: an encoder frame of 40 ms has a look-ahead of 3 x 4 frames.
    "streaming": replace(_SMALL, encoder_size=384, bidirectional=False, lookahead=4),
    # Unidirectional, on top of the frozen encoder of `english`.
    "english": replace(
        _SMALL,
        encoder_layers=2,
        encoder_size=256,
        bidirectional=False,
        lookahead=3,
        predictor_size=192,
        joiner_size=160,
        dropout=0.1,
        embedding_dropout=0.05,
        dropconnect=0.0,
        trunk="english",
    ),
    "paper": _SWITCHBOARD,
    "2103.09935": _SWITCHBOARD,
    # Its section 4.2 clips inputs at 1.25, which is 1 / (1 - dropout).
    "2108.12074": replace(_SWITCHBOARD, dropout=0.2),
    "2108.10803": replace(_SWITCHBOARD, predictor_size=1024),  # section 4.1
    "2203.15176": _SWITCHBOARD,  # section 4.1
}
