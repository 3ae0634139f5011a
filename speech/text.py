"""Text normalization and the labels of recognizers.

English becomes lower-case letters, apostrophe and space. Other languages keep their letters,
combining marks and digits in Unicode NFC, so that spelling does not depend on the editor. For
transcripts, `_written.make_target` decides which numerals become words. A ``Vocabulary`` maps
text to labels, which are characters or subwords; 0 is the transducer's blank.
"""

import base64
import dataclasses
import functools
import os
import re
import unicodedata
from collections.abc import Callable, Iterable
from typing import TYPE_CHECKING, Any

import numpy as np

if TYPE_CHECKING:
    from .subwords import Tokenizer

BLANK_ID = 0

_DIGITS = ("zero", "one", "two", "three", "four", "five", "six", "seven", "eight", "nine")
_LETTERS = str.maketrans(  # those that do not decompose into a-z and an accent
    {"ß": "ss", "æ": "ae", "œ": "oe", "ø": "o", "ł": "l", "đ": "d", "ð": "d", "þ": "th"}
)
_MARKS = re.compile(
    r"""
      \[[^]]{0,500}+\] | \{[^}]{0,500}+\}
    | <(?![\s\d=])[^>]{0,500}+>             # but not "x < 5 and y > 3"
    | \(%?[^\W\d]\w*\)                      # but not the area code "(555)"
    | (?<!\S)%[A-Za-z][\w-]+ | \+\+\w+\+\+  # as NIST and CMU Sphinx write them
    """,
    re.VERBOSE,
)
# Signs that are spoken: of currencies, of mathematics, and a few others. The signs *, < and > also
# stress and quote, so they count only as a word of their own, or beside a digit.
SYMBOL = (
    r"[&@#%‰§°№+=±\xd7÷\u2200-\u22ff$¢£¥\u20a0-\u20c0]"
    r"|(?<!\S)[*<>](?=[.,?!]?(?!\S))|(?<=\d)[*<>]|[*<>](?=\d)"
)
# What `normalize_words` keeps: digits, fractions and powers; punctuation between digits; a leading
# minus or decimal point; symbols.
_NUMERALS_AND_SYMBOLS = re.compile(
    r"([\d¼-¾⅐-⅞²³]+|(?<=\d)[-\u2013.,:/^](?=\d)|(?<![^\s(])(?:-\.?|\.)(?=[$£€]?\d)" f"|{SYMBOL})"
)
_APOSTROPHES = str.maketrans(dict.fromkeys("\u2018\u2019\u02bc\uff07`", "'"))

# Characters that may stand unseen within a word: the soft hyphen, joiners and marks of direction.
# The zero-width space and the non-joiner are not among them, since they do separate.
INVISIBLE = re.compile("[\xad\u061c\u180e\u200d-\u200f\u202a-\u202e\u2060-\u2069\ufeff]")


def spell_digits(text: str) -> str:
    """Spells every digit 0-9 as a separate English word.

    Example:
        >>> from gossamer.speech.text import spell_digits
        >>> spell_digits("dial 42")
        'dial four two'
    """
    spelled = re.sub("[0-9]", lambda match: f" {_DIGITS[int(match[0])]} ", text)
    return re.sub(r" {2,}", " ", spelled).strip()


def remove_marks(text: str) -> str:
    """Removes non-speech annotations: ``[noise]``, ``<unk>``, ``(beep)``, ``%HESITATION``.

    Example:
        >>> from gossamer.speech.text import remove_marks
        >>> remove_marks("[noise] hello <unk>").strip()
        'hello'
    """
    return _MARKS.sub(" ", text)


def normalize(text: str, *, language: str = "en") -> str:
    """Reduces a transcript to what is spoken.

    Args:
        text: a transcript, in any Unicode form.
        language: ``"en"`` keeps ``a-z``, apostrophe and space, drops accents and spells digits
            one by one; any other code keeps every letter, combining mark, digit and apostrophe,
            in form C.

    Returns:
        Lower-case words separated by single spaces; empty if nothing is spoken.

    Example:
        >>> from gossamer.speech.text import normalize
        >>> normalize("Press 5, please -- it\u2019s Zoe\u0308!")
        "press five please it's zoe"
    """
    text = _fold(text)
    if language == "en":
        text = spell_digits(_drop_accents(text))
    return _join_words(_blank_punctuation(text, language))


def normalize_words(text: str, language: str) -> str:
    """Normalizes the words of a text as `normalize` does; numerals and symbols stay as written.

    Example:
        >>> from gossamer.speech.text import normalize_words
        >>> normalize_words("R&D: up 3.5%!", "en")
        'r&d up 3.5%'
    """
    parts = _NUMERALS_AND_SYMBOLS.split(_fold(text))  # The odd parts are the matches.
    parts[::2] = [_blank_punctuation(passage, language) for passage in parts[::2]]
    return _join_words("".join(parts))


def has_numerals(text: str) -> bool:
    """Tells whether a text has a numeral or a symbol, which may be spoken in several ways."""
    return _NUMERALS_AND_SYMBOLS.search(text) is not None


def _fold(text: str) -> str:
    """Returns a text in lower case and form C, with one kind of apostrophe and nothing unseen."""
    text = INVISIBLE.sub("", text).translate(_APOSTROPHES)
    # Lower-casing may decompose (Turkish dotted I), hence form C once more.
    return unicodedata.normalize("NFC", unicodedata.normalize("NFC", text).lower())


def _drop_accents(text: str) -> str:
    """Splits accents off their letters and drops them; `_LETTERS` spells the others, as ß."""
    if text.isascii():
        return text
    decomposed = unicodedata.normalize("NFKD", text)
    return "".join(c for c in decomposed if not unicodedata.combining(c)).translate(_LETTERS)


def _blank_punctuation(text: str, language: str) -> str:
    """Replaces by spaces whatever is no part of a word in a language."""
    if language == "en":
        return re.sub("[^a-z']+", " ", _drop_accents(text))
    # Unicode's categories L, M and N are letters, combining marks and numbers.
    return "".join(c if c == "'" or unicodedata.category(c)[0] in "LMN" else " " for c in text)


def _join_words(text: str) -> str:
    """Joins the words of a text by single spaces, without their quotation marks."""
    # An apostrophe is a letter inside or at the edge of a word, a quotation mark around one.
    if "'" not in text:
        return " ".join(text.split())
    words = (word.strip("'") if word[0] == word[-1] == "'" else word for word in text.split())
    return " ".join(word for word in words if word.strip("'"))


@dataclasses.dataclass(frozen=True)
class Vocabulary:
    """The labels of a recognizer, characters or subwords; label 0 is the blank.

    A corpus has one, which `open_data` makes or is given, and `save` stores it with the model. Its
    length counts the blank.

    Attributes:
        pieces: the text of each label after the blank; a space begins a word. Without a
            SentencePiece model, they are sorted and distinct, and a text is split from the left
            into the longest pieces.
        sentencepiece: the model that splits texts, from `learn_bpe` or `from_sentencepiece`.

    Example:
        >>> texts = gossamer.speech.open_data("prompts").train.texts
        >>> vocabulary = gossamer.speech.Vocabulary.learn_bpe(texts, 500)
        >>> labels = vocabulary.encode("please hold")
        >>> len(vocabulary), len(labels), vocabulary.decode(labels)
        (500, 2, 'please hold')
    """

    pieces: tuple[str, ...]
    sentencepiece: bytes = dataclasses.field(default=b"", repr=False, compare=False, kw_only=True)

    def __post_init__(self) -> None:
        """Raises unless listed `pieces` are one or more texts, sorted and distinct."""
        object.__setattr__(self, "pieces", tuple(self.pieces))
        if self.sentencepiece:
            return
        if not self.pieces or not all(isinstance(piece, str) and piece for piece in self.pieces):
            raise ValueError(
                "`pieces` must not be empty, and each must be a text; use `Vocabulary.of(texts)`."
            )
        if list(self.pieces) != sorted(set(self.pieces)):
            raise ValueError(
                f"`pieces` must be sorted and distinct, got {self.pieces!r:.200}; build a "
                "vocabulary with `Vocabulary.of`, `learn_bpe` or `from_sentencepiece`."
            )

    @classmethod
    def of(cls, texts: Iterable[str]) -> "Vocabulary":
        """Returns the vocabulary of the characters of some normalized texts."""
        return cls(tuple(sorted(set().union(*texts))))

    @classmethod
    def learn_bpe(
        cls, texts: Iterable[str], size: int, *, characters: Iterable[str] = ""
    ) -> "Vocabulary":
        """Learns subwords by byte pair encoding, with the library sentencepiece.

        Args:
            texts: normalized sentences, such as ``corpus.train.texts``. Each of their characters
                gets a label, and the same texts give the same labels.
            size: the number of labels, the blank included.
            characters: further ones that get a label, such as those of the test set.
        """
        from . import subwords  # late, since decoding and exports need no library

        if isinstance(texts, str):
            raise TypeError("`texts` must be a list of sentences, such as `corpus.train.texts`.")
        model = subwords.learn_bpe(list(texts), size, characters)
        return cls(subwords.Tokenizer(model).pieces, sentencepiece=model)

    @classmethod
    def from_sentencepiece(cls, path: str | os.PathLike[str]) -> "Vocabulary":
        """Reads a SentencePiece model, such as icefall's bpe.model or NeMo's tokenizer.model.

        The labels are the model's ids. Its first piece, usually ``<blk>`` or ``<unk>``, serves as
        the blank; if that piece is text, all ids move up by one. A text that needs ``<unk>`` or
        byte pieces is refused. A model that has only capitals reads any case, and writes lower
        case, as corpora have it.
        """
        from . import subwords

        model = subwords.read(path)
        return cls(subwords.Tokenizer(model).pieces, sentencepiece=model)

    def to_json(self) -> list[str] | dict[str, Any]:
        """Returns the vocabulary as files store it, in lists, dictionaries and strings."""
        if not self.sentencepiece:
            return list(self.pieces)
        model = base64.b64encode(self.sentencepiece).decode()
        return {"pieces": list(self.pieces), "sentencepiece": model}

    @classmethod
    def from_json(cls, stored: list[str] | dict[str, Any]) -> "Vocabulary":
        """Returns the vocabulary whose `to_json` gave `stored`."""
        if not isinstance(stored, dict):
            return cls(tuple(stored))
        if "characters" in stored:  # as the files of users' modules had it until release 0.12.0
            return cls(stored["characters"])
        return cls(stored["pieces"], sentencepiece=base64.b64decode(stored["sentencepiece"]))

    def __len__(self) -> int:
        """Number of labels, the blank included."""
        return len(self.pieces) + 1

    @functools.cached_property
    def characters(self) -> tuple[str, ...]:
        """The pieces that are single characters, sorted."""
        return tuple(sorted({piece for piece in self.pieces if len(piece) == 1}))

    @functools.cached_property
    def has_subwords(self) -> bool:
        """Whether any label is not a single character."""
        return bool(self.sentencepiece) or len(self.characters) < len(self.pieces)

    @functools.cached_property
    def _known(self) -> frozenset[str]:
        """The characters as a set, made once: a loader checks millions of texts."""
        return frozenset(self.characters)

    @functools.cached_property
    def _labels(self) -> dict[str, int]:
        """The label of each piece."""
        return {piece: label for label, piece in enumerate(self.pieces, start=1)}

    @functools.cached_property
    def _longest_piece(self) -> re.Pattern[str]:
        """Matches the longest piece at a position, or else any character."""
        longest_first = sorted(self.pieces, key=len, reverse=True)
        return re.compile("|".join([*map(re.escape, longest_first), "."]), re.DOTALL)

    @functools.cached_property
    def _tokenizer(self) -> "Tokenizer":
        from . import subwords

        return subwords.Tokenizer(self.sentencepiece)

    def _split(self, text: str) -> np.ndarray:
        """Returns a text's int32 labels; what has none becomes the blank or an empty piece."""
        if self.sentencepiece:
            return self._tokenizer.encode(text)
        pieces = self._longest_piece.findall(text) if self.has_subwords else text
        return np.array([self._labels.get(piece, BLANK_ID) for piece in pieces], np.int32)

    def unknown(self, text: str) -> str:
        """The characters that keep ``text`` from being encoded, sorted and distinct."""
        if self._known.issuperset(text):
            return ""
        # A longer piece may hold such a character, or a SentencePiece model may replace it.
        if all(label != BLANK_ID and self.pieces[label - 1] for label in self._split(text)):
            return ""
        return "".join(sorted(set(text) - self._known))

    def encode(self, text: str) -> np.ndarray:
        """Maps normalized text to int32 labels in ``1..len(self) - 1``.

        Raises:
            ValueError: if a character has no label.
        """
        if unknown := self.unknown(text):
            raise ValueError(
                f"`text` must consist of the vocabulary's characters {''.join(self.characters)!r}, "
                f"got {unknown!r} in {text!r}; normalize the text, or build the vocabulary from it."
            )
        return self._split(text)

    def count_labels(self, texts: Iterable[str]) -> np.ndarray:
        """Returns the number of labels of each text, without checking its characters."""
        sequences = map(self._split, texts) if self.has_subwords else texts
        return np.fromiter(map(len, sequences), np.int64)

    def decode(self, labels: Iterable[int]) -> str:
        """Maps labels to text, dropping blanks (also used as padding).

        Raises:
            ValueError: if a label lies outside ``0..len(self) - 1``.
        """
        text = "".join(self._look_up(labels))
        # The piece that begins the first word has a space too.
        return " ".join(text.split()) if self.has_subwords else text

    def _look_up(self, labels: Iterable[int]) -> list[str]:
        """Returns the text of each label, which is empty for the blank."""
        labels = [int(label) for label in labels]
        if outside := [label for label in labels if not 0 <= label < len(self)]:
            raise ValueError(f"`labels` must lie in 0..{len(self) - 1}, got {outside}.")
        return ["" if label == BLANK_ID else self.pieces[label - 1] for label in labels]

    def spell(
        self, labels: Iterable[int], seconds: Iterable[float]
    ) -> tuple[str, list[tuple[str, float]]]:
        """The text of labels with single spaces, and each character with the time of its label."""
        pieces = self._look_up(labels)
        timed_characters = [
            (character, float(time))
            for piece, time in zip(pieces, seconds, strict=True)
            for character in piece
        ]
        return " ".join("".join(pieces).split()), timed_characters

    def spread(self, labels: Iterable[int], log_probs: Iterable[float]) -> list[float]:
        """Shares each label's log probability among its letters, for the characters of `spell`."""
        shares = []
        for piece, log_prob in zip(self._look_up(labels), log_probs, strict=True):
            num_letters = len("".join(piece.split()))
            shares += [
                0.0 if character.isspace() else log_prob / num_letters for character in piece
            ]
        return shares


@dataclasses.dataclass(frozen=True)
class Pieces(Vocabulary):
    """The vocabulary of a pretrained recognizer, whose own tokenizer splits texts as written.

    Attributes:
        tokenize: gives the labels of a text; None in the file of a language model.
    """

    tokenize: Callable[[str], np.ndarray] | None = dataclasses.field(default=None, compare=False)

    def __post_init__(self) -> None:
        """Skips the checks of `Vocabulary`: pieces may be any strings, in label order."""

    def unknown(self, text: str) -> str:
        """Always empty, since `encode` omits whatever has no label."""
        return ""

    def _split(self, text: str) -> np.ndarray:
        assert self.tokenize is not None
        return self.tokenize(text)


def resolve_blank_id(blank_id: int, vocabulary_size: int) -> int:
    """Validates the blank's index; a negative one counts from the end, as in torchaudio."""
    if not -vocabulary_size <= blank_id < vocabulary_size:
        raise ValueError(
            f"`blank_id` must lie in the vocabulary of {vocabulary_size}, got {blank_id}. The "
            "vocabulary includes the blank; pass -1 if the blank is its last symbol."
        )
    return blank_id % vocabulary_size
