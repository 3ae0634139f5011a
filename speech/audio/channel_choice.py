"""Channels that hold the same speech, as stereo and surround sound do, become one."""

import itertools
from collections.abc import Iterator

import numpy as np

_AHEAD = 60  # s on which the decision rests
_LAG = 0.02  # s by which a copy may be early or late
_ALIKE = 0.5  # correlation of a copy within a second; that of two speakers stays below 0.3
_FAINT = 0.01  # share of the energy below which other channels are an echo on the line of a call


def merge_copies(blocks: Iterator[np.ndarray], sample_rate: int) -> Iterator[np.ndarray]:
    """Blocks ``[samples, channels]`` as they are, or as ``[samples, 1]`` if the others copy one.

    Whatever the others later hold of their own is mixed in, so that no speech is lost.
    """
    head, length = [], 0
    for block in blocks:
        head.append(block)
        length += len(block)
        if block.shape[1] == 1 or length >= _AHEAD * sample_rate:
            break
    every = itertools.chain(head, blocks)
    if not length or head[0].shape[1] == 1:
        return every
    seconds = [*_seconds(iter(head), sample_rate)]
    energies = np.array([np.square(np.diff(x, axis=0)).sum(0) for x in seconds])
    main = int(energies.sum(0).argmax())
    others = np.delete(energies, main, axis=1)
    copied = np.delete([_find_copies(x, main, sample_rate) for x in seconds], main, axis=1)
    if (others * copied).sum() <= max(0.7 * others.sum(), _FAINT * energies.sum()):
        return every
    own = ((x, ~_find_copies(x, main, sample_rate)) for x in _seconds(every, sample_rate))
    return (np.clip(x[:, [main]] + x[:, is_own].sum(1, keepdims=True), -1, 1) for x, is_own in own)


def _seconds(blocks: Iterator[np.ndarray], sample_rate: int) -> Iterator[np.ndarray]:
    rest = next(blocks)
    for block in itertools.chain([rest[:0]], blocks):
        rest = np.concatenate([rest, block])
        while len(rest) >= 2 * sample_rate:
            second, rest = np.split(rest, [sample_rate])
            yield second
    yield rest


def _find_copies(samples: np.ndarray, main: int, sample_rate: int) -> np.ndarray:
    """``[channels]``: whether each is the main one, but for its level, sign and a small delay."""
    whitened, lag = np.diff(samples, axis=0, prepend=samples[:1]), round(_LAG * sample_rate)
    size = 1 << (len(samples) + 2 * lag).bit_length()
    spectra = np.fft.rfft(whitened, size, axis=0)
    products = np.fft.irfft(spectra * spectra[:, [main]].conj(), axis=0)[np.arange(-lag, lag + 1)]
    energies = np.square(whitened).sum(0)
    is_alike = np.abs(products).max(0) > _ALIKE * np.sqrt(energies * energies[main])
    return is_alike | (np.arange(len(energies)) == main)
