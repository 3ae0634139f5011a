"""Paths and headers of packed language models; without JAX, for a quick start.

A packed model is a single safetensors file of weights, whose header holds its metadata as strings.
`Pieces` is a pretrained recognizer's vocabulary, and a policy says how each layer is quantized.
"""

import json
import os
from collections.abc import Mapping
from pathlib import Path
from typing import NamedTuple

import cattrs

from ..text import Pieces, Vocabulary
from .language_model import LanguageModelConfig

PACKED = "language_model.safetensors"  # file name in a run folder
FORMAT = "gossamer-language-model-2"
PIECES_FORMAT = "gossamer-language-model-3"  # the same, but of a pretrained recognizer's labels
FORMATS = ("gossamer-language-model-1", PIECES_FORMAT, FORMAT)  # supported for loading
REMEDY = "train a model with `gossamer train language-model`"  # for the missing-file error


class Header(NamedTuple):
    """The metadata of a packed language model."""

    config: LanguageModelConfig
    vocabulary: Vocabulary
    quantize: str | None  # the name of the policy


def find(path: str | os.PathLike) -> Path:
    """The file of a language model, or of the folder of its run."""
    path = Path(path)
    return path / PACKED if path.is_dir() else path


def read_header(header: Mapping[str, str]) -> Header:
    """Parses the configuration, vocabulary and policy from a file header."""
    vocabulary_class = Pieces if header["format"] == PIECES_FORMAT else Vocabulary
    return Header(
        cattrs.structure(json.loads(header["config"]), LanguageModelConfig),
        vocabulary_class.from_json(json.loads(header["vocabulary"])),
        json.loads(header.get("quantize", "null")),
    )
