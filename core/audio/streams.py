"""The notice that a reader of one waveform has read one of several audio streams (tracks).

Only the user knows to which track a manifest's text belongs. Transcription reads all, see `tracks`.
"""

import functools
import pathlib

from ..guards import texts, user_warnings

_REMEMBERED_FILES = 1024  # bounds the memory; the rows of one file are usually neighbors


@functools.lru_cache(maxsize=_REMEMBERED_FILES)  # a manifest may cut hundreds of rows from a file
def log_unread(path: pathlib.Path, num_streams: int, chosen: int) -> None:
    """Logs, once for each file, that only the stream `chosen` is read, counted from 1."""
    if num_streams < 2:
        return
    other = 2 if chosen == 1 else 1
    message = (
        f"{texts.one_line(path)}: has {num_streams} audio streams (tracks), and only stream "
        f"{chosen} is read. Choose one with `audio_stream={other}`. For a manifest, extract it "
        f"first: `ffmpeg -i FILE -map 0:a:{other - 1} stream{other}.flac`."
    )
    user_warnings.log(message)
