"""Where packed transducers lie, and what their headers say; without JAX, for quick answers."""

import json
from collections.abc import Mapping
from pathlib import Path

import cattrs

from ..text import Vocabulary
from .bundled import PACKED as PACKED
from .bundled import shipped as shipped
from .bundled import shipped_file as shipped_file
from .run import SpeechConfig

FORMAT = "gossamer-recognizer-2"
TRUNK_FORMAT = "gossamer-recognizer-3"  # with the digest of a trunk, whose weights it does not hold
FORMATS = ("gossamer-recognizer-1", TRUNK_FORMAT, FORMAT)  # those that are read
REMEDY = "`gossamer train speech` with its run folder packs it"  # where there is none


def run_file(folder: str | Path) -> Path:
    """The file of a finished run.

    Raises:
        ValueError: if there is no such folder, or it holds none.
    """
    path = Path(folder) / PACKED
    if not path.parent.is_dir():
        raise ValueError(
            f"{folder}: there is no such folder; `gossamer train speech PRESET --run {folder}` "
            "makes it."
        )
    if not path.exists():
        raise ValueError(
            f"{folder}: no {PACKED} there; the command that trains into this folder writes what it "
            "makes when the run ends."
        )
    return path


def read_header(header: Mapping[str, str]) -> tuple[SpeechConfig, Vocabulary]:
    """The configuration and the labels that a file names."""
    return (
        cattrs.structure(json.loads(header["config"]), SpeechConfig),
        Vocabulary(tuple(json.loads(header["vocabulary"]))),
    )


def check_whole(config: SpeechConfig) -> None:
    """Refuses a transducer with a trunk where all must run in JAX or ONNX Runtime."""
    if config.model.trunk is not None:
        raise ValueError(
            f"this transducer reads through the network of {config.model.trunk}, which runs in "
            "NumPy, so it can be neither exported nor streamed in JAX; use `gossamer transcribe` "
            "without `--runtime`."
        )
