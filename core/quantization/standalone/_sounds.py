"""Sound as the input of a network, prepared as the feature extractor of wav2vec 2.0 does it."""

import dataclasses
import os
from collections.abc import Iterator, Mapping, Sequence
from typing import Any, BinaryIO

import numpy as np

from ...guards import extras, user_warnings
from ._texts import MASK, Batch

WAVEFORM = "input_values"
_VARIANCE_FLOOR = 1e-7  # as in transformers
_MAX_SECONDS = 120  # Attention over all frames grows with the square of the length.
_LENGTHS_PER_OCTAVE = 4  # Padding then adds at most a quarter.
# Tags at the end of a file are shorter, unless they hold a picture. It is a second of usual MP3.
_MAX_UNREAD_BYTES = 16_000
_FIRST_PAGE_OF_OGG = b"OggS\0\2"  # of a stream, by RFC 3533


@dataclasses.dataclass(frozen=True)
class SoundReader:
    """How a model takes recordings."""

    sample_rate: int  # in Hz
    standardizes: bool  # whether each recording gets zero mean and unit variance
    names: Sequence[str]  # of the network's inputs

    def prepare(self, sound: Any, first_seconds: float | None = None) -> np.ndarray:
        """Makes the waveform [samples] of a path, or of floats at the model's rate.

        Of a file, only the `first_seconds` are read, if they are given.
        """
        if isinstance(sound, str | os.PathLike):
            sound = self._read(sound, first_seconds)
        if not isinstance(sound, np.ndarray) or sound.ndim != 1 or sound.dtype.kind != "f":
            raise TypeError(
                "each input must be the path of an audio file or a 1-D NumPy float array sampled "
                f"at {self.sample_rate} Hz, got {sound!r:.60}."
            )
        if not 0 < len(sound) <= _MAX_SECONDS * self.sample_rate:
            raise ValueError(
                f"each audio input must be non-empty and at most {_MAX_SECONDS} s long. Split "
                "longer recordings at pauses."
            )
        if not np.isfinite(sound).all():
            raise ValueError(
                "audio samples must be finite, but this waveform contains NaN or infinity."
            )
        sound = sound.astype(np.float32)
        if not self.standardizes:
            return sound
        return (sound - sound.mean()) / np.sqrt(sound.var() + _VARIANCE_FLOOR)

    def stack(self, waveforms: Sequence[np.ndarray], length: int) -> Batch:
        """Pads waveforms with zeros to [rows, length], and adds their mask."""
        padded = np.stack([np.pad(x, (0, length - len(x))) for x in waveforms])
        mask = np.arange(length) < np.array([len(x) for x in waveforms])[:, None]
        return {WAVEFORM: padded, MASK: mask.astype(np.int32)}

    def batches(self, sounds: Sequence[Any]) -> Iterator[tuple[list[int], Batch]]:
        """Yields the position of each recording, and its batch in one of a few lengths."""
        for position, sound in enumerate(sounds):
            waveform = self.prepare(sound)
            seconds = max(len(waveform) / self.sample_rate, 1)
            # Each length is compiled, so seconds are rounded up: to 1, 1.25, 1.5, 1.75, 2, 2.5, 3,
            # ...
            step = 2 ** np.floor(np.log2(seconds)) / _LENGTHS_PER_OCTAVE
            length = round(np.ceil(seconds / step) * step * self.sample_rate)
            yield [position], self.stack([waveform], length)

    def _read(self, path: str | os.PathLike[str], first_seconds: float | None) -> np.ndarray:
        """Reads the mean of a file's channels at the model's rate."""
        with extras.needed("speech"):
            import soundfile
            import soxr

        seconds = first_seconds or _MAX_SECONDS + 1  # enough to tell that it is too long
        try:
            with open(path, "rb") as content, soundfile.SoundFile(content) as file:
                rate = file.samplerate
                channels = file.read(round(seconds * rate), "float32", always_2d=True)
                has_ended = len(channels) < round(seconds * rate)
                unread_bytes = _count_unread(content, file.format) if has_ended else 0
        except soundfile.SoundFileError as error:
            raise ValueError(
                f"{os.fspath(path)}: there is no readable recording in this file. If it is an "
                "audio file, convert it to WAV or FLAC."
            ) from error
        if not len(channels):
            raise ValueError(
                f"{os.fspath(path)}: the file contains no audio samples. Remove it from the inputs."
            )
        if unread_bytes > _MAX_UNREAD_BYTES:
            user_warnings.warn(
                f"{os.fspath(path)}: the audio file is read up to {len(channels) / rate:.1f} s, "
                f"and its last {unread_bytes:,} bytes are ignored by the decoder. If those bytes "
                "contain audio, convert the file (or each file that was concatenated into it) to "
                "WAV."
            )
        waveform = channels.mean(1)
        return (
            waveform
            if rate == self.sample_rate
            else soxr.resample(waveform, rate, self.sample_rate)
        )


def _count_unread(content: BinaryIO, container: str) -> int:
    """Counts the bytes after libsndfile's end: of joined files, or of MP3 that tells no length."""
    position = content.tell()
    size = content.seek(0, os.SEEK_END)
    if container == "OGG":  # whose further streams the decoder passes over
        content.seek(0)
        second = content.read().find(_FIRST_PAGE_OF_OGG, 1)
        position = position if second < 0 else second
    return size - position


def of_transformers(config: Mapping[str, Any]) -> SoundReader:
    """Makes the reader of a ``preprocessor_config.json``."""
    kind = config.get("feature_extractor_type", "Wav2Vec2FeatureExtractor")
    if kind != "Wav2Vec2FeatureExtractor" or config.get("feature_size", 1) != 1:
        raise ValueError(f"gossamer does not support this model's audio preprocessing ({kind})")
    return SoundReader(config["sampling_rate"], config.get("do_normalize", True), [WAVEFORM])
