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
    """Locates the results in the folder of a finished fine-tuning run.

    Returns:
        The folder of the float model, and the files of the 4-bit base model and of its adapters.
        The second is an empty tuple unless both files exist.
    """
    if not (folder / MODEL).is_dir():
        raise ValueError(f"{folder}: the run has not finished; its `gossamer train` resumes it.")
    base_and_adapters = folder / PACKED, folder / ADAPTERS
    if all(path.exists() for path in base_and_adapters):
        return folder / MODEL, base_and_adapters
    return folder / MODEL, ()
