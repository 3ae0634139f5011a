"""Reading of audio files: any format of libsndfile or FFmpeg, resampled, one channel.

Resampling uses soxr's high-quality band-limited interpolation.  Unusable input raises a one-line
error that names the file and the remedy.

A frame is one sample of every channel, and a part is a time range of a recording. Full scale is the
sample value that maps to 1. An `OpenRecording` has the attributes of a `soundfile.SoundFile`; its
`frames` are `MOST_FRAMES` or more if its length is unknown.
"""

import math
import os
import pathlib
from collections.abc import Iterable, Iterator

import numpy as np

from ....core.guards import extras, limits
from .blocks import BLOCK, MOST_FRAMES, OpenRecording, check_rate, read_blocks, resample
from .blocks import AudioError as AudioError
from .containers import FFMPEG, open_audio

with extras.needed("speech"):
    import soundfile

MAX_SECONDS = 3600.0
LOUDEST = 8.0  # in units of full scale; larger float samples were never scaled to [-1, 1]
# Times are printed to the millisecond, so an end may pass the last sample by half of one.
TIME_ROUNDING = 0.001  # s
_MAX_CHANNELS = 32  # an array with more is probably [channels, samples]


def read(
    path: str | os.PathLike[str],
    sample_rate: int,
    *,
    start: float | None = None,
    end: float | None = None,
    channel: int | None = None,
    max_seconds: float = MAX_SECONDS,
    audio_stream: int | None = None,
    whole: bool = True,
) -> np.ndarray:
    """Reads a recording, or a part of it.

    Args:
        path: a WAV, FLAC, Ogg, MP3, SPHERE (linear or mu-law) or other file that libsndfile reads,
            or one that FFmpeg decodes, such as M4A, AMR or video.
        sample_rate: Hz of the result; others are resampled.
        start: where to begin, in seconds; the beginning if ``None``.
        end: where to stop, in seconds; the end if ``None``.
        channel: 0-based; ``None`` accepts mono files only.
        max_seconds: longest part to accept.
        audio_stream: the audio stream (track), counted from 1. By default it is the one that
            players choose, and a notice is logged if there are others.
        whole: False gives the samples of releases up to 0.6.0, on which their runs were trained.
            Joined files and some MP3 files then end early, with a warning.

    Returns:
        ``[samples]`` float32 in [-1, 1].

    Raises:
        AudioError: if the file is missing, unreadable, empty, too long, has several channels and no
            ``channel`` was chosen, or holds non-finite samples.
        ValueError: if ``sample_rate`` is not positive.

    Example:
        >>> from gossamer.speech.audio import read
        >>> waveform = read("greeting.flac", 8000, end=2.0)
    """
    if sample_rate <= 0:
        raise ValueError(f"`sample_rate` must be positive, got {sample_rate}.")
    path = pathlib.Path(path)
    with open_audio(path, audio_stream=audio_stream, whole=whole) as file:
        return read_part(path, file, sample_rate, start, end, channel, max_seconds)


def read_part(
    path: pathlib.Path,
    file: OpenRecording,
    sample_rate: int,
    start: float | None,
    end: float | None,
    channel: int | None,
    max_seconds: float,
    overshoot: float = TIME_ROUNDING,
) -> np.ndarray:
    """Reads one channel of an open recording from `start` to `end` seconds, at `sample_rate`.

    Returns ``[samples]`` float32 in [-1, 1]. Raises `AudioError` if the range lies outside the
    recording, or is longer than `max_seconds`. It may end up to `overshoot` seconds too late.
    """
    first, last = _find_range(path, file, start, end, max_seconds, overshoot)
    chosen = _choose_channel(path, file.channels, channel)
    blocks = convert(path, file, sample_rate, first, last, slice(chosen, chosen + 1))
    samples = np.concatenate([block[:, 0] for block in blocks])
    # Some lengths are known only after decoding, as with FFmpeg, so the range is checked again.
    # Both checks allow for the one sample by which resampling may round the length.
    actual_end = (start or 0) + (len(samples) + 1) / sample_rate
    if file.format == FFMPEG and end is not None and end > actual_end + overshoot:
        raise cannot_cut(path, start, end, actual_end)
    if len(samples) > max_seconds * sample_rate + 1:
        raise _too_long(path, f"more than {max_seconds:g}", max_seconds)
    return samples


def stream(
    path: str | os.PathLike[str],
    sample_rate: int,
    *,
    audio_stream: int | None = None,
) -> Iterator[np.ndarray]:
    """Reads a recording of any length and channel count in blocks.

    Args:
        path: a file of any format that libsndfile or FFmpeg reads.
        sample_rate: Hz of the result; others are resampled.
        audio_stream: the audio stream (track), counted from 1. By default it is the one that
            players choose, and a notice is logged if there are others.

    Yields:
        ``[samples, channels]`` float32 in [-1, 1].

    Raises:
        AudioError: if the file is missing, unreadable, empty, or holds non-finite samples.
    """
    path = pathlib.Path(path)
    with open_audio(path, audio_stream=audio_stream) as file:
        first, last = _find_range(path, file, None, None, math.inf)
        yield from convert(path, file, sample_rate, first, last)


def convert(
    path: pathlib.Path,
    file: OpenRecording,
    sample_rate: int,
    first: int = 0,
    last: int | None = None,
    channels: slice = slice(None),
    *,
    size: int = BLOCK,
) -> Iterator[np.ndarray]:
    """Reads an open recording at another sample rate.

    Args:
        path: of the file, or the name of a source that is read only once.
        file: at its beginning.
        sample_rate: Hz of the result.
        first: first frame.
        last: end frame, exclusive; None reads to the end.
        channels: which to take.
        size: frames per block.

    Yields:
        ``[samples, channels]`` float32 in [-1, 1].

    Raises:
        AudioError: if the audio is damaged, empty or of an impossible sample rate.
    """
    check_rate(path, file.samplerate)
    blocks = read_finite(path, file, first, last, channels, size)
    # libsndfile scales integer samples to [-1, 1], but returns floats as they were stored.
    if file.subtype in ("FLOAT", "DOUBLE"):
        blocks = _scale(path, blocks, first, last, channels)
    if file.samplerate != sample_rate:
        blocks = resample(path, blocks, file.samplerate, sample_rate)
    is_empty = True
    for block in blocks:
        if len(block):
            is_empty = False
        yield np.clip(block, -1.0, 1.0)
    if is_empty:
        raise AudioError(
            f"{path}: the part holds less than one sample at {sample_rate} Hz; leave it out."
        )


def convert_samples(
    blocks: Iterable[np.ndarray], given_rate: int | None, sample_rate: int
) -> Iterator[np.ndarray]:
    """Checks a user's arrays of samples, and resamples them from `given_rate` to `sample_rate`.

    Yields:
        ``[samples, channels]`` float32 in [-1, 1].

    Raises:
        AudioError: if the rate is missing, or an array has the wrong shape, type or range.
    """
    low, high = limits.SAMPLE_RATES
    if given_rate is None or not low <= given_rate <= high:
        raise AudioError(
            f"samples need their `sample_rate`, {low:,} to {high:,}, got {given_rate}."
        )

    def check(block: np.ndarray) -> np.ndarray:
        """Returns a block as float32 ``[samples, channels]``; raises if it is invalid."""
        block = np.asarray(block)
        if not (block.ndim == 1 or (block.ndim == 2 and 0 < block.shape[1] <= _MAX_CHANNELS)):
            raise AudioError(
                f"samples must be [samples] or [samples, channels], got {block.shape}."
            )
        if block.dtype in (np.int16, np.int32):
            # Full scale is the magnitude of the most negative integer.
            block = block / -float(np.iinfo(block.dtype).min)
        if block.dtype.kind != "f" or not (np.abs(block) <= LOUDEST).all():
            raise AudioError(
                "samples must be int16, int32 or finite floats in [-1, 1]; scale them."
            )
        return (block[:, None] if block.ndim == 1 else block).astype(np.float32)

    checked = map(check, blocks)
    if given_rate != sample_rate:
        checked = resample(pathlib.Path("samples"), checked, given_rate, sample_rate)
    for block in checked:
        yield np.clip(block, -1.0, 1.0)


def read_finite(
    path: pathlib.Path,
    file: OpenRecording,
    first: int,
    last: int | None,
    channels: slice = slice(None),
    size: int = BLOCK,
) -> Iterator[np.ndarray]:
    """Yields frames `first` to `last` of an open file, as blocks ``[size, channels]``.

    `last` is exclusive, or None for the end. Raises `AudioError`, naming `path`, if decoding fails
    or a chosen channel has a NaN or infinite sample.
    """
    try:
        for block in read_blocks(file, first, last, size):
            if not np.isfinite(block[:, channels]).all():
                raise AudioError(f"{path}: holds NaN or infinite samples; convert it again.")
            yield block[:, channels]
    except soundfile.LibsndfileError:
        raise AudioError(f"{path}: its sound is damaged or cut off; copy it again.") from None


def _find_range(
    path: pathlib.Path,
    file: OpenRecording,
    start: float | None,
    end: float | None,
    max_seconds: float,
    overshoot: float = TIME_ROUNDING,
) -> tuple[int, int | None]:
    """Converts `start` and `end` in seconds to frames (first, last), with `last` exclusive.

    At 16 kHz, 0.5 s to 2 s give (8000, 32000). `last` is None only if nothing bounds it: neither
    `end`, a known length nor `max_seconds`. Raises `AudioError` for a range that is empty, or known
    to lie outside the recording or to exceed `max_seconds`.
    """
    rate = file.samplerate
    duration = file.frames / rate
    if file.frames <= 0:
        raise AudioError(f"{path}: holds 0 samples; leave it out or record it again.")

    def to_frame(seconds: float) -> int:
        return round(min(seconds * rate, MOST_FRAMES))  # `round` would fail on infinity.

    first = 0 if start is None else to_frame(start)
    last = None if end is None else to_frame(end)
    # Programs disagree on the length of an MP3 file by some frames, so an `end` may lie beyond it.
    is_length_known = file.frames < MOST_FRAMES and file.format != "MP3"
    if is_length_known:
        last = file.frames if last is None else min(last, file.frames)
    elif last is None and max_seconds < math.inf:
        # Stop one second past the limit, so that `read_part` notices a recording that is too long.
        last = first + math.floor((max_seconds + 1) * rate)

    is_empty = last is not None and last <= first
    ends_too_late = is_length_known and end is not None and end > duration + overshoot
    if first < 0 or is_empty or ends_too_late:
        raise cannot_cut(path, start, end, duration)
    if is_length_known and last is not None and last - first > max_seconds * rate:
        raise _too_long(path, f"{(last - first) / rate:.0f}", max_seconds)
    return first, last


def cannot_cut(
    path: pathlib.Path, start: float | None, end: float | None, seconds: float
) -> AudioError:
    """Returns the error for a part that does not lie within a recording of `seconds`."""
    return AudioError(
        f"{path}: cannot cut from {start or 0} s to {seconds if end is None else end} s "
        f"out of {seconds:.3f} s; `start` and `end` must satisfy 0 <= start < end <= duration."
    )


def _too_long(path: pathlib.Path, seconds: str, max_seconds: float) -> AudioError:
    return AudioError(
        f"{path}: {seconds} s exceed the limit of {max_seconds:g} s; cut it with `start` and "
        "`end`, or leave it out."
    )


def _scale(
    path: pathlib.Path,
    blocks: Iterable[np.ndarray],
    first: int,
    last: int | None,
    channels: slice,
) -> Iterator[np.ndarray]:
    """Yields the blocks of a float file, divided by its full scale so that they lie in [-1, 1].

    Some programs store integer samples as floats without scaling them: 16384.0 in place of 0.5. One
    block does not show the full scale, so the frames `first` to `last` of the `channels` are read
    once beforehand. A pipe cannot be read twice, so its samples must already be in range.
    """
    if not path.is_file():
        for block in blocks:
            if _find_scale(path, [block]) != 1.0:
                raise AudioError(f"{path}: float samples hold integers; convert it to integers.")
            yield block
        return
    with open_audio(path) as reopened:
        full_scale = _find_scale(path, read_finite(path, reopened, first, last, channels))
    for block in blocks:
        yield block if full_scale == 1.0 else block / np.float32(full_scale)


def _find_scale(path: pathlib.Path, blocks: Iterable[np.ndarray]) -> float:
    """Returns the full scale of float samples: 1, or a power of two if they are unscaled integers.

    Whole numbers with a peak of 20,000 give 2^15, as for 16-bit audio. Samples that are far beyond
    1 but not whole numbers have no evident scale, and raise `AudioError`.
    """
    loudest, are_integers = 0.0, True
    for block in blocks:
        loudest = max(loudest, float(np.abs(block).max(initial=0.0)))
        are_integers &= bool((block == np.rint(block)).all())
    if loudest <= LOUDEST:
        return 1.0
    if not are_integers:
        raise AudioError(
            f"{path}: has samples of up to {loudest:g}, which should be within -1 and 1; scale it."
        )
    # Full scale of signed 16-, 24- and 32-bit integers; 2^128 exceeds every float32.
    return next(2.0**bits for bits in (15, 23, 31, 128) if loudest <= 2.0**bits)


def _choose_channel(path: pathlib.Path, channels: int, channel: int | None) -> int:
    """The index of the channel to take."""
    if channel is None and channels > 1:
        raise AudioError(
            f"{path}: has {channels} channels; take one of them, as by `sox call.wav first.wav "
            "remix 1`, or name it in the column `channel` of a list of recordings, from 0."
        )
    if channel is not None and not 0 <= channel < channels:
        raise AudioError(
            f"{path}: has {channels} channel(s), so `channel` must be in 0..{channels - 1}, "
            f"got {channel}."
        )
    return channel or 0
