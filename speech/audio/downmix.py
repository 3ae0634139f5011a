"""Mixes the channels of a live stream into one, without waiting for later samples.

The mix is their mean. A channel that was wired the other way round would cancel the first one, so
it is inverted. That is decided anew at each sample from all before it, and so does not depend on
the lengths of the blocks.
"""

from collections.abc import Iterable, Iterator

import numpy as np

from ...core.guards import user_warnings

# Correlations with the first channel. That of two talkers stays within 0.3; see `channel_choice`.
_INVERTED = (-0.8, -0.5)  # between these a channel's sign goes from -1 to 1, so that nothing clicks
_UNRELATED = 0.3
_AUDIBLE_ENERGY = 1.0  # of the differences of samples: about a second of quiet speech


def mix(blocks: Iterable[np.ndarray], name: object) -> Iterator[np.ndarray]:
    """Turns blocks ``[samples, channels]`` into ``[samples]``; warns once if the channels differ.

    Args:
        blocks: the stream.
        name: of the stream, for the warning.
    """
    last_sample, has_warned = None, False
    products = energies = np.zeros((1, 1))  # [samples, channels], summed from the stream's start
    for block in blocks:
        if block.shape[1] == 1 or not len(block):
            yield block[:, 0]
            continue
        # Hum and offsets hardly reach the differences of samples.
        changes = np.diff(block, axis=0, prepend=block[:1] if last_sample is None else last_sample)
        last_sample = block[-1:]
        products = _continue_sums(products, changes * changes[:, :1])
        energies = _continue_sums(energies, changes**2)
        correlations = products / (np.sqrt(energies * energies[:, :1]) + 1e-20)

        is_audible = energies[-1] > _AUDIBLE_ENERGY
        is_unrelated = is_audible & (np.abs(correlations[-1]) < _UNRELATED)
        if is_audible.sum() > 1 and is_unrelated.any() and not has_warned:
            has_warned = True
            user_warnings.warn(
                f"{name}: its channels differ, and a live stream mixes them, so words are lost "
                "where two talk at once. For a call, stream each channel by itself, as by "
                "`--channel 1`."
            )
        signs = np.interp(correlations, _INVERTED, (-1.0, 1.0))
        yield (signs * block).mean(1).astype(np.float32)


def _continue_sums(earlier: np.ndarray, terms: np.ndarray) -> np.ndarray:
    """Returns running sums of `terms` ``[samples, channels]``, from the last row of `earlier`."""
    terms = terms.astype(np.float64)
    terms[0] += earlier[-1]
    return terms.cumsum(0)
