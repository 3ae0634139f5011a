"""Fingerprints of recordings: hashes by which a model recognizes its training audio.

A fingerprint is the hash of all samples of one channel, rounded to 16 bits. So it survives new
tags, a lossless conversion, and the separation of channels. The last bits of a lossy format's
samples depend on the decoder and the CPU, so such a file has the hash of its bytes as a second one.
"""

import contextlib
import hashlib
import json
from collections.abc import Generator, Iterator, Sequence
from pathlib import Path
from typing import Any

import numpy as np

from ...core.files import whole_file
from ..audio.files import lost_sound, reading
from ..audio.files.blocks import OpenRecording
from ..audio.files.containers import FFMPEG, open_audio

FULL_SCALE = 32768  # of 16-bit samples
_CACHE = "sample-hashes.json"  # in a folder of recordings that an earlier release prepared
_DIGITS = 32  # of a hexadecimal fingerprint
_LOSSY_SUBTYPES = ("MPEG", "OPUS", "VORBIS")  # as libsndfile's names begin
_HEAD_BYTES = 2**20  # see `hash_head`

OfChannels = list[list[str]]
"""The fingerprints of each channel of a file; no channel if it is unreadable."""


class Hasher:
    """Fingerprints a recording while it is decoded for another purpose."""

    def __init__(self, path: Path):
        self._path = path
        self._digests: list[Any] = []  # one for each channel
        self._is_lossy = False
        self._is_complete = False

    def tap(self, file: OpenRecording, blocks: Iterator[np.ndarray]) -> Generator[np.ndarray]:
        """Hashes the blocks of the recording, and passes them on; see `blocks.Tap`."""
        self._begin(file)
        is_in_range = True
        for block in blocks:
            # Beyond this, or with a NaN, `reading.convert` would rescale or refuse the samples.
            is_in_range = is_in_range and bool((np.abs(block) <= reading.LOUDEST).all())
            if is_in_range:
                self._add(block)
            yield block
        self._is_complete = is_in_range and bool(self._digests)

    def finish(self) -> OfChannels:
        """Returns the fingerprints; decodes the recording unless `tap` has seen all of it."""
        if not self._is_complete:
            self._decode()
        fingerprints = [[digest.hexdigest()[:_DIGITS]] for digest in self._digests]
        if self._is_lossy:
            with self._path.open("rb") as content:
                of_bytes = hashlib.file_digest(content, "sha256").hexdigest()[:_DIGITS]
            for channel, of_channel in enumerate(fingerprints):
                of_channel.append(f"{of_bytes}/{channel}")
        return fingerprints

    def _decode(self) -> None:
        """Hashes the recording as far as it can be decoded."""
        # Faults are reported where the rows are read, and they may lie outside all rows.
        with (
            contextlib.suppress(reading.AudioError),
            lost_sound.collect([]),
            open_audio(self._path) as file,
        ):
            self._begin(file)
            for block in reading.convert(self._path, file, file.samplerate):
                self._add(block)

    def _begin(self, file: OpenRecording) -> None:
        self._digests = []
        self._is_lossy = file.format == FFMPEG or file.subtype.startswith(_LOSSY_SUBTYPES)

    def _add(self, block: np.ndarray) -> None:
        self._digests = self._digests or [hashlib.sha256() for _ in range(block.shape[1])]
        for digest, samples in zip(self._digests, round_samples(block).T, strict=True):
            digest.update(samples.tobytes())


def join_channel(fingerprints: OfChannels, channel: int | None) -> str:
    """Returns those of one channel, by default the first, separated by spaces; "" if absent."""
    channel = channel or 0
    return " ".join(fingerprints[channel]) if channel < len(fingerprints) else ""


def round_samples(samples: np.ndarray) -> np.ndarray:
    """Converts samples in [-1, 1] to 16-bit integers."""
    return np.round(samples * FULL_SCALE).clip(-FULL_SCALE, FULL_SCALE - 1).astype("<i2")


def hash_files(paths: Sequence[Path], prepared: Path | None) -> list[OfChannels]:
    """Fingerprints files, or reads the result from a cache in the folder `prepared`, if given.

    The cache cannot be stale: that folder's name holds a digest of the files' sizes and times.
    """
    if prepared is None:
        return [Hasher(path).finish() for path in paths]
    with contextlib.suppress(OSError, ValueError):  # no cache yet, or a damaged one
        return json.loads((prepared / _CACHE).read_bytes())
    fingerprints = hash_files(paths, None)
    with contextlib.suppress(OSError):  # the folder may be read-only
        whole_file.write_text(prepared / _CACHE, json.dumps(fingerprints))
    return fingerprints


def hash_head(path: Path) -> str:
    """Hashes a file's size and first bytes, as release 0.12.0 did; "" if it has none."""
    try:
        with path.open("rb") as file:
            head = file.read(_HEAD_BYTES)
    except (OSError, ValueError):
        return ""
    return hashlib.sha256(b"%d " % path.stat().st_size + head).hexdigest() if head else ""
