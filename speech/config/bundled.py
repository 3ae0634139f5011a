"""The transducers that ship, and their searches; without NumPy, for quick help."""

import json
from pathlib import Path
from typing import Any

PACKED = "recognizer.safetensors"  # where a run folder keeps it
SEARCH = "search.json"  # beside one that ships: its beam, language models and their weights
ENGLISH = "english-transducer"  # which has learned from hundreds of speakers

_SHIPPED = Path(__file__).parents[1] / "pretrained"


def shipped() -> list[str]:
    """The names of the recognizers that ship with gossamer."""
    return sorted(_shipped_files())


def shipped_file(name: str) -> Path:
    """The file of a recognizer that ships.

    Raises:
        ValueError: if there is no recognizer of that name.
    """
    if name not in shipped():
        raise ValueError(f"`name` must be one of {', '.join(shipped())}, got {name!r}.")
    return _shipped_files()[name]


def _shipped_files() -> dict[str, Path]:
    """Those alone, and those in a folder with their language models."""
    alone = {path.stem: path for path in _SHIPPED.glob("*.safetensors")}
    return alone | {path.parent.name: path for path in _SHIPPED.glob(f"*/{PACKED}")}


def shipped_search(name: str) -> dict[str, Any]:
    """The options of the search that a recognizer ships with; none for any other name."""
    path = _SHIPPED / name / SEARCH
    if name not in shipped() or not path.exists():
        return {}
    options = json.loads(path.read_text(encoding="utf-8"))
    return {key: path.with_name(x) if isinstance(x, str) else x for key, x in options.items()}
