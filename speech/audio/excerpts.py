"""Regroups the blocks of a recording into excerpts of one length, each with its surroundings."""

from collections.abc import Iterable, Iterator
from typing import NamedTuple

import numpy as np


class Excerpt(NamedTuple):
    """A part of a recording, and some samples on either side of it."""

    samples: np.ndarray  # [samples, channels], with the margins
    core: slice  # the part itself; the cores of all excerpts make up the recording


def regroup(blocks: Iterable[np.ndarray], size: int, margin: int) -> Iterator[Excerpt]:
    """Cuts blocks ``[samples, channels]`` into excerpts.

    Args:
        blocks: the recording.
        size: samples of a core. The last one takes the rest, which is less than twice as many.
        margin: samples before and after a core, where the recording has them; at most `size`.
    """
    held, start = None, 0  # `start` is where the next core begins in `held`
    for block in blocks:
        held = block if held is None else np.concatenate([held, block])
        while len(held) >= start + 2 * size:
            end = start + size
            yield Excerpt(held[: end + margin], slice(start, end))
            held, start = held[end - margin :], margin
    if held is not None:
        yield Excerpt(held, slice(start, len(held)))
