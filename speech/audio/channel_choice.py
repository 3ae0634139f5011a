"""Which channels of a recording are transcribed.

Channels that hold the same speech become one: those of stereo and surround sound, and the
microphones of a room. The sides of a call stay apart, as do microphones that each belong to one
talker; what they overhear of each other is removed.
"""

import itertools
from collections.abc import Iterable, Iterator, Sequence

import numpy as np

from . import crosstalk, excerpts, microphones
from .microphones import Comparison

_DECISION_SECONDS = 60  # the beginning of a recording that decides whether it has copies
_MAX_LAG_SECONDS = 0.02  # by which a copy may be early or late
_MIN_CORRELATION = 0.5  # of a copy, within a second; that of two speakers stays below 0.3
_MIN_COPIED_SHARE = 0.7  # of the energy of the other channels, for them to be merged
_ECHO_SHARE = 0.01  # of all energy; fainter copies are an echo on the line of a call

# Chosen on simulated rooms with reverberation times of 0.2 to 0.8 s.
_MIN_ALIKE_SHARE = 0.7  # of the seconds with sound, in which a room's microphones hear the same
_MAX_ROOM_DELAY_SECONDS = 0.04  # 14 m of air; a later copy has come through a loudspeaker
_OWN_MICROPHONE_SWING = 15.0  # dB, by which the balance of two such channels moves with the talker
_CALL_SWING = 35.0  # dB, the same for a call, whose far side does not hear the near one at all
_SWING_QUANTILES = (0.1, 0.9)  # of the seconds with sound, so that a single noise does not count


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
    """Takes the blocks ``[samples]`` of one channel, counted from 1; None is for mono only."""
    chosen, *others = split(blocks, name, channel).values()
    if others:
        raise ValueError(
            f"{name}: has {1 + len(others)} channels; choose one, as by `--channel 1` or "
            "`channel=1`."
        )
    return chosen


def merge_copies(blocks: Iterator[np.ndarray], sample_rate: int) -> Iterator[np.ndarray]:
    """Leaves each sound of blocks ``[samples, channels]`` in only one channel.

    If all channels hear the same speech, the result is ``[samples, 1]``; see `microphones.merge`.
    Otherwise they stay apart, without their echoes of each other; see `crosstalk.remove`. The first
    minute decides.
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

    beginning = np.concatenate([block[: _DECISION_SECONDS * sample_rate] for block in head])
    seconds = [comparison for _, comparison in microphones.compare_all([beginning], sample_rate)]
    swing = _least_swing(seconds)
    is_one = (swing < _CALL_SWING and _are_copies(beginning, sample_rate)) or (
        swing < _OWN_MICROPHONE_SWING and _is_room(beginning, seconds, sample_rate)
    )
    if is_one:
        return microphones.merge(all_blocks, sample_rate, microphones.find_best(seconds))
    return crosstalk.remove(all_blocks, sample_rate)


def _column(blocks: Iterable[np.ndarray], index: int) -> Iterator[np.ndarray]:
    return (block[:, index] for block in blocks)


def _least_swing(seconds: Sequence[Comparison]) -> float:
    """Measures how far the balance of two channels moves over time, in dB, in the steadiest pair.

    It is large if each channel has a talker of its own. Channels without sound are left out.
    """
    levels = 10 * np.log10(np.array([second.power for second in seconds]) + 1e-12)
    has_sound = np.array([second.has_sound for second in seconds])
    swings = []
    for first, second in itertools.combinations(np.flatnonzero(has_sound.any(0)), 2):
        balance = (levels[:, first] - levels[:, second])[has_sound[:, [first, second]].any(1)]
        low, high = np.quantile(balance, _SWING_QUANTILES)
        swings.append(float(high - low))
    return min(swings, default=0.0)


def _is_room(samples: np.ndarray, seconds: Sequence[Comparison], sample_rate: int) -> bool:
    """Tells whether the channels are microphones that hear the same, however reverberant it is."""
    best = microphones.find_best(seconds)
    others = np.arange(samples.shape[1]) != best
    has_sound = np.array([second.has_sound for second in seconds]) & others  # [seconds, channels]
    is_alike = np.array([second.is_alike[best] for second in seconds]) & has_sound
    if is_alike.sum() <= _MIN_ALIKE_SHARE * has_sound.sum():
        return False
    if has_sound.any(0).sum() > 1:  # too many channels for a call
        return True

    # A call in which only one side has spoken so far has a faint or late echo on the other.
    other = int(has_sound.sum(0).argmax())
    powers = np.sum([second.power[[best, other]] for second in seconds], axis=0)
    if powers.min() <= _ECHO_SHARE * powers.sum():
        return False
    echoes = crosstalk.find_echoes(samples[:, [best, other]], sample_rate)
    return not echoes or echoes[0].delay <= _MAX_ROOM_DELAY_SECONDS * sample_rate


def _are_copies(samples: np.ndarray, sample_rate: int) -> bool:
    """Tells whether the other channels of ``[samples, channels]`` mostly copy the loudest one."""
    seconds = [second.samples for second in excerpts.regroup([samples], sample_rate, 0)]
    # [seconds, channels], of the differences of samples, which hum and offsets hardly reach
    energies = np.array([np.square(np.diff(second, axis=0)).sum(0) for second in seconds])
    main = int(energies.sum(0).argmax())
    is_copy = [_find_copies(second, main, sample_rate) for second in seconds]
    other_energies = np.delete(energies, main, axis=1)
    copied = (other_energies * np.delete(is_copy, main, axis=1)).sum()
    return copied > max(_MIN_COPIED_SHARE * other_energies.sum(), _ECHO_SHARE * energies.sum())


def _find_copies(samples: np.ndarray, main: int, sample_rate: int) -> np.ndarray:
    """Tells of each channel whether it is the main one, but for level, sign and a small delay."""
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
