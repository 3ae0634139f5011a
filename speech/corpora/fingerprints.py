"""Fingerprints of recordings: hashes by which a model recognizes its training audio.

A fingerprint is the hash of all samples of one channel, rounded to 16 bits. So it survives new
tags, a lossless conversion, and the separation of channels. The last bits of a lossy format's
samples depend on the decoder and the CPU, so such a file has the hash of its bytes as a second one.
"""

import contextlib
import hashlib
import json
from collections.abc import Sequence
from pathlib import Path

import numpy as np

from ...core.audio import lost_sound, reading
from ...core.audio.containers import FFMPEG, open_audio
from ...core.files import whole_file

_CACHE = "sample-hashes.json"  # in the folder of the prepared recordings
_DIGITS = 32  # of a hexadecimal fingerprint
_FULL_SCALE = 32768  # of 16-bit samples
_LOSSY_SUBTYPES = ("MPEG", "OPUS", "VORBIS")  # as libsndfile's names begin
_HEAD_BYTES = 2**20  # see `hash_head`

OfChannels = list[list[str]]
"""The fingerprints of each channel of a file; no channel if it is unreadable."""


def hash_files(paths: Sequence[Path], prepared: Path | None) -> list[OfChannels]:
    """Fingerprints files, or reads the result from a cache in the folder `prepared`, if given.

    The cache cannot be stale: that folder's name holds a digest of the files' sizes and times.
    """
    if prepared is None:
        return [*map(_hash_file, paths)]
    with contextlib.suppress(OSError, ValueError):  # no cache yet, or a damaged one
        return json.loads((prepared / _CACHE).read_bytes())
    fingerprints = [*map(_hash_file, paths)]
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


def _hash_file(path: Path) -> OfChannels:
    """Fingerprints each channel of a file; a damaged one counts as far as it can be decoded."""
    digests, is_lossy = [], False
    # Faults are reported where the rows are read, and they may lie outside all rows.
    with (
        contextlib.suppress(reading.AudioError),
        lost_sound.collect([]),
        open_audio(path) as file,
    ):
        is_lossy = file.format == FFMPEG or file.subtype.startswith(_LOSSY_SUBTYPES)
        for block in reading.convert(path, file, file.samplerate):
            digests = digests or [hashlib.sha256() for _ in range(file.channels)]
            rounded = np.round(block * _FULL_SCALE).clip(max=_FULL_SCALE - 1).astype("<i2")
            for digest, samples in zip(digests, rounded.T, strict=True):
                digest.update(samples.tobytes())
    fingerprints = [[digest.hexdigest()[:_DIGITS]] for digest in digests]
    if is_lossy:
        with path.open("rb") as content:
            of_bytes = hashlib.file_digest(content, "sha256").hexdigest()[:_DIGITS]
        for channel, of_channel in enumerate(fingerprints):
            of_channel.append(f"{of_bytes}/{channel}")
    return fingerprints
