"""Which channels of a recording are transcribed.

Channels that hold the same speech become one: those of stereo and surround sound, and the
microphones of a room. The sides of a call stay apart, as do microphones that each belong to one
talker; what they overhear of each other is removed. `track_choice` compares several tracks.

A track is one audio stream of a file, with one or more channels. A block is an array of consecutive
samples. A copy is a channel that equals another up to level, sign and a small delay. A `Comparison`
describes one second: each channel's power, whether it has sound (more than silence or steady
noise), and which pairs of channels are alike, that is, hear the same. The swing of two channels is
the range, in dB, of their level difference over time.
"""

import itertools
from collections.abc import Callable, Iterable, Iterator, Sequence

import numpy as np

from . import crosstalk, excerpts, microphones
from .microphones import Comparison

_DECISION_SECONDS = 60  # this much of a recording's beginning decides whether it has copies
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

# Of two channels with the same live speech, one is kept. These are ratios of energy.
_EARLIER_CHANNEL_BONUS = 2.0  # so that the choice between equally loud channels does not alternate
_CLEAR_LEAD = 1.25  # below it both are kept, since each might otherwise be dropped for the other
_MAX_ECHO_RESIDUAL = 0.1  # of a channel without speech of its own, after its echo is removed


def split_tracks(
    tracks: Sequence[Iterator[np.ndarray]],
    name: object,
    channel: int | None,
    process: Callable[[Iterator[np.ndarray]], Iterator[np.ndarray]] = iter,
) -> dict[int, Iterator[np.ndarray]]:
    """Splits a recording into blocks ``[samples]``, by channel number.

    Channels are numbered from 1 through all tracks: two stereo tracks have the channels 1 to 4.

    Args:
        tracks: the blocks ``[samples, channels]`` of each track; the first block is read at once.
        name: of the recording, for messages.
        channel: the only channel to return; None returns all.
        process: is applied to each track before it is split, and may merge its channels.
    """
    channels = {}
    num_earlier = 0  # channels in the tracks before this one
    for track in tracks:
        num_channels, blocks = _count_channels(track)
        num_processed, blocks = _count_channels(process(blocks))
        first_number = num_earlier + 1
        columns = [
            column
            for column in range(num_processed)
            if channel is None or first_number + column == channel
        ]
        # A track can be iterated only once, so each chosen channel gets a copy of the iterator.
        copies = itertools.tee(blocks, len(columns))
        for column, copy in zip(columns, copies, strict=True):
            channels[first_number + column] = _column(copy, column)
        # Count the channels before merging, so that later tracks keep their numbers.
        num_earlier += num_channels
    if not channels:
        raise ValueError(f"{name}: has {num_earlier} channel(s), so there is no {channel}.")
    return channels


def join(channels: Iterable[Iterator[np.ndarray]], size: int) -> Iterator[np.ndarray]:
    """Joins channels to blocks ``[size, channels]``; silence follows one that ends early."""
    resized = (_resize_blocks(channel, size) for channel in channels)
    for channel_blocks in itertools.zip_longest(*resized, fillvalue=np.zeros(0, np.float32)):
        length = max(map(len, channel_blocks))
        yield np.stack(
            [np.pad(block, (0, length - len(block))) for block in channel_blocks], axis=1
        )


def take_one(
    tracks: Sequence[Iterator[np.ndarray]], name: object, channel: int | None
) -> Iterator[np.ndarray]:
    """Takes the blocks ``[samples]`` of one channel, counted from 1; None is for mono only."""
    chosen, *others = split_tracks(tracks, name, channel).values()
    if others:
        raise ValueError(
            f"{name}: has {1 + len(others)} channels; choose one, as by `--channel 1` or "
            "`channel=1`."
        )
    return chosen


def merge_copies(blocks: Iterator[np.ndarray], sample_rate: int) -> Iterator[np.ndarray]:
    """Merges duplicate channels of blocks ``[samples, channels]``, or removes their crosstalk.

    If all channels hear the same speech, the result is ``[samples, 1]``; see `microphones.merge`.
    Otherwise they stay apart, without their echoes of each other; see `crosstalk.remove`. The first
    minute decides.
    """
    num_channels, blocks = _count_channels(blocks)
    if num_channels == 1:
        return blocks
    beginning, all_blocks = peek(blocks, sample_rate)
    if not len(beginning):
        return all_blocks
    # For each second: the channels' powers, and which of them hear the same.
    seconds = [comparison for _, comparison in microphones.compare_all([beginning], sample_rate)]
    if _have_same_speech(beginning, seconds, sample_rate):
        return microphones.merge(all_blocks, sample_rate, microphones.find_best(seconds))
    return crosstalk.remove(all_blocks, sample_rate)


def is_overheard(samples: np.ndarray, index: int, sample_rate: int) -> bool:
    """Returns whether a channel of ``[samples, channels]`` is a copy or an echo of a better one.

    Of channels with the same speech, this is false for the best one, so the speech is not lost.
    """
    energies = sum_energies(samples)
    # Earlier channels are favored, so that the choice between equally loud ones is stable.
    scores = energies / _EARLIER_CHANNEL_BONUS ** np.arange(len(energies))
    for better in np.flatnonzero(scores > _CLEAR_LEAD * scores[index]):
        pair = samples[:, [better, index]]
        if hear_the_same(pair, sample_rate):
            return True
        # The energy that the channel has left once its echo of the better one is removed.
        _, residual = sum_energies(np.concatenate(list(crosstalk.remove([pair], sample_rate))))
        if residual < _MAX_ECHO_RESIDUAL * energies[index]:
            return True
    return False


def peek(blocks: Iterator[np.ndarray], sample_rate: int) -> tuple[np.ndarray, Iterator[np.ndarray]]:
    """Returns the first minute ``[samples, channels]`` of a recording, and all of its blocks."""
    head, head_samples = [], 0
    for block in blocks:
        head.append(block)
        head_samples += len(block)
        if head_samples >= _DECISION_SECONDS * sample_rate:
            break
    beginning = np.concatenate([block[: _DECISION_SECONDS * sample_rate] for block in head])
    return beginning, itertools.chain(head, blocks)


def hear_the_same(samples: np.ndarray, sample_rate: int) -> bool:
    """Returns whether all channels hold the same speech, as copies or as microphones of a room."""
    seconds = [comparison for _, comparison in microphones.compare_all([samples], sample_rate)]
    return _have_same_speech(samples, seconds, sample_rate)


def _have_same_speech(samples: np.ndarray, seconds: Sequence[Comparison], sample_rate: int) -> bool:
    """Whether all channels of ``[samples, channels]`` are copies, or microphones of one room.

    `seconds` has the channels' comparison for each second. If the channels have talkers of their
    own, their level difference swings with whoever speaks, which rules out either case.
    """
    swing = _min_level_swing(seconds)
    if swing < _CALL_SWING and _are_copies(samples, sample_rate):
        return True
    return swing < _OWN_MICROPHONE_SWING and _is_room(samples, seconds, sample_rate)


def sum_energies(samples: np.ndarray) -> np.ndarray:
    """Returns each channel's energy after a first difference, which removes hum and DC offset."""
    return np.square(np.diff(samples, axis=0)).sum(0)


def _count_channels(blocks: Iterator[np.ndarray]) -> tuple[int, Iterator[np.ndarray]]:
    """Peeks at the first block; returns the number of channels, and an iterator of all blocks."""
    first = next(blocks, np.zeros((0, 1), np.float32))
    return first.shape[1], itertools.chain([first], blocks)


def _resize_blocks(blocks: Iterable[np.ndarray], size: int) -> Iterator[np.ndarray]:
    """Regroups blocks ``[samples]`` to one size; only the last may be shorter."""
    for excerpt in excerpts.regroup(blocks, size, margin=0):
        yield from np.split(excerpt.samples, range(size, len(excerpt.samples), size))


def _column(blocks: Iterable[np.ndarray], index: int) -> Iterator[np.ndarray]:
    return (block[:, index] for block in blocks)


def _min_level_swing(seconds: Sequence[Comparison]) -> float:
    """Returns the range in dB of two channels' level difference over time, in the steadiest pair.

    If the first channel is 20 dB louder while one person speaks, and 20 dB quieter while another
    does, the range is 40 dB. For copies it is near 0. Channels without sound are left out.
    """
    powers = np.array([comparison.power for comparison in seconds])  # [seconds, channels]
    levels = 10 * np.log10(powers + 1e-12)
    has_sound = np.array([comparison.has_sound for comparison in seconds])
    active_channels = np.flatnonzero(has_sound.any(0))
    swings = []
    for left, right in itertools.combinations(active_channels, 2):
        either_has_sound = has_sound[:, [left, right]].any(1)  # [seconds]
        level_difference = (levels[:, left] - levels[:, right])[either_has_sound]
        low, high = np.quantile(level_difference, _SWING_QUANTILES)
        swings.append(float(high - low))
    return min(swings, default=0.0)


def _is_room(samples: np.ndarray, seconds: Sequence[Comparison], sample_rate: int) -> bool:
    """Whether the channels are microphones in one room, however reverberant it is."""
    best = microphones.find_best(seconds)  # the index of the clearest channel
    is_other = np.arange(samples.shape[1]) != best
    # Both are [seconds, channels], and False for the best channel itself.
    has_sound = np.array([second.has_sound for second in seconds]) & is_other
    is_like_best = np.array([second.is_alike[best] for second in seconds]) & has_sound
    # In a room, the other channels mostly hear the same as the best one, whenever they have sound.
    if is_like_best.sum() <= _MIN_ALIKE_SHARE * has_sound.sum():
        return False
    num_other_active = has_sound.any(0).sum()
    if num_other_active > 1:  # A call has only two sides.
        return True

    # Two alike channels may also be a call in which only one side has spoken so far. The other
    # side then holds its echo, which is fainter or later than sound that has crossed a room.
    other = int(has_sound.sum(0).argmax())  # the only other channel with sound
    powers = np.sum([second.power[[best, other]] for second in seconds], axis=0)
    is_faint = powers.min() <= _ECHO_SHARE * powers.sum()
    if is_faint:
        return False
    echoes = crosstalk.find_echoes(samples[:, [best, other]], sample_rate)
    return not echoes or echoes[0].delay <= _MAX_ROOM_DELAY_SECONDS * sample_rate


def _are_copies(samples: np.ndarray, sample_rate: int) -> bool:
    """Tells whether the other channels of ``[samples, channels]`` mostly copy the loudest one."""
    seconds = [second.samples for second in excerpts.regroup([samples], sample_rate, 0)]
    energies = np.array([sum_energies(second) for second in seconds])  # [seconds, channels]
    loudest = int(energies.sum(0).argmax())
    is_copy = [_find_copies(second, loudest, sample_rate) for second in seconds]
    other_energies = np.delete(energies, loudest, axis=1)  # [seconds, channels - 1]
    is_other_copy = np.delete(is_copy, loudest, axis=1)
    copied_energy = (other_energies * is_other_copy).sum()
    most_of_others = _MIN_COPIED_SHARE * other_energies.sum()
    echo_energy = _ECHO_SHARE * energies.sum()  # A fainter copy is an echo on the line of a call.
    return copied_energy > max(most_of_others, echo_energy)


def _find_copies(samples: np.ndarray, main: int, sample_rate: int) -> np.ndarray:
    """Marks the channels that equal channel `main` up to level, sign and a small delay."""
    is_copy = correlate(samples, main, sample_rate) > _MIN_CORRELATION
    is_copy[main] = True  # even where it is silent
    return is_copy


def correlate(samples: np.ndarray, main: int, sample_rate: int) -> np.ndarray:
    """Correlates each channel of ``[samples, channels]`` with the main one, at its best small lag.

    Returns:
        ``[channels]``, from 0 to 1; 0 where either is silent.
    """
    whitened = np.diff(samples, axis=0, prepend=samples[:1])  # removes hum and DC offset
    max_lag = round(_MAX_LAG_SECONDS * sample_rate)
    fft_size = 1 << (len(samples) + 2 * max_lag).bit_length()  # padded, so that no lag wraps around
    spectra = np.fft.rfft(whitened, fft_size, axis=0)
    correlations = np.fft.irfft(spectra * spectra[:, [main]].conj(), axis=0)  # [lags, channels]
    peaks = np.abs(correlations[np.arange(-max_lag, max_lag + 1)]).max(0)
    energies = np.square(whitened).sum(0)
    return peaks / (np.sqrt(energies * energies[main]) + 1e-30)
