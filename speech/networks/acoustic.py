"""The network that the configuration of an acoustic model means, and the features that it reads."""

from typing import Any

import jax

from ...core import trees
from ..config.hybrid import AcousticModelConfig
from ..config.run import PolicyName
from ..features.front_end import KALDI, WHISPER, FrontEnd
from . import whisper
from .acoustic_model import AcousticModel
from .policies import named_policy
from .whisper import WhisperModel

Network = AcousticModel | WhisperModel


def front_end(config: AcousticModelConfig) -> FrontEnd:
    """The features."""
    return KALDI if config.encoder == "lstm" else WHISPER


def network(
    config: AcousticModelConfig, num_pdfs: int, quantize: PolicyName | None = None
) -> Network:
    """The network, with the policy of that name."""
    if config.encoder == "lstm":
        return AcousticModel(config, num_pdfs, named_policy(quantize))
    return WhisperModel(config, num_pdfs, named_policy(quantize, "transformer"))


def draw(config: AcousticModelConfig, num_pdfs: int, key: jax.Array) -> dict[str, Any]:
    """Variables that training starts with; what is pretrained is downloaded.

    Raises:
        ValueError: if it cannot be.
    """
    variables = trees.initialize(network(config, num_pdfs), key, *shapes(config))
    if config.encoder == "lstm":
        return variables
    return {"params": variables["params"] | whisper.load_weights(config.encoder)}


def shapes(config: AcousticModelConfig) -> tuple[jax.ShapeDtypeStruct, jax.ShapeDtypeStruct]:
    """What the network reads, of one recording of eight frames."""
    shape = (1, 8, front_end(config).size)
    return jax.ShapeDtypeStruct(shape, "float32"), jax.ShapeDtypeStruct(shape[:2], "float32")
