"""The bundled transducers and their decoding options; without NumPy, for quick help.

Bundled, or shipped, models are installed with the package. A packed model is a single safetensors
file of weights and metadata.
"""

import json
from pathlib import Path
from typing import Any

PACKED = "recognizer.safetensors"  # file name in a run folder
SEARCH = "search.json"  # beside a bundled model: its beam, language models and their weights
ENGLISH = "english-transducer"  # trained on hundreds of speakers

_SHIPPED = Path(__file__).parents[1] / "pretrained"


def shipped() -> list[str]:
    """The names of the bundled transducers."""
    return sorted(_shipped_files())


def shipped_file(name: str) -> Path:
    """The file of a bundled transducer; raises `ValueError` for an unknown name."""
    if name not in shipped():
        raise ValueError(f"`name` must be one of {', '.join(shipped())}, got {name!r}.")
    return _shipped_files()[name]


def _shipped_files() -> dict[str, Path]:
    """The file of each bundled transducer by name; some lie in a folder with language models."""
    single_files = {path.stem: path for path in _SHIPPED.glob("*.safetensors")}
    return single_files | {path.parent.name: path for path in _SHIPPED.glob(f"*/{PACKED}")}


def shipped_search(name: str) -> dict[str, Any]:
    """The default decoding options of a bundled transducer; empty for any other name."""
    path = _SHIPPED / name / SEARCH
    if name not in shipped() or not path.exists():
        return {}
    options = json.loads(path.read_text(encoding="utf-8"))
    # Strings name files, the language models, which lie beside the options.
    return {
        key: path.with_name(value) if isinstance(value, str) else value
        for key, value in options.items()
    }
