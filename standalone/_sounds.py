"""Sound as the input of a network, prepared as the feature extractor of wav2vec 2.0 does it."""

import dataclasses
import os
import pathlib
from collections.abc import Iterator, Mapping, Sequence
from typing import Any

import numpy as np

from ._texts import MASK, Batch

WAVEFORM = "input_values"
_VARIANCE_FLOOR = 1e-7  # as in transformers
_MAX_SECONDS = 120  # Attention over all frames grows with the square of the length.
_LENGTHS_PER_OCTAVE = 4  # Padding then adds at most a quarter.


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
        from ..speech.audio.files import (  # which need the extra `speech`
            blocks,
            containers,
            reading,
        )

        path = pathlib.Path(path)
        seconds = first_seconds or _MAX_SECONDS + 1  # enough to tell that it is too long
        with containers.open_audio(path) as file:
            rate = file.samplerate
            blocks.check_rate(path, rate)
            # The samples are not clipped to [-1, 1], as they are for a recognizer: the feature
            # extractor does not do that either.
            channels = reading.read_finite(path, file, 0, round(seconds * rate))
            means = [block.mean(axis=1, keepdims=True) for block in channels if len(block)]
        if not means:
            raise ValueError(
                f"{path}: the file contains no audio samples. Remove it from the inputs."
            )
        if rate != self.sample_rate:
            means = list(blocks.resample(path, means, rate, self.sample_rate))
        return np.concatenate(means)[:, 0]


def of_transformers(config: Mapping[str, Any]) -> SoundReader:
    """Makes the reader of a ``preprocessor_config.json``."""
    kind = config.get("feature_extractor_type", "Wav2Vec2FeatureExtractor")
    if kind != "Wav2Vec2FeatureExtractor" or config.get("feature_size", 1) != 1:
        raise ValueError(f"gossamer does not support this model's audio preprocessing ({kind})")
    return SoundReader(config["sampling_rate"], config.get("do_normalize", True), [WAVEFORM])
