"""The length that a recording claims, found without decoding it.

A frame count of `MOST_FRAMES` or more means that libsndfile does not know the length.
"""

import pathlib

from ....core.guards import extras
from ....core.guards.paths import as_bytes
from . import _lengths, containers, headerless, mp3
from .blocks import MOST_FRAMES, AudioError

with extras.needed("speech"):
    import soundfile


def estimate_seconds(path: pathlib.Path, *, is_upload: bool = False) -> float | None:
    """Reads the duration from the file's header, which may be wrong; None if it has none."""
    if not path.is_file():
        return None
    try:
        if headerless.is_g711(path):
            with headerless.open_g711(path) as file:
                return file.frames / file.samplerate or None
        with path.open("rb") as source:
            if mp3.is_at_start(source):  # Its header may be missing, or cover one stream only.
                return sum(stream.seconds for stream in mp3.find_layout(path).streams) or None
        with soundfile.SoundFile(as_bytes(path)) as file:
            return file.frames / file.samplerate if 0 < file.frames < MOST_FRAMES else None
    except (OSError, AudioError):  # It is reported later, when the audio is read.
        return None
    except (soundfile.LibsndfileError, TypeError):  # the latter for a name that ends in .raw
        # libsndfile does not know the format, so ask FFmpeg, for each of the concatenated files.
        headers = containers.read_headers(path, is_upload=is_upload)
        return sum(header.seconds or 0 for header in headers) or None


def find_sure_seconds(path: pathlib.Path) -> float | None:
    """Returns the duration if the header can be trusted; None if it takes decoding to know."""
    if not path.is_file() or containers.may_end_early(path) or containers.needs_ffmpeg(path):
        return None
    try:
        if headerless.is_g711(path):  # It has no header to trust.
            return None
        with path.open("rb") as source, soundfile.SoundFile(as_bytes(path)) as file:
            has_length = 0 < file.frames < MOST_FRAMES
            is_complete = has_length and not _lengths.describe_cut(path, source, file)
            return file.frames / file.samplerate if is_complete else None
    except (OSError, ValueError, soundfile.LibsndfileError, TypeError):  # see `estimate_seconds`
        return None
