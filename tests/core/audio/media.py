"""Media files for tests, written by the program ffmpeg, which gossamer itself does not need."""

import shutil
import subprocess
from pathlib import Path

import pytest

needs_ffmpeg = pytest.mark.skipif(shutil.which("ffmpeg") is None, reason="ffmpeg is missing")


def ffmpeg(folder: Path, words: str) -> Path:
    """Runs ffmpeg in a folder; returns the file that the last word names."""
    command = ["ffmpeg", "-nostdin", "-y", "-v", "error", *words.split()]
    subprocess.run(command, cwd=folder, check=True)
    return folder / words.split()[-1]
