"""Byte-pair encoding.

Learning starts from characters and repeatedly merges the most frequent adjacent pair.  A space
belongs to the following word, so that concatenating the pieces restores the text.  The library
`tokenizers` learns and applies merges; a run stores the characters and the ordered merges.

References:
    R. Sennrich, B. Haddow, A. Birch, "Neural Machine Translation of Rare Words with Subword
        Units", 2016, arXiv:1508.07909.
"""

import itertools
import json
import re
import unicodedata
from collections.abc import Iterable, Sequence

import numpy as np

from ...core.guards import extras

with extras.needed("language"):
    from tokenizers import Tokenizer, models, trainers

SPECIAL = ("[PAD]", "[START]", "[END]", "[UNKNOWN]")
PAD, START, END, UNKNOWN = range(4)
WORDS = re.compile(r"\s?[^\W\d_]+|\s?\d|\s?[^\w\s]+|\s?_|\s+")
Pair = tuple[str, str]


class BytePairs:
    """A byte-pair tokenizer.

    Args:
        characters: of the training text, in the order of their ids.
        merges: pairs of pieces in the order in which they were joined.

    Example:
        >>> from gossamer.language.translation.byte_pairs import BytePairs
        >>> BytePairs("abc", [("a", "b")]).encode("cab")
        [6, 7, 2]
    """

    def __init__(self, characters: Sequence[str], merges: Sequence[Sequence[str]]):
        if len(set(characters)) < len(characters) or any(
            len(character) != 1 for character in characters
        ):
            raise ValueError(f"`characters` must be different single ones, got {characters!r}.")
        self.characters = tuple(characters)
        self.merges: tuple[Pair, ...] = tuple((first, second) for first, second in merges)
        self.pieces = (*SPECIAL, *self.characters, *(left + right for left, right in self.merges))
        # Backwards, so that a piece that two pairs give has the id of the first.
        numbers = {piece: number for number, piece in reversed([*enumerate(self.pieces)])}
        self._model = Tokenizer(models.BPE(numbers, list(self.merges), unk_token=SPECIAL[UNKNOWN]))

    def __len__(self) -> int:
        return len(self.pieces)

    def encode(self, text: str) -> list[int]:
        """Token ids of a text, followed by `END`; an unseen character is `UNKNOWN`."""
        if not text.isascii() and not set(text).issubset(self.characters):
            # Tables are read with composed accents, so the vocabulary may lack combining ones.
            text = unicodedata.normalize("NFC", text)
        return [*self._model.encode(WORDS.findall(text), is_pretokenized=True).ids, END]

    def decode(self, ids: Iterable[int]) -> str:
        """The text of token ids up to `END`; a replacement character stands for `UNKNOWN`."""
        ended = itertools.takewhile(lambda number: number not in (PAD, END), ids)
        return "".join("\ufffd" if token <= UNKNOWN else self.pieces[token] for token in ended)


def learn(texts: Iterable[str], size: int) -> BytePairs:
    """Learns merges; ties in frequency go to the pair with the lower ids.

    Args:
        texts: training texts, of both languages for a shared vocabulary.
        size: maximum pieces, special ones and characters included; fewer if no pair occurs twice.
    """
    model = Tokenizer(models.BPE())
    trainer = trainers.BpeTrainer(
        vocab_size=size, min_frequency=2, special_tokens=list(SPECIAL), show_progress=False
    )
    model.train_from_iterator((word for text in texts for word in WORDS.findall(text)), trainer)
    learned = json.loads(model.to_str())["model"]
    characters = sorted(piece for piece in learned["vocab"] if len(piece) == 1)
    room = size - len(SPECIAL) - len(characters)
    if not characters or room < 0:
        raise ValueError(
            f"`size` must leave room for the {len(characters)} characters of the text and "
            f"{len(SPECIAL)} special pieces, and there must be text; got {size}."
        )
    return BytePairs(characters, learned["merges"][:room])


def join(pieces: Sequence[str], pair: Pair) -> list[str]:
    """Pieces in which each occurrence of a pair, from the left, became one piece."""
    joined: list[str] = []
    for piece in pieces:
        if joined and (joined[-1], piece) == pair:
            joined[-1] += piece
        else:
            joined.append(piece)
    return joined


def as_rows(encoded: Sequence[Sequence[int] | np.ndarray], length: int) -> np.ndarray:
    """Token ids of texts as [N, length] int32, padded with `PAD` or truncated."""
    rows = np.full((len(encoded), length), PAD, np.int32)
    for row, ids in zip(rows, encoded, strict=True):
        row[: len(ids)] = ids[:length]
    return rows
