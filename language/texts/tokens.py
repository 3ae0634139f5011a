"""Tokenization, with the character range of each token.

A text is put in lower case and split into words and punctuation; a word becomes the longest pieces
in the vocabulary ("##" marks those inside a word), or [UNK].  This is BERT's WordPiece, as
pretrained encoders expect; a vocabulary of whole words is the special case without pieces.  Offsets
map tokens back to characters, for highlighting.

Each Chinese character is a word, as in BERT.  In a vocabulary of whole words, so is each letter of
the other scripts without blanks, such as kana and Thai.  "[SEP]" parts the two texts of a pair.

Padded batches of texts: arrays [N, T] with 0 as padding.

References:
    J. Devlin et al., "BERT: Pre-training of Deep Bidirectional Transformers for Language
        Understanding", 2018, arXiv:1810.04805.
"""

import collections
import re
import unicodedata
from collections.abc import Iterable, Sequence
from typing import Any, NamedTuple

import jax
import numpy as np

from ...core.attribution.blocks import Padding
from ...core.guards import extras

with extras.needed("language"):
    import regex
    from tokenizers.models import WordPiece

SPECIAL = ("[PAD]", "[UNK]", "[CLS]", "[SEP]", "[MASK]")
WORDS = re.compile(r"\w+|[^\w\s]")
LONGEST_WORD = 100  # characters; longer ones are [UNK]
_HAN = r"\p{Unified_Ideograph}\uf900-\ufaff"
_UNSPACED = _HAN + r"\p{Hiragana}\p{Katakana}\p{Thai}\p{Lao}\p{Khmer}\p{Myanmar}"
# Patterns of a word or a punctuation mark: for a vocabulary with pieces, and one of whole words.
BERT_WORDS, _WHOLE = (
    regex.compile(rf"(?V1)\[SEP\]|[[\w\p{{N}}]--[{single}]]+|\S\p{{M}}*")
    for single in (_HAN, _UNSPACED)
)
SURROGATE = re.compile("[\ud800-\udfff]")  # Python reads a byte that is not UTF-8 as one


class Encoded(NamedTuple):
    """A text as token ids, [CLS] and [SEP] around it."""

    ids: np.ndarray  # [T] int32
    offsets: list[tuple[int, int]]  # [T] characters from, to; empty for [CLS] and [SEP]
    words: list[int]  # [T] index of the word or punctuation mark; -1 for [CLS] and [SEP]


class Tokenizer:
    """A WordPiece tokenizer.

    Args:
        vocabulary: pieces in the order of their ids, [PAD] first, with all of `SPECIAL`.
        max_length: maximum tokens, [CLS] and [SEP] included; longer texts are truncated.
        all_scripts: False splits by `WORDS`, as classifiers of releases up to 0.2.0 expect.

    Example:
        >>> from gossamer.language.texts.tokens import SPECIAL, Tokenizer
        >>> Tokenizer([*SPECIAL, "good"]).encode("Good film").ids.tolist()
        [2, 5, 1, 3]
    """

    def __init__(
        self, vocabulary: Sequence[str], max_length: int = 64, *, all_scripts: bool = True
    ):
        self.vocabulary = tuple(vocabulary)
        self.max_length = max_length
        self.all_scripts = all_scripts
        # A vocabulary of whole words cannot cut up the scripts without blanks, such as Thai, so
        # there each of their letters is a word.
        has_pieces = any(piece.startswith("##") for piece in self.vocabulary)
        self._words = (BERT_WORDS if has_pieces else _WHOLE) if all_scripts else WORDS
        self._numbers = {piece: number for number, piece in enumerate(self.vocabulary)}
        missing = [piece for piece in SPECIAL if piece not in self._numbers]
        if missing or self.vocabulary[0] != SPECIAL[0]:
            raise ValueError(
                f"`vocabulary` must start with [PAD] and hold {', '.join(SPECIAL)}, got one that "
                f"starts with {self.vocabulary[:1]} and lacks {missing}."
            )
        if max_length < 3:
            raise ValueError(f"`max_length` must be at least 3, got {max_length}.")
        self._word_piece = WordPiece(
            self._numbers, unk_token=SPECIAL[1], max_input_chars_per_word=LONGEST_WORD
        )
        self.unknown_id, self.start_id, self.end_id, self.mask_id = (
            self._numbers[piece] for piece in SPECIAL[1:]
        )

    def encode(self, text: str) -> Encoded:
        """Tokenizes a text, truncated to `max_length`."""
        ids, offsets, words = [self.start_id], [(0, 0)], [-1]
        for word, match in enumerate(self._words.finditer(text)):
            for number, start, end in self._pieces(match.group()):
                ids.append(number)
                words.append(word)
                offsets.append((match.start() + start, match.start() + end))
        room = self.max_length - 1
        if self.end_id in ids:  # the second text of a pair keeps up to half of the room
            second = ids.index(self.end_id)
            cut = slice(max(room // 2, room - len(ids) + second), second)
            del ids[cut], offsets[cut], words[cut]
        ids = np.array([*ids[:room], self.end_id], np.int32)
        return Encoded(ids, [*offsets[:room], (0, 0)], [*words[:room], -1])

    def encode_all(self, texts: Iterable[str], length: int | None = None) -> np.ndarray:
        """Texts as rows [N, length] int32, padded with 0; `max_length` by default."""
        rows = [self.encode(text).ids for text in texts]
        ids = np.zeros((len(rows), length or self.max_length), np.int32)
        for row, text_ids in zip(ids, rows, strict=True):
            row[: len(text_ids)] = text_ids[: len(row)]
        return ids

    def _pieces(self, word: str) -> list[tuple[int, int, int]]:
        """Id, start and end of each piece of a word."""
        plain = word if word == SPECIAL[3] else fold(word)
        is_text = not SURROGATE.match(plain)  # which stands for a byte that is not UTF-8
        pieces = self._word_piece.tokenize(plain) if is_text else []
        # Offsets are those of the word as written, if folding kept its length.
        if len(pieces) < 2 or len(plain) != len(word):
            return [(piece.id, 0, len(word)) for piece in pieces] or [
                (self.unknown_id, 0, len(word))
            ]
        ends = [0, *(len(plain.encode()[: piece.offsets[1]].decode()) for piece in pieces)]
        return [(piece.id, ends[place], ends[place + 1]) for place, piece in enumerate(pieces)]


def unread(text: str, encoded: Encoded) -> int | None:
    """How many characters are read of a truncated text: n for its first, -n for its last n.

    None if it was not truncated.
    """
    start = min((first for first, last in encoded.offsets if first < last), default=0)
    if any(map(str.isalnum, text[:start])):  # more than the blanks and marks that tokenizers drop
        return start - len(text)
    end = max(end for _, end in encoded.offsets)
    return end if text[end:].strip() else None


def fold(word: str) -> str:
    """A word in lower case and without accents."""
    if word.isascii():  # most are, and this is ten times as fast
        return word.lower()
    decomposed = unicodedata.normalize("NFD", word.lower())
    return "".join(character for character in decomposed if unicodedata.category(character) != "Mn")


def split_words(text: str) -> list[str]:
    """Folded words and punctuation marks of a text."""
    return [fold(word) for word in _WHOLE.findall(text) if word != SPECIAL[3]]


def count_vocabulary(texts: Iterable[str], *, size: int = 8000, min_count: int = 2) -> list[str]:
    """A vocabulary of at most `size` entries: the special ones and the most frequent words."""
    return most_frequent((word for text in texts for word in split_words(text)), size, min_count)


def most_frequent(words: Iterable[str], size: int, min_count: int = 2) -> list[str]:
    """A vocabulary of at most `size`: the special tokens, then the words that occur most often."""
    counts = collections.Counter(words)
    frequent = sorted(
        (word for word in counts if counts[word] >= min_count),
        key=lambda word: (-counts[word], word),
    )
    return [*SPECIAL, *frequent][:size]


def _lengths(examples: Any) -> np.ndarray:
    return np.count_nonzero(examples["ids"], axis=1)


def _cut(block: Any, length: int) -> Any:
    return jax.tree.map(lambda leaf: leaf[:, :length] if np.ndim(leaf) > 1 else leaf, block)


TEXTS = Padding(_lengths, _cut, widths=(16, 24, 32, 48, 64, 96, 128, 192, 256))
"""How examples of `losses` are padded, for `Blocks`, which then trims blocks of short texts."""
