"""A trained language model of labels, and its packed file."""

import json
import os
from typing import Any, NamedTuple

import cattrs

from ...core.quantization.files import packing
from ..config.language_model import LanguageModelConfig
from ..config.packed_language_model import FORMAT, FORMATS, PIECES_FORMAT, REMEDY, find, read_header
from ..config.run import PolicyName
from ..networks.language_model import LanguageModel
from ..networks.policies import named_policy
from ..runtime import shape_checks
from ..text import Pieces, Vocabulary


class TrainedLanguageModel(NamedTuple):
    """A language model with its labels."""

    config: LanguageModelConfig
    vocabulary: Vocabulary
    params: Any  # the variables of `model`: float32, or codes and clips if quantized
    quantize: PolicyName | None = None  # name of the quantization policy

    @property
    def model(self) -> LanguageModel:
        """The network that ``params`` belong to."""
        policy = named_policy(self.quantize)
        return LanguageModel(self.config, len(self.vocabulary), policy)


def save(path: str | os.PathLike, trained: TrainedLanguageModel) -> None:
    """Packs a language model into one file, atomically, in half precision or as codes."""
    header = {
        "format": PIECES_FORMAT if isinstance(trained.vocabulary, Pieces) else FORMAT,
        "config": json.dumps(cattrs.unstructure(trained.config)),
        "quantize": json.dumps(trained.quantize),
        "vocabulary": json.dumps(trained.vocabulary.characters, ensure_ascii=False),
    }
    packing.write(path, trained.params, header)


def load(path: str | os.PathLike) -> TrainedLanguageModel:
    """Loads a language model from its file or run folder; raises `ValueError` if there is none."""

    def build(header: dict[str, str], params: dict[str, Any]) -> TrainedLanguageModel:
        config, vocabulary, quantize = read_header(header)
        shape_checks.check(
            packing.leaves_by_name(params), shape_checks.of_language_model(config, len(vocabulary))
        )
        return TrainedLanguageModel(config, vocabulary, params, quantize)

    return packing.read(find(path), FORMATS, "language model", REMEDY, build)
