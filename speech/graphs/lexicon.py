"""Pronunciation lexicons.

    tomato     T AH M EY T OW
    tomato(2)  T AH M AA T OW

``cmu()`` loads the CMU pronouncing dictionary (39 phones of North American English, 125,000 words),
``read(path)`` one of the same format in any language, and ``graphemic(words)`` uses letters as
phones, which needs no dictionary. Words are spelled as ``text.normalize`` leaves them. Silence is
the phone ``SIL``; it occurs between words, never inside one.

References:
    Carnegie Mellon University, The CMU Pronouncing Dictionary, 1993-2014.
"""

import dataclasses
import functools
import itertools
import os
import re
import unicodedata
from collections.abc import Iterable, Iterator, Mapping, Sequence

from ...core.files import table_file, whole_file
from ...core.guards import extras
from ..text import normalize_words, remove_marks

SILENCE = "SIL"

Pronunciation = tuple[str, ...]  # phones

_VARIANT = re.compile(r"\(\d+\)$")  # tomato(2)
_STRESSED = re.compile(r"([A-Z]{2})[012]")  # a vowel of the CMU dictionary: AH0
_TONE = re.compile(r"[A-Z]+[3-9]")  # in a tonal dictionary the 0 of AH0 is a tone, not stress
_DECIMAL = re.compile(r"\d*\.\d+(?:[eE]-?\d+)?")  # a probability, never a phone
_NUMBER = re.compile(rf"[01]|{_DECIMAL.pattern}")  # 1 may be either
_COMMENT = re.compile(r"(?:^|\s)#.*")
_NOISES = frozenset((SILENCE, "SPN", "NSN", "sil", "spn", "nsn"))  # of Kaldi and derived toolkits
_SHOWN = 10  # words in a message


@dataclasses.dataclass(frozen=True)
class Lexicon:
    """Words and their pronunciations.

    Attributes:
        pronunciations: one or more distinct ones per word, the most common first.
    """

    pronunciations: Mapping[str, tuple[Pronunciation, ...]]

    def __post_init__(self) -> None:
        """Refuses an empty lexicon, and pronunciations that are empty, repeat or hold silence."""
        if not self.pronunciations:
            raise ValueError("`pronunciations` must hold a word, got none.")
        for word, variants in self.pronunciations.items():
            if not word or not variants or not all(variants) or len(set(variants)) < len(variants):
                raise ValueError(
                    f"`pronunciations` must hold different phone sequences for each word, none "
                    f"empty, got {variants!r} for {word!r}."
                )
            if any(SILENCE in phones for phones in variants):
                raise ValueError(
                    f"`pronunciations` must not have the silence {SILENCE} inside of a word, got "
                    f"{variants!r} for {word!r}."
                )

    @functools.cached_property
    def phones(self) -> tuple[str, ...]:
        """All phones, sorted, silence among them."""
        spoken = (
            phone
            for variants in self.pronunciations.values()
            for phones in variants
            for phone in phones
        )
        return tuple(sorted({SILENCE, *spoken}))

    def __len__(self) -> int:
        """Number of words."""
        return len(self.pronunciations)

    def __contains__(self, word: object) -> bool:
        """Whether a word has a pronunciation."""
        return word in self.pronunciations

    def __getitem__(self, word: str) -> tuple[Pronunciation, ...]:
        """The pronunciations of a word; see `of` for many words."""
        return self.of([word]).pronunciations[word]

    def of(self, words: Iterable[str]) -> "Lexicon":
        """The part of the lexicon for some words, in their order.

        Raises:
            ValueError: if words have no pronunciation; it names them.
        """
        words = list(dict.fromkeys(words))
        if missing := [word for word in words if word not in self.pronunciations]:
            more = f" and {len(missing) - _SHOWN} more" if len(missing) > _SHOWN else ""
            raise ValueError(
                f"`words` must be in the lexicon, but {', '.join(missing[:_SHOWN])}{more} "
                f"{'are' if len(missing) > 1 else 'is'} not; add pronunciations to its file, or "
                "use `letter_to_sound.cover` or `lexicon.graphemic`."
            )
        return Lexicon({word: self.pronunciations[word] for word in words})


def cmu() -> Lexicon:
    """The CMU dictionary that comes with pocketsphinx, without stress.

    Raises:
        ModuleNotFoundError: if pocketsphinx is not installed.

    Example:
        >>> from gossamer.speech.graphs.lexicon import cmu
        >>> cmu()["tomato"]
        (('T', 'AH', 'M', 'EY', 'T', 'OW'), ('T', 'AH', 'M', 'AA', 'T', 'OW'))
    """
    with extras.needed("hybrid"):
        import pocketsphinx
    return read(pocketsphinx.get_model_path("en-us/cmudict-en-us.dict"))


def read(path: str | os.PathLike[str], *, language: str | None = "en") -> Lexicon:
    """Loads a dictionary in the format of CMU, Kaldi or the Montreal Forced Aligner.

    A line holds a word and its phones between white space; further pronunciations of a word have
    lines of their own, marked as ``word(2)`` or not. Probabilities before the phones, as in Kaldi's
    ``lexiconp.txt``, sort them. Comments begin with ``;;;`` or ``#``. Stress, as in ``AH0``, is
    dropped. Noises (``!SIL``, ``<UNK>``, ``[laughter]``) and what normalizes to several words
    ("ad-lib") never occur in a normalized text and are left out; an abbreviation ("mr.") stands for
    the word without its period where that has no line itself.

    Args:
        path: a text in UTF-8, or Latin-1 if it is English.
        language: see `text.normalize`; None takes words and phones as `write` wrote them.

    Returns:
        The pronunciations in the order of the file.

    Raises:
        ValueError: if the file cannot be read, or a line has no phones or silence among them.
    """
    rows = [row for row in _read_rows(path, language) if not _is_noise(row[1])]
    columns = min((_count(_NUMBER, fields[1:-1]) for _, fields in rows), default=0)
    columns = 0 if language is None else columns
    all_phones = {phone for _, fields in rows for phone in fields[1:]}
    keeps_digits = language is None or any(map(_TONE.fullmatch, all_phones))
    plain = {phone: phone if keeps_digits else _STRESSED.sub(r"\1", phone) for phone in all_phones}
    spelled: dict[str, dict[Pronunciation, float]] = {}
    abbreviated: dict[str, dict[Pronunciation, float]] = {}
    for number, (entry, *fields) in rows:
        numbers = max(columns, _count(_DECIMAL, fields))
        phones = tuple([plain[phone] for phone in fields[numbers:]])
        if not phones or SILENCE in phones:
            raise ValueError(
                f"{os.fspath(path)}, line {number}: must be a word and its phones, none of them "
                f"{SILENCE}, got {' '.join([entry, *fields])[:80]!r}."
            )
        entry = _VARIANT.sub("", entry)
        word = entry if language is None else _normalize(entry, language)
        if not word or " " in word:
            continue
        variants = (spelled if len(word) == len(entry) else abbreviated).setdefault(word, {})
        variants[phones] = max(float(fields[0]) if numbers else 1.0, variants.get(phones, 0.0))
    if not abbreviated and not spelled:
        raise ValueError(f"{os.fspath(path)}: must hold a word and its phones, got none.")
    return Lexicon(
        {
            word: tuple(sorted(variants, key=variants.__getitem__, reverse=True))
            for word, variants in (abbreviated | spelled).items()
        }
    )


def _read_rows(
    path: str | os.PathLike[str], language: str | None
) -> Iterator[tuple[int, list[str]]]:
    """The fields of the lines that are no comments, with their numbers."""
    try:  # CMU's is in Latin-1 up to 0.7b
        text = table_file.read_text(path, otherwise="latin-1" if language == "en" else None)
    except OSError as error:
        raise ValueError(
            f"{os.fspath(path)}: must be a dictionary ({whole_file.reason(error)})."
        ) from None
    for number, line in enumerate(text.split("\n"), start=1):
        # `write` makes no comments, and "#" may be a word.
        line = _COMMENT.sub("", line) if "#" in line and language is not None else line
        if not line.startswith(";;;") and (fields := line.split()):
            yield number, fields


def _count(pattern: re.Pattern[str], fields: Sequence[str]) -> int:
    """How many fields match before the first that does not."""
    return sum(1 for _ in itertools.takewhile(pattern.fullmatch, fields))


def _is_noise(fields: Sequence[str]) -> bool:
    """Whether a line gives something the phone of a noise, as ``!SIL SIL`` does."""
    return fields[-1] in _NOISES and _count(_NUMBER, fields[1:-1]) == len(fields) - 2


def _normalize(entry: str, language: str) -> str:
    """A normalized word, empty for a noise; plain ASCII words take a fast path."""
    if entry.isascii() and entry.isalpha():
        return entry.lower()
    return normalize_words(remove_marks(entry), language)


def write(path: str | os.PathLike[str], lexicon: Lexicon) -> None:
    """Writes a dictionary for `read`."""
    lines = [
        f"{word}{f'({number})' if number > 1 else ''} {' '.join(phones)}\n"
        for word, variants in lexicon.pronunciations.items()
        for number, phones in enumerate(variants, start=1)
    ]
    whole_file.write_text(path, "".join(lines))


def graphemic(words: Iterable[str]) -> Lexicon:
    """A lexicon whose phones are letters, for languages without a dictionary.

    A combining mark belongs to the letter before it, and apostrophes are silent.

    Args:
        words: normalized, of at least one letter each.

    Example:
        >>> from gossamer.speech.graphs.lexicon import graphemic
        >>> graphemic(["it's"]).pronunciations
        {"it's": (('i', 't', 's'),)}
    """
    return Lexicon({word: (_graphemes(word),) for word in words})


def _graphemes(word: str) -> Pronunciation:
    """The letters of a word, each with its combining marks; apostrophes are left out."""
    graphemes: list[str] = []
    for letter in word.replace("'", ""):
        if graphemes and unicodedata.category(letter)[0] == "M":
            graphemes[-1] += letter
        else:
            graphemes.append(letter)
    return tuple(graphemes)
