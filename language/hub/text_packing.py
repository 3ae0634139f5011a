"""Texts side by side in rows of few shapes: little is padding, and little is compiled."""

from collections.abc import Iterator, Sequence
from typing import NamedTuple

import numpy as np

from ._tokenizer import PretrainedTokenizer

WIDTH = 128  # tokens of a row, if all remaining texts fit into one
TOKENS = 512  # of a batch; for longer texts a row is a multiple of this wide
_PADDED_TOKENS, _NARROWEST = 256, 32  # of a batch with one text in a row, and of its rows


class Packed(NamedTuple):
    """A batch of texts."""

    rows: dict[str, np.ndarray]  # "ids", "positions" and "segments", [rows, width] int32
    texts: list[int]  # the index of each of its texts in the list that was packed
    places: list[slice]  # the tokens of each text in the flattened rows

    @property
    def firsts(self) -> list[int]:
        """The first token of each text in the flattened rows, where its logits are."""
        return [place.start for place in self.places]


def pack(tokenizer: PretrainedTokenizer, texts: Sequence[np.ndarray]) -> Iterator[Packed]:
    """Packs texts, given by their token ids, into batches that hold every text once.

    Each row is filled greedily, with the longest text that still fits.  If the first row of a batch
    takes all remaining texts, the batch has that row alone.
    """
    waiting: dict[int, list[int]] = {}  # indices of the texts that are not packed yet, by length
    for number in reversed(range(len(texts))):
        waiting.setdefault(len(texts[number]), []).append(number)

    def fill(room: int) -> Iterator[int]:
        while length := max((size for size in waiting if size <= room), default=0):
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


def pad(tokenizer: PretrainedTokenizer, texts: Sequence[np.ndarray]) -> Iterator[Packed]:
    """Batches with one text in a row, whose width is a power of two, and of one shape for each."""
    waiting = sorted(range(len(texts)), key=lambda number: len(texts[number]))
    while waiting:
        width = max(_NARROWEST, 1 << (len(texts[waiting[-1]]) - 1).bit_length())
        width = min(width, tokenizer.max_length)
        num_rows = max(_PADDED_TOKENS // width, 1)
        rows = [[waiting.pop()] if waiting else [] for _ in range(num_rows)]
        yield lay_out(tokenizer, texts, rows, width)


def lay_out(
    tokenizer: PretrainedTokenizer,
    texts: Sequence[np.ndarray],
    rows: Sequence[Sequence[int]],
    width: int,
) -> Packed:
    """Makes a batch in which row i holds the texts of the indices `rows[i]`, side by side."""
    ids, positions, segments = np.zeros((3, len(rows) * width), np.int32)
    places = []
    for row, numbers in enumerate(rows):
        end = row * width
        for text in map(texts.__getitem__, numbers):
            place = slice(end, end + len(text))
            places.append(place)
            end = place.stop
            ids[place], positions[place] = text, np.arange(len(text))
            segments[place] = tokenizer.segments(text)
    arrays = {"ids": ids, "positions": positions, "segments": segments}
    arrays = {name: x.reshape(-1, width) for name, x in arrays.items()}
    return Packed(arrays, [number for numbers in rows for number in numbers], places)
