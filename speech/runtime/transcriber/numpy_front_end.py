"""Streaming features in NumPy, equal to those of `speech.features`.

Log-mel energies, normalized by the moments of the recording, of its conversation side or of the
frames so far, perhaps with deltas and double deltas, and stacked.  See `speech.features` and
`running_moments` for the formulas and their sources.

*Running* normalization uses only the frames so far, and so allows streaming.
"""

import os
from collections.abc import Iterable
from typing import Any, NamedTuple, Protocol

import numpy as np


class Frames(Protocol):
    """The features of one recording, see `FeatureStream`."""

    def feed(self, samples: np.ndarray, *, is_last: bool = False) -> np.ndarray:
        """Consumes the next samples; returns the newly available features."""
        ...


class Extractor(Protocol):
    """A feature extractor, see `FrontEnd`."""

    @property
    def is_running(self) -> bool:
        """Whether it supports streaming."""
        ...

    def stream(self) -> Frames:
        """Starts a stream."""
        ...


class FrontEnd(NamedTuple):
    """Constants of the features."""

    analysis: np.ndarray  # [window, 2 bins], from samples to a spectrum
    filters: np.ndarray  # [bins, filters]
    differences: np.ndarray  # [3, taps], of the features and their deltas; without deltas [1, 1]
    hop: int  # samples from frame to frame
    stack: int  # frames joined into one
    skip: int  # frames from one stack to the next
    scale: float  # of samples
    rounds_samples: bool  # to integers, after scaling
    energy_floor: float
    variance_floor: float
    is_running: bool  # normalized by running moments
    prior_frames: float  # pseudo-count of the prior
    prior_mean: float
    prior_variance: float

    def stream(self) -> "FeatureStream":
        """Starts a stream."""
        return FeatureStream(self)

    def measure(self, waveforms: Iterable[np.ndarray]) -> np.ndarray:
        """Computes the mean and variance ``[2, filters]`` of log-mel energies over waveforms."""
        num_frames = 0
        total, squares = np.zeros(self.filters.shape[1]), np.zeros(self.filters.shape[1])
        for waveform in waveforms:
            frames = FeatureStream(self).log_mel(waveform).astype(np.float64)
            num_frames += len(frames)
            total += frames.sum(axis=0)
            squares += (frames**2).sum(axis=0)
        mean = total / max(num_frames, 1)
        mean_square = squares / max(num_frames, 1)
        return np.stack([mean, np.maximum(mean_square - mean**2, 0)])

    def save(self, path: str | os.PathLike) -> None:
        """Writes a file."""
        fields: dict[str, Any] = {name: np.asarray(x) for name, x in self._asdict().items()}
        np.savez_compressed(path, **fields)

    @classmethod
    def load(cls, path: str | os.PathLike) -> "FrontEnd":
        """Loads a file written by `save`."""
        with np.load(path, allow_pickle=False) as file:
            # Exports up to release 0.12.0 lack these two.
            stored = {"skip": file["stack"], "rounds_samples": np.asarray(False), **file}
        fields: dict[str, Any] = {name: stored[name] for name in cls._fields}
        return cls(**{name: x if x.ndim else x.item() for name, x in fields.items()})


class FeatureStream:
    """Computes the features of one recording in chunks of any length."""

    def __init__(self, front_end: FrontEnd, moments: np.ndarray | None = None):
        """Starts with empty buffers, and with running statistics that hold only their prior.

        `moments`, if given, are a fixed mean and variance ``[2, filters]`` to normalize by.
        """
        self._front_end, self._moments = front_end, moments
        size = front_end.filters.shape[1]
        self._samples = np.zeros(0, np.float32)  # unprocessed, and the overlap of windows
        # Count, sum and sum of squares of the frames so far, minus the prior mean. The prior counts
        # as `prior_frames` frames of that mean and of the prior variance.
        self._number = front_end.prior_frames
        self._total = np.zeros(size)
        self._squares = np.full(size, front_end.prior_frames * front_end.prior_variance)
        self._known = np.zeros((0, size), np.float32)  # normalized frames that deltas still need
        # Frames with their deltas and double deltas, too few to be stacked yet.
        self._waiting = np.zeros((0, len(front_end.differences) * size), np.float32)

    def feed(self, samples: np.ndarray, *, is_last: bool = False) -> np.ndarray:
        """Consumes the next samples.

        Args:
            samples: ``[samples]`` in [-1, 1].
            is_last: whether the recording ends here.

        Returns:
            The newly available features, ``[frames, size]`` float32.

        Raises:
            ValueError: if features are normalized over the whole recording and this is a part.
        """
        if not (self._front_end.is_running or is_last):
            raise ValueError("`samples` must be a whole recording for this recognizer.")
        frames = self._normalize(self.log_mel(samples))
        frames = self._add_deltas(frames, is_last=is_last)
        return self._stack_frames(frames, is_last=is_last)

    def _add_deltas(self, frames: np.ndarray, *, is_last: bool) -> np.ndarray:
        """Appends deltas and double deltas: ``[frames, filters] -> [ready frames, 3 * filters]``.

        These are filters over time, which need `context` frames on each side. So the output lags by
        that many frames, and `_known` buffers those that the next call needs. At the ends of the
        recording, its first and last frame are repeated.
        """
        time_filters = self._front_end.differences  # [3, taps]: identity, and any deltas
        context = time_filters.shape[1] // 2
        if len(frames) and not len(self._known):  # the start of the recording
            frames = np.concatenate([np.repeat(frames[:1], context, axis=0), frames])
        self._known = np.concatenate([self._known, frames])
        buffered = self._known
        if is_last and len(buffered):
            buffered = np.concatenate([buffered, np.repeat(buffered[-1:], context, axis=0)])
        num_ready = max(0, len(buffered) - 2 * context)
        self._known = self._known[num_ready:]

        shifted = [buffered[tap : tap + num_ready] for tap in range(2 * context + 1)]
        windows = np.stack(shifted, axis=2)  # [frames, filters, taps]
        with_deltas = np.moveaxis(windows @ time_filters.T, 2, 1)  # [frames, 3, filters]
        return with_deltas.reshape(num_ready, len(time_filters) * buffered.shape[1])

    def _stack_frames(self, frames: np.ndarray, *, is_last: bool) -> np.ndarray:
        """Concatenates `stack` consecutive frames into one, starting at every `skip`-th frame.

        With both at 2, ``[5, size]`` gives ``[2, 2 * size]``, and the fifth frame waits for the
        next call. At the end of the recording, zeros complete its stack instead.
        """
        stack, skip = self._front_end.stack, self._front_end.skip
        span = max(stack, skip)  # A stack also waits for the frames that are skipped after it.
        frames = np.concatenate([self._waiting, frames])
        if is_last:
            frames = np.pad(frames, ((0, span - 1), (0, 0)))
        num_stacks = max(0, 1 + (len(frames) - span) // skip)
        num_consumed = num_stacks * skip
        self._waiting = frames[:0] if is_last else frames[num_consumed:]
        parts = [frames[offset : offset + num_consumed : skip] for offset in range(stack)]
        return np.concatenate(parts, axis=1)

    def log_mel(self, samples: np.ndarray) -> np.ndarray:
        """Consumes samples; returns the log-mel energies ``[frames, filters]`` of complete windows.

        The samples that a later window needs are kept.
        """
        self._samples = np.concatenate([self._samples, np.asarray(samples, np.float32)])
        front_end, window = self._front_end, len(self._front_end.analysis)
        num_frames = max(0, 1 + (len(self._samples) - window) // front_end.hop)
        if not num_frames:
            return np.zeros((0, front_end.filters.shape[1]), np.float32)
        windows = np.lib.stride_tricks.sliding_window_view(self._samples, window)
        num_consumed = num_frames * front_end.hop
        windows = windows[: num_consumed : front_end.hop]  # one every `hop` samples
        windows = np.float32(front_end.scale) * windows  # to the range of int16, as in Kaldi
        if front_end.rounds_samples:
            windows = np.rint(windows)
        self._samples = self._samples[num_consumed:]
        # The Fourier transform is a matmul, with real and imaginary parts side by side.
        real, imaginary = np.split(windows @ front_end.analysis, 2, axis=1)
        energies = (real**2 + imaginary**2) @ front_end.filters
        return np.log(np.maximum(energies, np.float32(front_end.energy_floor)))

    def _normalize(self, frames: np.ndarray) -> np.ndarray:
        """Scales each filter of log-mel ``[frames, filters]`` to zero mean and unit variance.

        Unless those of a side are given, the moments are taken over all of `frames`, a whole
        recording. With running normalization, each frame uses a prior and the frames up to itself,
        whose sums are kept for the next call.
        """
        front_end = self._front_end
        if not len(frames):
            return frames
        if self._moments is not None:
            mean, variance = self._moments
            centered = frames - mean
        elif not front_end.is_running:
            centered = frames - frames.mean(axis=0, dtype=np.float64)
            variance = np.mean(centered**2, axis=0)
        else:
            # The sums are measured from the prior mean, so the prior adds nothing to `total`.
            shifted = frames.astype(np.float64) - front_end.prior_mean
            counts = self._number + np.arange(1, 1 + len(frames))[:, None]
            total = self._total + np.cumsum(shifted, axis=0)
            squares = self._squares + np.cumsum(shifted**2, axis=0)
            self._number, self._total, self._squares = counts[-1, 0], total[-1], squares[-1]
            mean = total / counts
            centered, variance = shifted - mean, np.maximum(squares / counts - mean**2, 0)
        return (centered / np.sqrt(variance + front_end.variance_floor)).astype(np.float32)
