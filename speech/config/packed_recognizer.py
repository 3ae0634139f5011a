"""Paths and headers of packed transducers; without JAX, for a quick start.

A packed model is a single safetensors file of weights, whose header holds its metadata as strings.
A trunk is a frozen encoder of another model, which computes the transducer's input features. A
policy says how each layer is quantized.
"""

import json
from collections.abc import Mapping
from pathlib import Path

import cattrs

from ...core.quantization.files.policy_names import CUSTOM
from ..text import Vocabulary
from .bundled import PACKED as PACKED
from .bundled import shipped as shipped
from .bundled import shipped_file as shipped_file
from .run import SpeechConfig
from .stored_config import upgrade_config

FORMAT = "gossamer-recognizer-4"  # Earlier ones have the default features, and no subwords.
FORMATS = (*(f"gossamer-recognizer-{n}" for n in (1, 2, 3)), FORMAT)  # supported for loading
# For the missing-file error.
REMEDY = (
    "check the path, or rerun `gossamer train transducer` with its run folder to write it. In a "
    "script, `gossamer.speech.save` writes a model with its vocabulary"
)


def run_file(folder: str | Path) -> Path:
    """The packed file of a finished run; raises `ValueError` if it or the folder is missing."""
    path = Path(folder) / PACKED
    if not path.parent.is_dir():
        raise ValueError(
            f"{folder}: there is no such folder; `gossamer train transducer PRESET --run {folder}` "
            "makes it."
        )
    if not path.exists():
        raise ValueError(
            f"{folder}: no {PACKED} there; the training command writes it when the run ends."
        )
    return path


def read_header(header: Mapping[str, str]) -> tuple[SpeechConfig, Vocabulary]:
    """Parses a packed transducer's configuration and vocabulary from its header.

    The configuration's `quantize` is None if the user has edited the quantization policy.
    """
    stored = upgrade_config(json.loads(header["config"]))
    # A policy that the user has edited is stored as "custom", which is no valid `quantize` option.
    if stored.get("quantize") == CUSTOM:
        stored = stored | {"quantize": None}
    return (
        cattrs.structure(stored, SpeechConfig),
        Vocabulary.from_json(json.loads(header["vocabulary"])),
    )


def check_whole(config: SpeechConfig) -> None:
    """Raises for a transducer with a frozen encoder, which cannot be exported to ONNX."""
    if config.model.trunk is not None:
        raise ValueError(
            f"this transducer uses the frozen encoder of {config.model.trunk}, which runs in "
            "NumPy, so it cannot be exported; use `gossamer transcribe` with its file."
        )
