"""A trained language model of labels, and its packed file.

A packed file is a safetensors file of the weights, with the metadata in its header. A policy says
how each layer is quantized.
"""

import json
import os
from typing import Any, NamedTuple

import cattrs

from ...core.quantization.files import packing, policy_description
from ...core.quantization.policy import Policy
from ..config.language_model import LanguageModelConfig
from ..config.packed_language_model import FORMAT, FORMATS, PIECES_FORMAT, REMEDY, find, read_header
from ..config.run import PolicyName
from ..networks.language_model import LanguageModel
from ..networks.policies import LSTM_POLICIES, with_policy
from ..runtime import shape_checks
from ..text import Pieces, Vocabulary


class TrainedLanguageModel(NamedTuple):
    """A language model with its labels."""

    config: LanguageModelConfig
    vocabulary: Vocabulary
    params: Any  # of `model`: float32, or quantized values and clipping thresholds
    quantize: PolicyName | Policy | None = None  # the quantization policy

    @property
    def model(self) -> LanguageModel:
        """The network that ``params`` belong to."""
        return with_policy(LanguageModel(self.config, len(self.vocabulary)), self.quantize)


def save(path: str | os.PathLike, trained: TrainedLanguageModel) -> None:
    """Packs a language model into one file, atomically, in half precision or quantized."""
    header = {
        # `Pieces` are the labels of a pretrained recognizer.
        "format": PIECES_FORMAT if isinstance(trained.vocabulary, Pieces) else FORMAT,
        "config": json.dumps(cattrs.unstructure(trained.config)),
        # The policy's name ("custom" if it has none), and below the quantizer of each tensor.
        "quantize": json.dumps(policy_description.name_policy(trained.model)),
        "vocabulary": json.dumps(trained.vocabulary.to_json(), ensure_ascii=False),
        **policy_description.make_header(trained.model, trained.params),
    }
    packing.write(path, trained.params, header)


def load(path: str | os.PathLike, policy: Policy | None = None) -> TrainedLanguageModel:
    """Loads a language model from its file or run folder; raises `ValueError` if there is none.

    `policy` supplies a user's quantizers, see `policy_description.read_policy`.
    """

    def build(header: dict[str, str], params: dict[str, Any]) -> TrainedLanguageModel:
        """Makes the model of a file's header and weights, after checking the weights' shapes."""
        config, vocabulary, name = read_header(header)
        shape_checks.check(
            packing.leaves_by_name(params), shape_checks.of_language_model(config, len(vocabulary))
        )
        # A policy's name if the file matches a named one, else a `Policy`; None in float.
        quantize = policy_description.read_policy(header, name, params, LSTM_POLICIES, policy)
        return TrainedLanguageModel(config, vocabulary, params, quantize)

    # `find` resolves a run folder to its file; `REMEDY` is the advice in an error message.
    return packing.read(find(path), FORMATS, "language model", REMEDY, build)
