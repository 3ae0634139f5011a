"""The length that a recording claims, found without decoding it."""

import pathlib

from ...core.guards import extras
from ...core.guards.paths import as_bytes
from . import _ffmpeg, mp3
from .blocks import MOST_FRAMES, AudioError

with extras.needed("speech"):
    import soundfile


def estimate_seconds(path: pathlib.Path) -> float | None:
    """Reads the duration by the file's header, which may be wrong; None if it tells none."""
    if not path.is_file():
        return None
    try:
        with path.open("rb") as source:
            if mp3.is_at_start(source):  # whose header may be missing, or of its first part only
                return sum(stream.seconds for stream in mp3.find_layout(path).streams) or None
        with soundfile.SoundFile(as_bytes(path)) as file:
            return file.frames / file.samplerate if 0 < file.frames < MOST_FRAMES else None
    except (OSError, AudioError):  # which reading the sound will report
        return None
    except (soundfile.LibsndfileError, TypeError):  # the latter for a name in .raw
        return _ffmpeg.find_seconds(path) if _ffmpeg.is_installed() else None
