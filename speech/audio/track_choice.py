"""Which channels of a recording with several tracks are transcribed.

After the channels of each track, those of different tracks are compared. As within a track, the
first minute decides which are copies, and whatever a channel has of its own later on is kept. Stems
are found anew each minute, from all audio so far, since a guest may join at any time.

    copies    the same audio in two codecs, or the microphones of a room, become one channel
    stems     screen recorders store a mix beside its sources (stems), which are muted
    talkers   the sides of a call stay apart, without their echoes of each other

A track is one audio stream of a file, and a block is an array of consecutive samples.
"""

import functools
import itertools
from collections.abc import Iterable, Iterator, Sequence

import numpy as np

from . import channel_choice, crosstalk, excerpts, microphones

_STEM_DECISION_SECONDS = 60  # are read ahead, and then muted by one decision
_MIN_STEM_SHARE = 0.7  # of a channel's energy that a mix has too, as for copies within a track
_MIN_MIXED_POWER = 0.1  # of a stem's power; a mean of three sources has 1/9, and an echo less
_MIN_MIXED_CORRELATION = 0.3  # of a stem with its mix; that of two speakers stays below it


def find_distinct(
    tracks: Sequence[Iterator[np.ndarray]], sample_rate: int
) -> dict[int, Iterator[np.ndarray]]:
    """Splits a recording into channels of blocks ``[samples]``, without duplicated audio.

    Args:
        tracks: the blocks ``[samples, channels]`` of each.
        sample_rate: in Hz.

    Returns:
        The blocks by channel number, from 1 through all tracks. Merged channels take the lowest.
    """
    merge = functools.partial(channel_choice.merge_copies, sample_rate=sample_rate)
    # None asks for all channels, so no name is needed for the error about a missing one.
    channels = channel_choice.split_tracks(tracks, "", None, merge)
    if len(tracks) > 1:
        channels = _merge_copies(channels, sample_rate)
    if len(tracks) == 1 or len(channels) == 1:
        return channels
    # Rejoin the channels in blocks of a second, mute the sources of a mix, and remove echoes.
    blocks = _mute_stems(channel_choice.join(channels.values(), sample_rate), sample_rate)
    cleaned = channel_choice.split_tracks([crosstalk.remove(blocks, sample_rate)], "", None)
    return dict(zip(channels, cleaned.values(), strict=True))


def _merge_copies(
    channels: dict[int, Iterator[np.ndarray]], sample_rate: int
) -> dict[int, Iterator[np.ndarray]]:
    """Groups the channels that carry the same speech, and merges each group into one.

    Both dictionaries map channel numbers to blocks ``[samples]``. If channel 3 copies channel 1,
    the keys 1, 2, 3 become 1, 2. The first minute decides.
    """
    joined = channel_choice.join(channels.values(), sample_rate)
    beginning, blocks = channel_choice.peek(joined, sample_rate)
    groups: list[list[int]] = []  # of columns of the joined blocks
    for index in range(len(channels)):
        for group in groups:
            if channel_choice.hear_the_same(beginning[:, [group[0], index]], sample_rate):
                group.append(index)
                break
        else:
            groups.append([index])

    def merge(group: list[int], blocks: Iterable[np.ndarray]) -> Iterator[np.ndarray]:
        members = (block[:, group] for block in blocks)
        if len(group) > 1:
            members = microphones.merge(members, sample_rate, first=0)
        return (block[:, 0] for block in members)

    channel_numbers = list(channels)
    copies = itertools.tee(blocks, len(groups))  # Each group reads all blocks, at its own pace.
    merged = {}
    for group, copy in zip(groups, copies, strict=True):
        merged[channel_numbers[group[0]]] = merge(group, copy)
    return merged


def _mute_stems(blocks: Iterator[np.ndarray], sample_rate: int) -> Iterator[np.ndarray]:
    """Silences each stem of blocks ``[samples, channels]`` wherever its mix has the same sound."""
    # Each excerpt is a second, `core`, with half a second of context on either side.
    seconds = excerpts.regroup(blocks, sample_rate, sample_rate // 2)
    shared, totals = np.zeros(()), np.zeros(())  # energies so far, see `_find_mixes`
    while minute := list(itertools.islice(seconds, _STEM_DECISION_SECONDS)):
        for samples, core in minute:
            shared = shared + _measure_shared_energies(samples[core], sample_rate)
            totals = totals + channel_choice.sum_energies(samples[core])
        mixes = _find_mixes(shared / np.maximum(totals, 1e-20))
        for samples, core in minute:
            second = samples[core].copy()
            for stem, mix in mixes.items():
                _, correlation = channel_choice.correlate(samples[:, [mix, stem]], 0, sample_rate)
                if correlation > _MIN_MIXED_CORRELATION:
                    second[:, stem] = 0
            yield second


def _measure_shared_energies(second: np.ndarray, sample_rate: int) -> np.ndarray:
    """Returns ``[mix, stem]``: a channel's energy in ``[samples, channels]``, if the mix has it."""
    energies = channel_choice.sum_energies(second)
    shared = np.zeros((len(energies), len(energies)))
    for mix in np.flatnonzero(energies).tolist():
        is_alike = channel_choice.correlate(second, mix, sample_rate) > _MIN_MIXED_CORRELATION
        # A much quieter channel has only an echo of the stem, and is no mix of it.
        is_mix_loud_enough = energies[mix] >= _MIN_MIXED_POWER * energies
        shared[mix] = energies * is_alike * is_mix_loud_enough
    return shared


def _find_mixes(shared_fractions: np.ndarray) -> dict[int, int]:
    """Finds the stems among the channels; returns the index of each one's mix.

    If channel 0 is the sum of a microphone on channel 1 and the system's audio on channel 2, the
    result is {1: 0, 2: 0}: most of each stem's energy is in the mix too, but not the reverse.

    Args:
        shared_fractions: ``[mix, stem]``, the fraction of a channel's energy that lies in the
            seconds in which another one contains it.
    """
    # contains[mix, stem]: the mix has most of the stem, and more of it than the other way round.
    contains = (shared_fractions > _MIN_STEM_SHARE) & (shared_fractions > shared_fractions.T)
    # Stems are muted, so none may serve as a mix; otherwise a cycle could mute all audio.
    is_stem = contains.any(axis=0)  # [channels]
    contains[is_stem, :] = False
    return {int(stem): int(mix) for mix, stem in np.argwhere(contains)}
