"""Text normalization and the character set of recognizers.

English becomes lower-case letters, apostrophe and space. Other languages keep their letters,
combining marks and digits in Unicode NFC, so that spelling does not depend on the editor. For
transcripts, `_written.make_target` decides which numerals become words. A ``Vocabulary`` maps
characters to labels; 0 is the transducer's blank.
"""

import dataclasses
import functools
import re
import unicodedata
from collections.abc import Callable, Iterable

import numpy as np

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
    """The characters of a corpus; character ``i`` has the label ``i + 1``, and 0 is the blank.

    Attributes:
        characters: sorted, distinct, one code point each.
    """

    characters: tuple[str, ...]

    def __post_init__(self) -> None:
        """Raises unless `characters` are one or more single characters, sorted and distinct."""
        if not self.characters:
            raise ValueError("`characters` must not be empty; use `Vocabulary.of(texts)`.")
        if any(len(character) != 1 for character in self.characters):
            raise ValueError(f"`characters` must be single characters, got {self.characters!r}.")
        if list(self.characters) != sorted(set(self.characters)):
            raise ValueError(
                f"`characters` must be sorted and distinct, got {self.characters!r}; "
                "build one with `Vocabulary.of(texts)`."
            )

    @classmethod
    def of(cls, texts: Iterable[str]) -> "Vocabulary":
        """The vocabulary of some normalized texts."""
        return cls(tuple(sorted(set().union(*texts))))

    def __len__(self) -> int:
        """Number of labels, the blank included."""
        return len(self.characters) + 1

    @functools.cached_property
    def _known(self) -> frozenset[str]:
        """The characters as a set, made once: a loader checks millions of texts."""
        return frozenset(self.characters)

    @functools.cached_property
    def _labels(self) -> dict[str, int]:
        """The label of each character."""
        return {character: label for label, character in enumerate(self.characters, start=1)}

    def unknown(self, text: str) -> str:
        """The characters of ``text`` that have no label, sorted and distinct."""
        known = self._known
        return "" if known.issuperset(text) else "".join(sorted(set(text) - known))

    def encode(self, text: str) -> np.ndarray:
        """Maps normalized text to ``[len(text)]`` int32 labels in ``1..len(self) - 1``.

        Raises:
            ValueError: if a character has no label.
        """
        if unknown := self.unknown(text):
            raise ValueError(
                f"`text` must consist of the vocabulary's characters {''.join(self.characters)!r}, "
                f"got {unknown!r} in {text!r}; normalize the text, or build the vocabulary from it."
            )
        return np.fromiter(map(self._labels.__getitem__, text), np.int32, len(text))

    def decode(self, labels: Iterable[int]) -> str:
        """Maps labels to text, dropping blanks (also used as padding).

        Raises:
            ValueError: if a label lies outside ``0..len(self) - 1``.
        """
        labels = [int(label) for label in labels]
        if outside := [label for label in labels if not 0 <= label < len(self)]:
            raise ValueError(f"`labels` must lie in 0..{len(self) - 1}, got {outside}.")
        return "".join(self.characters[label - 1] for label in labels if label != BLANK_ID)

    def spell(
        self, labels: Iterable[int], seconds: Iterable[float]
    ) -> tuple[str, list[tuple[str, float]]]:
        """The text of labels with single spaces, and each character with its time."""
        labels = list(labels)
        timed_characters = [
            (self.decode([label]), float(time)) for label, time in zip(labels, seconds, strict=True)
        ]
        return " ".join(self.decode(labels).split()), timed_characters


@dataclasses.dataclass(frozen=True)
class Pieces(Vocabulary):
    """The vocabulary of a pretrained recognizer: subword tokens (pieces), as they are written.

    Attributes:
        characters: the text of each label after the blank; a space begins a word.
        tokenize: gives the labels of a text; None in the file of a language model.
    """

    tokenize: Callable[[str], np.ndarray] | None = dataclasses.field(default=None, compare=False)

    def __post_init__(self) -> None:
        """Skips the checks of `Vocabulary`: pieces may be any strings, in label order."""

    def unknown(self, text: str) -> str:
        """Always empty, since `encode` omits whatever has no label."""
        return ""

    def encode(self, text: str) -> np.ndarray:
        """The int32 labels of a text."""
        assert self.tokenize is not None
        return self.tokenize(text)

    def decode(self, labels: Iterable[int]) -> str:
        """The text of labels, with single spaces."""
        return " ".join(super().decode(labels).split())


def resolve_blank_id(blank_id: int, vocabulary_size: int) -> int:
    """Validates the blank's index; a negative one counts from the end, as in torchaudio."""
    if not -vocabulary_size <= blank_id < vocabulary_size:
        raise ValueError(
            f"`blank_id` must lie in the vocabulary of {vocabulary_size}, got {blank_id}. The "
            "vocabulary includes the blank; pass -1 if the blank is its last symbol."
        )
    return blank_id % vocabulary_size
