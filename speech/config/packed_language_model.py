"""Where packed language models lie, and what their headers say; without JAX, for quick answers."""

import json
import os
from collections.abc import Mapping
from pathlib import Path
from typing import NamedTuple

import cattrs

from ..text import Vocabulary
from .language_model import LanguageModelConfig
from .run import PolicyName

PACKED = "language_model.safetensors"  # where a run folder keeps it
FORMATS = ("gossamer-language-model-1", "gossamer-language-model-2")  # those that are read
REMEDY = "train it by `gossamer train language-model`"  # where there is none


class Header(NamedTuple):
    """What a file says of its parameters."""

    config: LanguageModelConfig
    vocabulary: Vocabulary
    quantize: PolicyName | None


def find(path: str | os.PathLike) -> Path:
    """The file of a language model, or of the folder of its run."""
    path = Path(path)
    return path / PACKED if path.is_dir() else path


def read_header(header: Mapping[str, str]) -> Header:
    """The configuration, the labels and the policy that a file names."""
    return Header(
        cattrs.structure(json.loads(header["config"]), LanguageModelConfig),
        Vocabulary(tuple(json.loads(header["vocabulary"]))),
        json.loads(header.get("quantize", "null")),
    )
