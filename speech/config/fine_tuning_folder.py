"""The files of a run that fine-tunes Whisper or Parakeet, beside those of any run.

packed.safetensors      the weights in 4 bits, unless all are trained in float
adapters.safetensors    the low-rank adapters, if any
texts.json              Parakeet's, for a plain list: its texts with capitals and punctuation
model/                  the result in float, for transformers; it is written last
"""

import json
from pathlib import Path
from typing import Literal

PACKED, ADAPTERS, TEXTS, MODEL = "packed.safetensors", "adapters.safetensors", "texts.json", "model"


def find_network(folder: str | Path) -> Literal["whisper", "parakeet"] | None:
    """What the run in a folder fine-tunes, finished or not; None if there is no such run."""
    try:
        fields = json.loads(Path(folder, "config.json").read_bytes()).keys()
    except (OSError, ValueError, AttributeError):
        return None
    # Only a fine-tuning run has a base model and a LoRA rank, and only Parakeet's has `blocks`.
    if not {"start_from", "rank"} <= fields:
        return None
    return "parakeet" if "blocks" in fields else "whisper"


def find_results(folder: Path) -> tuple[Path, tuple[Path, ...]]:
    """The model of a finished run in float, and its 4-bit base and adapters if it has both."""
    if not (folder / MODEL).is_dir():
        raise ValueError(f"{folder}: the run has not finished; its `gossamer train` resumes it.")
    packed = folder / PACKED, folder / ADAPTERS
    return folder / MODEL, packed if all(map(Path.exists, packed)) else ()
