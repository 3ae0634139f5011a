"""Which channels of a recording are transcribed.

The two sides of a call stay apart. Channels that hold the same speech, as those of stereo and
surround sound do, become one.
"""

import itertools
from collections.abc import Iterable, Iterator

import numpy as np

_DECISION_SECONDS = 60  # the beginning of a recording that decides whether it has copies
_MAX_LAG_SECONDS = 0.02  # by which a copy may be early or late
_MIN_CORRELATION = 0.5  # of a copy, within a second; that of two speakers stays below 0.3
_MIN_COPIED_SHARE = 0.7  # of the energy of the other channels, for them to be merged
_ECHO_SHARE = 0.01  # of all energy; fainter copies are an echo on the line of a call


def split(
    blocks: Iterator[np.ndarray], name: object, channel: int | None
) -> dict[int, Iterator[np.ndarray]]:
    """Splits blocks ``[samples, channels]`` into blocks ``[samples]``, by channel number from 1.

    Args:
        blocks: the recording; its first block is read at once.
        name: of the recording, for messages.
        channel: the only channel to return; None returns all.
    """
    first = next(blocks, np.zeros((0, 1), np.float32))
    num_channels = first.shape[1]
    if channel is not None and not 1 <= channel <= num_channels:
        raise ValueError(f"{name}: has {num_channels} channel(s), so there is no {channel}.")
    numbers = range(1, num_channels + 1) if channel is None else [channel]
    copies = itertools.tee(itertools.chain([first], blocks), len(numbers))
    return {number: _column(copy, number - 1) for number, copy in zip(numbers, copies, strict=True)}


def take_one(
    blocks: Iterator[np.ndarray], name: object, channel: int | None
) -> Iterator[np.ndarray]:
    """The blocks ``[samples]`` of one channel, counted from 1; None is accepted for mono only."""
    chosen, *others = split(blocks, name, channel).values()
    if others:
        raise ValueError(
            f"{name}: has {1 + len(others)} channels; choose one, as by `--channel 1` or "
            "`channel=1`."
        )
    return chosen


def merge_copies(blocks: Iterator[np.ndarray], sample_rate: int) -> Iterator[np.ndarray]:
    """Turns blocks ``[samples, channels]`` into ``[samples, 1]`` if all channels copy the loudest.

    The first minute decides. Whatever the other channels later hold of their own is mixed in, so
    that no speech is lost. Blocks of independent channels are passed on unchanged.
    """
    head, head_samples = [], 0
    for block in blocks:
        head.append(block)
        head_samples += len(block)
        if block.shape[1] == 1 or head_samples >= _DECISION_SECONDS * sample_rate:
            break
    all_blocks = itertools.chain(head, blocks)
    if not head_samples or head[0].shape[1] == 1:
        return all_blocks

    seconds = list(_by_seconds(iter(head), sample_rate))
    # [seconds, channels], of the differences of samples, which hum and offsets hardly reach
    energies = np.array([np.square(np.diff(second, axis=0)).sum(0) for second in seconds])
    main = int(energies.sum(0).argmax())
    is_copy = [_find_copies(second, main, sample_rate) for second in seconds]
    other_energies = np.delete(energies, main, axis=1)
    copied_energy = (other_energies * np.delete(is_copy, main, axis=1)).sum()
    if copied_energy <= max(_MIN_COPIED_SHARE * other_energies.sum(), _ECHO_SHARE * energies.sum()):
        return all_blocks

    def mix(second: np.ndarray) -> np.ndarray:
        independent = second[:, ~_find_copies(second, main, sample_rate)]
        return np.clip(second[:, [main]] + independent.sum(1, keepdims=True), -1, 1)

    return map(mix, _by_seconds(all_blocks, sample_rate))


def _column(blocks: Iterable[np.ndarray], index: int) -> Iterator[np.ndarray]:
    return (block[:, index] for block in blocks)


def _by_seconds(blocks: Iterator[np.ndarray], sample_rate: int) -> Iterator[np.ndarray]:
    """Regroups blocks into ones of a second; the last takes the rest, up to two seconds."""
    rest = next(blocks)
    for block in itertools.chain([rest[:0]], blocks):
        rest = np.concatenate([rest, block])
        while len(rest) >= 2 * sample_rate:
            second, rest = np.split(rest, [sample_rate])
            yield second
    yield rest


def _find_copies(samples: np.ndarray, main: int, sample_rate: int) -> np.ndarray:
    """``[channels]``: whether each is the main one, but for its level, sign and a small delay."""
    whitened = np.diff(samples, axis=0, prepend=samples[:1])
    max_lag = round(_MAX_LAG_SECONDS * sample_rate)
    fft_size = 1 << (len(samples) + 2 * max_lag).bit_length()  # padded, so that no lag wraps around
    spectra = np.fft.rfft(whitened, fft_size, axis=0)
    correlations = np.fft.irfft(spectra * spectra[:, [main]].conj(), axis=0)  # [lags, channels]
    peaks = np.abs(correlations[np.arange(-max_lag, max_lag + 1)]).max(0)
    energies = np.square(whitened).sum(0)
    is_copy = peaks > _MIN_CORRELATION * np.sqrt(energies * energies[main])
    is_copy[main] = True  # even where it is silent
    return is_copy
