"""The files of a run that fine-tunes Whisper, beside those of any run.

packed.safetensors      the weights in 4 bits, unless all are trained in float
adapters.safetensors    the low-rank adapters, if any
model/                  the result in float, for transformers; it is written last
"""

import json
from pathlib import Path

PACKED, ADAPTERS, MODEL = "packed.safetensors", "adapters.safetensors", "model"


def is_run(folder: str | Path) -> bool:
    """Whether a folder holds a run that fine-tunes Whisper, finished or not."""
    try:
        return {"start_from", "rank"} <= json.loads(Path(folder, "config.json").read_bytes()).keys()
    except (OSError, ValueError, AttributeError):
        return False
