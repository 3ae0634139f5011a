"""Decodes audio with ffmpeg, preserving the timeline that a player shows."""

import math
import pathlib
import re
import shutil
import subprocess
from typing import BinaryIO

from ...core.guards import limits, user_warnings
from . import streams

_STREAM = re.compile(r"^ {2,4}Stream #0:\d+\S*: Audio: .*", re.MULTILINE)
_DURATION = re.compile(r"^  Duration: (\d+):(\d+):(\d+)", re.MULTILINE)
_ORIGIN = re.compile(r"^(\[[^]]*\] )+")  # of a message
# Fills a late start and gaps with silence, ignoring the few milliseconds of codec delay.
_IN_TIME = "aresample=min_comp=0.05:min_hard_comp=0.05:first_pts=0"

# The demuxers that may read an upload: those whose sound lies in the file itself. Playlists and
# manifests (hls, dash, concat, imf, sdp) are missing. QuickTime files may refer to others too, but
# ffmpeg follows these references only on request.
_SELF_CONTAINED = (
    "aac,ac3,aiff,amr,ape,asf,au,avi,caf,dts,eac3,flac,flv,matroska,mov,mp3,mpeg,mpegts,ogg,w64,"
    "wav,wv"
)
_BYTES_PER_SECOND = 2 * 48_000  # of a decoded channel, at the usual rate of videos


class TooLongError(ValueError):
    """An upload that holds more sound than is allowed."""


def is_installed() -> bool:
    """Tells whether ffmpeg is on the path."""
    return shutil.which("ffmpeg") is not None


def decode(
    path: pathlib.Path,
    target: BinaryIO,
    audio_stream: int | None,
    upload_seconds: float | None = None,
) -> None:
    """Writes the audio of a file as AU, which may exceed 4 GB; warns if it is damaged.

    Args:
        path: the input file.
        target: an empty output file.
        audio_stream: 1-based; by default the file's default stream, else the first.
        upload_seconds: if given, the file comes from a stranger. It must not refer to other files,
            and decoding ends soon after this much sound, summed over its channels.

    Raises:
        TooLongError: if an upload claims a greater length, or was not decoded to its end.
        ValueError: with the reason and the remedy, if there is no such audio.
    """
    is_upload = upload_seconds is not None
    description = _run(path, "info", is_upload=is_upload).stderr.decode(errors="replace")
    if is_upload:
        _check_upload(description, upload_seconds)
    index = _choose_stream(description, audio_stream)
    stream = f"0:a:{index}"
    sound = ["-map", stream, "-af", _IN_TIME, "-t", f"{limits.HOURS}:00:00", "-c:a", "pcm_s16be"]
    max_bytes = math.inf
    if is_upload:  # a few bytes of compressed silence could otherwise fill the disk
        max_bytes = math.ceil((upload_seconds + 1) * _BYTES_PER_SECOND)
        sound += ["-fs", str(max_bytes)]
    # In a transport stream time begins with the first of the streams that are used.
    picture = ["-map", "0:v:0?", "-map", stream, "-c", "copy", "-t", "0.1", "-f", "null", "-"]
    run = _run(path, "error", *sound, "-f", "au", "-", *picture, stdout=target, is_upload=is_upload)
    if target.tell() >= max_bytes:
        raise TooLongError(f"it decodes to more than {max_bytes:,} bytes")
    lines = run.stderr.decode(errors="replace").strip().splitlines()
    message = _ORIGIN.sub("", (lines or ["no sound"])[0]).split(f"{path.name}: ")[-1].rstrip(".")
    if run.returncode or not target.tell():
        raise ValueError(f"ffmpeg says: {message:.200}; convert it to FLAC or WAV")
    if lines:
        user_warnings.warn(f"{path}: is damaged or cut off; ffmpeg says: {message:.200}.")
    if audio_stream is None:
        streams.log_unread(path, _count_streams(description), index + 1)


def count_streams(path: pathlib.Path, *, is_upload: bool) -> int:
    """Counts the audio streams of a file; an upload must not refer to other files."""
    return _count_streams(_run(path, "info", is_upload=is_upload).stderr.decode(errors="replace"))


def _count_streams(description: str) -> int:
    # A transport stream lists an audio stream once for each program that uses it.
    return len(set(_STREAM.findall(description)))


def find_seconds(path: pathlib.Path) -> int | None:
    """Finds the duration that a file claims, in whole seconds; None if ffmpeg finds none."""
    return _claimed_seconds(_run(path, "info", is_upload=False).stderr.decode(errors="replace"))


def _claimed_seconds(description: str) -> int | None:
    """Returns the duration in ffmpeg's description of a file, if it has one."""
    if not (duration := _DURATION.search(description)):
        return None
    hours, minutes, seconds = map(int, duration.groups())
    return 3600 * hours + 60 * minutes + seconds


def _check_upload(description: str, max_seconds: float) -> None:
    """Refuses an upload, by ffmpeg's description of it, for its format or its claimed length."""
    if re.search(r"^\[[^]]*\] Format not on whitelist", description, re.MULTILINE):
        raise ValueError(
            "it is a playlist, or of another format that is not taken as an upload; send the sound "
            "itself, as in FLAC or WAV"
        )
    if (_claimed_seconds(description) or 0) > max_seconds:
        raise TooLongError(f"it claims more than {max_seconds:g} s")


def _choose_stream(description: str, asked: int | None) -> int:
    """Chooses the audio stream to decode, counted from 0, by ffmpeg's description of the file.

    `asked` counts from 1; None takes the stream marked as default, else the first. Raises
    `ValueError` if there is no such stream, or the file claims an excessive duration.
    """
    if (hours := _DURATION.search(description)) and int(hours[1]) >= limits.HOURS:
        raise ValueError(f"it claims {hours[1]} hours; cut it into parts below {limits.HOURS}")
    lines = _STREAM.findall(description)
    if asked is None:
        return next((index for index, line in enumerate(lines) if " (default)" in line), 0)
    if lines and not 1 <= asked <= len(lines):
        raise ValueError(f"it has {len(lines)} audio stream(s), from 1 on, and no {asked}")
    return asked - 1


def _run(
    path: pathlib.Path, level: str, *words: str, is_upload: bool, stdout: BinaryIO | None = None
) -> subprocess.CompletedProcess[bytes]:
    # Playlists may name files on other hosts: those are not opened.  The silence that fills a gap
    # is allocated in one piece.
    command = ["ffmpeg", "-nostdin", "-hide_banner", "-v", level, "-max_alloc", "900000000"]
    if is_upload:
        command += ["-format_whitelist", _SELF_CONTAINED]
    command += ["-protocol_whitelist", "file,pipe", "-i", f"file:{path}", *words]
    return subprocess.run(command, stdout=stdout, stderr=subprocess.PIPE, check=False)
