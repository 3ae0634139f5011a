"""Texts side by side in rows of few shapes: little is padding, and little is compiled."""

from collections.abc import Iterator, Sequence
from typing import NamedTuple

import numpy as np

from ._tokenizer import PretrainedTokenizer

WIDTH, TOKENS = 128, 512  # of a row of short texts, and of a batch


class Packed(NamedTuple):
    """A batch of texts."""

    rows: dict[str, np.ndarray]  # "ids", "positions" and "segments", [rows, width] int32
    texts: list[int]  # which ones, by their place among all
    places: list[slice]  # of each in the flattened rows

    @property
    def firsts(self) -> list[int]:
        """Where each text's logits are."""
        return [place.start for place in self.places]


def pack(tokenizer: PretrainedTokenizer, texts: Sequence[np.ndarray]) -> Iterator[Packed]:
    """Batches that hold every text once, the longest first; a last single row stays alone."""
    waiting: dict[int, list[int]] = {}  # by length
    for number in reversed(range(len(texts))):
        waiting.setdefault(len(texts[number]), []).append(number)

    def fill(room: int) -> Iterator[int]:
        while length := max((x for x in waiting if x <= room), default=0):
            yield waiting[length].pop()
            room -= length
            if not waiting[length]:
                del waiting[length]

    while waiting:
        width = WIDTH if max(waiting) <= WIDTH else -(-max(waiting) // TOKENS) * TOKENS
        rows = [list(fill(width))]
        if waiting:
            rows += [list(fill(width)) for _ in range(TOKENS // width - 1)]
        yield lay_out(tokenizer, texts, rows, width)


def lay_out(
    tokenizer: PretrainedTokenizer,
    texts: Sequence[np.ndarray],
    rows: Sequence[Sequence[int]],
    width: int,
) -> Packed:
    """The batch whose rows hold the texts of these numbers."""
    ids, positions, segments = np.zeros((3, len(rows) * width), np.int32)
    places = []
    for row, numbers in enumerate(rows):
        end = row * width
        for text in map(texts.__getitem__, numbers):
            places.append(place := slice(end, end := end + len(text)))
            ids[place], positions[place] = text, np.arange(len(text))
            segments[place] = tokenizer.segments(text)
    arrays = {"ids": ids, "positions": positions, "segments": segments}
    arrays = {name: x.reshape(-1, width) for name, x in arrays.items()}
    return Packed(arrays, [number for numbers in rows for number in numbers], places)
