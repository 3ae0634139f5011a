"""The folder of a run that fine-tunes Whisper; `fine_tuning_folder` lists its files."""

from pathlib import Path

from .fine_tuning_folder import ADAPTERS, MODEL, PACKED, find_network

__all__ = ["ADAPTERS", "MODEL", "PACKED", "is_run"]


def is_run(folder: str | Path) -> bool:
    """Whether a folder holds a run that fine-tunes Whisper, finished or not."""
    return find_network(folder) == "whisper"
