"""A trained transducer, with its configuration and vocabulary, and its packed file.

A packed recognizer is one safetensors file: the parameters in half precision or as packed codes
(see `packing`), and in the header the configuration and the vocabulary as JSON.  It is a tenth of
a training checkpoint or less and holds no code.

A policy is *named*, like "int4_bac", or an *edited* copy of a named one.
"""

import json
import os
from typing import Any, NamedTuple

import cattrs

from ....core.quantization.files import packing, policy_description
from ....core.quantization.modules import marks, methods
from ....core.quantization.policy import Policy
from ...config import private_paths, stored_paths
from ...config.packed_recognizer import (
    FORMAT,
    FORMATS,
    REMEDY,
    read_header,
    shipped_file,
)
from ...config.packed_recognizer import shipped as shipped
from ...config.run import SpeechConfig
from ...features.definition import read_features
from ...networks.policies import LSTM_POLICIES, with_policy
from ...networks.transducer import Transducer
from ...runtime import shape_checks, trunk
from ...text import Vocabulary


class Recognizer(NamedTuple):
    """A transducer with its configuration and vocabulary."""

    config: SpeechConfig
    vocabulary: Vocabulary
    params: Any  # the transducer's variables: float32, or codes and clips if quantized
    policy: Policy | None = None  # in place of `config.quantize`, which cannot name an edited one

    @property
    def model(self) -> Transducer:
        """The transducer that ``params`` belong to."""
        in_float = Transducer(self.config.model, len(self.vocabulary))
        return with_policy(in_float, self.policy or self.config.quantize)


def is_ours(model: Any) -> bool:
    """Whether a model is a plain `Transducer`, in float or quantized by its own layers.

    Only then does its configuration determine what it computes. A subclass has its own code. The
    layers themselves apply a named policy such as "int4_bac", or an edited one. A policy such as
    `low_bits(4, 4)` is instead applied by tracing the model's matmuls, which gives other variables
    than those that the layers expect.
    """
    # `quantize` makes a subclass, whose original `float_class` returns. It sets the attribute
    # `MARK` only when it applies a policy by tracing.
    return methods.float_class(model) is Transducer and getattr(model, marks.MARK, None) is None


def save(path: str | os.PathLike, recognizer: Recognizer) -> None:
    """Packs a recognizer into one file, atomically; the folder must exist."""
    config = cattrs.unstructure(recognizer.config)
    # The policy's name, or "custom"; `make_header` describes the quantizer of each tensor.
    config["quantize"] = policy_description.name_policy(recognizer.model)
    header = {
        "format": FORMAT,
        "config": json.dumps(config),
        "vocabulary": json.dumps(recognizer.vocabulary.to_json(), ensure_ascii=False),
        **policy_description.make_header(recognizer.model, recognizer.params),
    }
    # A frozen encoder (`trunk`) is not stored; its digest lets `load` verify it.
    if (name := recognizer.config.model.trunk) is not None:
        header["trunk"] = trunk.find(name).digest
    packing.write(path, recognizer.params, header)


def load(path: str | os.PathLike, policy: Policy | None = None) -> Recognizer:
    """Unpacks a recognizer; `policy` supplies a user's quantizers, see `read_policy`.

    Raises:
        ValueError: if the file is not a packed recognizer of this version, or lacks its `trunk`.
    """

    def build(header: dict[str, str], params: dict[str, Any]) -> tuple[Recognizer, dict[str, str]]:
        config, vocabulary = read_header(header)
        stored_policy = policy_description.read_policy(
            header, config.quantize, params, LSTM_POLICIES, policy
        )
        # `stored_policy` is a name if the file matches a named policy; `config` holds that already.
        edited_policy = stored_policy if isinstance(stored_policy, Policy) else None
        return Recognizer(config, vocabulary, params, edited_policy), header

    recognizer, header = packing.read(path, FORMATS, "recognizer", REMEDY, build)
    # The file holds no local paths. Restore them from its run folder, if it lies in one, and locate
    # the frozen encoder (`trunk`), which must have the digest in the header.
    config = private_paths.restore_transducer(recognizer.config, path)
    recognizer = recognizer._replace(config=stored_paths.find_trunk(config, path))
    trunk_name = recognizer.config.model.trunk
    trunk.check(path, trunk_name, header.get("trunk"))
    # `refuse_damage` reports an error in the block as a damaged file.
    with packing.refuse_damage(path, "recognizer"):
        size = (read_features(config.data) if trunk_name is None else trunk.find(trunk_name)).size
        expected = shape_checks.of_transducer(
            recognizer.config.model, len(recognizer.vocabulary), size
        )
        shape_checks.check(packing.leaves_by_name(recognizer.params), expected)
    return recognizer


def pretrained(name: str = "prompts") -> Recognizer:
    """Loads a bundled recognizer.

    Args:
        name: ``prompts``, trained on synthetic speech and then on the bundled telephone prompts,
            or ``english-transducer``, trained on hundreds of speakers.

    Raises:
        ValueError: if there is no recognizer of that name.
    """
    return load(shipped_file(name))
