"""Which of several audio streams (tracks) are read, and the notices about the others.

Only the user knows to which track a manifest's text belongs, so a reader of one waveform takes the
default track. Transcription takes all but the alternative versions, such as a film's dubs.
"""

import dataclasses
import functools
import pathlib
from collections.abc import Sequence

from ....core.guards import texts, user_warnings
from . import language_tags

_REMEMBERED_FILES = 1024  # bounds the memory; the rows of one file are usually neighbors


@dataclasses.dataclass(frozen=True)
class Labels:
    """What a container says about one of its audio streams."""

    is_default: bool  # whether players may choose it unasked
    role: str | None  # such as "dub" or "commentary"; None for ordinary sound
    language: str | None  # its code, if it is known


def find_alternatives(tracks: Sequence[Labels]) -> dict[int, str]:
    """Finds the tracks that a player offers in place of the main one.

    A track's `role` is a special purpose that the container declares, such as "dub" or
    "commentary"; ordinary audio has None. The main track is the first default track, preferably
    one without a role.

    Returns:
        For each such track, by its number from 1, the reason that a message shows to the user.
    """
    if not tracks:
        return {}
    # Matroska marks all tracks as default, unless its writer says otherwise.
    main = min(tracks, key=lambda track: (not track.is_default, track.role is not None))
    alternatives = {}
    for number, track in enumerate(tracks, start=1):
        if track is main:
            continue
        if track.role is not None:
            alternatives[number] = track.role
        elif _differ_in_language(track, main):
            alternatives[number] = f"language {track.language}"
        # Players choose a track with a role, such as a dub, so ordinary audio is another version.
        elif main.role is not None:
            alternatives[number] = f"not the default {main.role}"
    return alternatives


def _differ_in_language(first: Labels, second: Labels) -> bool:
    if first.language is None or second.language is None:
        return False
    return not language_tags.are_same(first.language, second.language)


def log_alternatives(path: pathlib.Path, alternatives: dict[int, str]) -> None:
    """Names the tracks of `find_alternatives`, which transcription leaves out."""
    if not alternatives:
        return
    named = ", ".join(f"{number} ({label:.40})" for number, label in alternatives.items())
    message = (
        f"{path}: these audio streams (tracks) are other versions, and are left out: {named}. "
        f"Choose one with `--audio-stream {min(alternatives)}`."
    )
    user_warnings.log(texts.one_line(message))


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
