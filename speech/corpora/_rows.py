"""What rows of recordings become: the name of their folder, and its records."""

import dataclasses
import hashlib
import pathlib
from collections.abc import Iterator, Sequence
from typing import Any, Literal, NamedTuple

import numpy as np

from ...core.audio import containers, joined_files
from ...core.audio.reading import MAX_SECONDS
from .. import audio

_FULL_SCALE = 32768  # of 16-bit samples


class Row(NamedTuple):
    """One utterance and where to find it."""

    name: str  # unique
    split: str  # one of `record_folder.SPLITS`
    path: pathlib.Path  # of the recording
    start: float | None  # s; None: the beginning
    end: float | None  # s; None: the end
    text: str  # normalized
    source: str  # file and line, for error messages
    channel: int | None = None  # of the recording, from 0; None: as `Reading` says


@dataclasses.dataclass(frozen=True)
class Reading:
    """Options for loading recordings."""

    sample_rate: int  # Hz
    channel: int | None = None  # see audio.read
    min_seconds: float = 0.0
    max_seconds: float = MAX_SECONDS
    on_error: Literal["raise", "skip"] = "raise"
    # See audio.read. It is not in the repr, so that data of earlier releases keep their digest.
    whole: bool = dataclasses.field(default=True, repr=False)
    # False ends with the first of joined M4A, WebM, WMA or FLV files, as releases up to 0.10.0 did.
    whole_media: bool = dataclasses.field(default=True, repr=False)
    # False keeps the data that releases up to 0.11.0 prepared, in which joined clips may drift.
    follows_timestamps: bool = dataclasses.field(default=True, repr=False)


def folder_name(label: str, rows: Sequence[Row], reading: Reading) -> str:
    """Returns the label with a digest of everything on which the records depend."""
    return f"{label}-{_digest(rows, reading)}"


def generate(
    rows: Sequence[Row], reading: Reading, split: str, skipped: list[str]
) -> Iterator[dict[str, Any]]:
    """Yields the records of a split; unusable recordings are refused, or noted in `skipped`."""
    for row in (row for row in rows if row.split == split):
        try:
            waveform = _read(row, reading)
        except audio.AudioError as error:
            if reading.on_error == "raise":
                raise
            skipped.append(str(error))
            continue
        samples = np.round(waveform * _FULL_SCALE).clip(-_FULL_SCALE, _FULL_SCALE - 1)
        yield {
            "name": row.name.encode(errors="backslashreplace"),  # may be a file name
            "text": row.text,
            "waveform": samples.astype(np.int16),
        }
    if skipped and len(skipped) == len(rows):
        raise audio.AudioError(f"no recording is usable, first reason: {skipped[0]}")


def decode(example: dict[str, Any]) -> tuple[str, str, np.ndarray]:
    """Name, text and float32 waveform of a stored example."""
    name, text = (
        value.decode() if isinstance(value, bytes) else str(value)
        for value in (example["name"], example["text"])
    )
    samples = example["waveform"]
    if isinstance(samples, bytes):  # tensorflow-datasets gives an array
        samples = np.frombuffer(samples, np.int16)
    return name, text, samples.astype(np.float32) / _FULL_SCALE


def _read(row: Row, reading: Reading) -> np.ndarray:
    """The checked waveform of a row; errors name its manifest line."""
    ends_early = not reading.whole_media and joined_files.is_media_container(row.path)
    try:
        waveform = audio.read(
            row.path,
            reading.sample_rate,
            start=row.start,
            end=row.end,
            channel=reading.channel if row.channel is None else row.channel,
            max_seconds=reading.max_seconds,
            whole=reading.whole and not ends_early,
        )
    except audio.AudioError as error:
        raise audio.AudioError(f"{row.source}: {error}") from None
    if len(waveform) < reading.min_seconds * reading.sample_rate:
        raise audio.AudioError(
            f"{row.source}: {row.path}: {len(waveform) / reading.sample_rate:.3f} s are less than "
            f"`min_seconds` = {reading.min_seconds:g}; leave it out or lower the limit."
        )
    return waveform


def _digest(rows: Sequence[Row], reading: Reading) -> str:
    """A hex digest of the rows, the options and the recordings' sizes and modification times."""
    digest = hashlib.sha256(repr(reading).encode())
    # What earlier releases have prepared stays in use, unless they may have left out sound.
    paths = {row.path for row in rows}
    if reading.whole and any(map(containers.may_end_early, paths)):
        digest.update(b"whole")
    if reading.whole_media and any(map(joined_files.is_media_container, paths)):
        digest.update(b"whole media")
    if reading.follows_timestamps and any(map(containers.needs_ffmpeg, paths)):
        digest.update(b"timestamps")
    for row in rows:
        digest.update(repr(row).encode())
        if row.path.is_file():
            state = row.path.stat()
            digest.update(f"{state.st_size} {state.st_mtime_ns}".encode())
    return digest.hexdigest()[:16]
