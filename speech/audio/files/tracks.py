"""The audio streams (tracks) of a file, for transcription.

Recorders of calls and meetings often give each talker a track. So a track is left out only if the
file labels it as another version of the main one, see `streams.find_alternatives`.
"""

import functools
import itertools
import os
import pathlib
from collections.abc import Callable, Iterator

import numpy as np

from ....core.guards import limits, user_warnings
from . import containers, headerless, mp3, ogg_chains, reading, streams
from .blocks import AudioError

# The first bytes of formats with only one track, which FFmpeg need not open.
_SINGLE_TRACK_MARKS = (b"fLaC", b"FORM", b".snd", b"NIST", b"caff")
_WAVE_MARK = slice(8, 12)  # follows "RIFF" and a length; AVI has the same beginning


def stream_all(
    path: pathlib.Path, sample_rate: int, audio_stream: int | None = None
) -> list[Iterator[np.ndarray]]:
    """Opens the tracks that `open_each` chooses, or only `audio_stream`, counted from 1.

    Returns:
        The blocks ``[samples, channels]`` of each track at `sample_rate`, which are read on demand.

    Raises:
        AudioError: if no track can be read.
    """
    open_track = functools.partial(_open_stream, path, sample_rate)
    return open_each(path, open_track) if audio_stream is None else [open_track(audio_stream)]


def open_each[Track](
    path: pathlib.Path, open_track: Callable[[int | None], Track], *, is_upload: bool = False
) -> list[Track]:
    """Opens each track of a file but its dubs and commentaries, which are logged.

    It warns of tracks that cannot be read, if another one can. Phones, for example, add a track of
    spatial audio for which FFmpeg has no decoder.

    Args:
        path: the file.
        open_track: is called with a track's number, from 1, or with None for the only track.
        is_upload: whether the file comes from a stranger, see `containers.open_audio`.

    Raises:
        AudioError: if no track can be read, or an upload has too many.
    """
    num_tracks = _count(path, is_upload=is_upload)
    if num_tracks < 2:
        return [open_track(None)]
    if is_upload and num_tracks > limits.UPLOAD_CHANNELS:
        raise AudioError(f"{path}: has {num_tracks} tracks; send at most {limits.UPLOAD_CHANNELS}.")
    headers = containers.read_headers(path, is_upload=is_upload)
    alternatives = streams.find_alternatives(headers[0].labels if headers else [])
    streams.log_alternatives(path, alternatives)
    opened, errors = [], {}
    for number in range(1, num_tracks + 1):
        if number in alternatives:
            continue
        try:
            opened.append(open_track(number))
        except AudioError as error:
            errors[number] = error
    if not opened:
        raise errors[min(errors)]
    for number, error in errors.items():
        reason = str(error).removeprefix(f"{path}: ")
        user_warnings.warn(f"{path}: its audio stream {number} is left out: {reason}")
    return opened


def _open_stream(path: pathlib.Path, sample_rate: int, number: int | None) -> Iterator[np.ndarray]:
    """Opens a track by reading its first block."""
    blocks = reading.stream(path, sample_rate, audio_stream=number)
    return itertools.chain([next(blocks)], blocks)


def _count(path: pathlib.Path, *, is_upload: bool) -> int:
    """Counts the tracks of a file; at most 1 for an unreadable file, which opening reports."""
    if not (os.path.isfile(path) and os.access(path, os.R_OK)):
        return 0
    with path.open("rb") as file:
        head = file.read(_WAVE_MARK.stop)
        file.seek(0)
        if head.startswith(ogg_chains.MARK):
            return ogg_chains.count_audio_streams(file)
        if head.startswith(_SINGLE_TRACK_MARKS) or head[_WAVE_MARK] == b"WAVE":
            return 1
        if mp3.is_at_start(file) or headerless.is_g711(path):
            return 1
    headers = containers.read_headers(path, is_upload=is_upload)
    return max((header.num_streams for header in headers), default=0)
