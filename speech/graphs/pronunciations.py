"""Pronunciations of a run: a named lexicon, with letter-to-sound conversion for other words.

A recognizer has only the phones of its corpus. A rare one that it lacks is replaced by the phone it
most often alternates with in variants of the same words, as JH for ZH in "garage". A numeral
such as "1984" has a pronunciation for each usual reading, so the recording decides among them.
"""

import collections
import itertools
import json
import string
from collections.abc import Collection, Sequence
from pathlib import Path
from typing import Any

from ...core.guards import texts, user_warnings
from .. import _written
from ..config import stored_paths
from ..config.hybrid_folder import LEXICON
from ..text import has_numerals, normalize_words
from . import letter_to_sound, lexicon, respelling
from .lexicon import Lexicon
from .ngram import SPECIAL, NGram

_LARGE = 50_000  # words of a lexicon that letter-to-sound conversion can learn from as well


def load(
    name: str,
    words: Sequence[str],
    *,
    phones: Collection[str] | None = None,
    language: str = "en",
) -> Lexicon:
    """The pronunciations of words.

    Args:
        name: see `HybridRun.lexicon`.
        words: to look up.
        phones: the recognizer's phone set, None for all; others are substituted where possible.
        language: of the words, see `text.normalize`.

    Returns:
        A lexicon of these words; missing ones come from letter-to-sound conversion.

    Raises:
        ValueError: if the lexicon cannot be read, or words have no pronunciation.
    """
    if name == "graphemic":
        return lexicon.graphemic(words)
    whole = lexicon.cmu() if name == "cmu" else lexicon.read(name, language=language)
    covered = _cover(whole, words, language).of(words)
    if phones is None or set(covered.phones) <= set(phones):
        return covered
    substitutes = _find_substitutes(whole, phones)
    return Lexicon(
        {
            word: tuple(
                dict.fromkeys(
                    tuple(substitutes.get(phone, phone) for phone in said) for said in variants
                )
            )
            for word, variants in covered.pronunciations.items()
        }
    )


def of_run(folder: str | Path, name: str | None, words: Sequence[str]) -> Lexicon:
    """The pronunciations of words for the recognizer of a run.

    Args:
        folder: of the run.
        name: see `HybridRun.lexicon`; None takes the run's own lexicon.
        words: to look up.

    Returns:
        Pronunciations in the run's phones; a phone that it lacks stays if nothing can replace it.

    Raises:
        ValueError: if the lexicon cannot be read, or words have no pronunciation.
    """
    known = lexicon.read(Path(folder) / LEXICON, language=None)
    missing = [word for word in words if name is not None or word not in known]
    if not missing:
        return known.of(words)
    from ...core.runs import run_folder  # imports JAX

    config = run_folder.read_config(folder)
    language = _read_language(config)
    if name is None and config["lexicon"] == "cmu" and len(known) > _LARGE:
        return _cover(known, missing, language).of(words)
    name = name or stored_paths.find(config["lexicon"], folder)
    others = load(name, missing, phones=known.phones, language=language)
    return Lexicon({**known.pronunciations, **others.pronunciations}).of(words)


def keep_pronounceable(model: NGram, known: Lexicon, name: str, language: str) -> NGram:
    """Leaves out, with a notice, the words of n-grams that no letters' sounds give, such as "π".

    Args:
        model: n-grams of words in lower case.
        known: the recognizer's own pronunciations.
        name: of the lexicon that pronounces other words, see `HybridRun.lexicon`.
        language: of the words, see `text.normalize`.

    Raises:
        ValueError: if no word is left.
    """
    words = model.words[len(SPECIAL) :]
    letters = set().union(*known.pronunciations, "'")
    if name == "cmu":
        letters.update(string.ascii_lowercase)

    def can_pronounce(word: str) -> bool:
        readings = [] if name == "graphemic" else _list_readings(word, language)
        spelled = "".join("".join(readings).split()) or word
        return letters.issuperset(spelled) and bool(word.strip("'"))

    def find_others() -> set[str]:
        return {word for word in words if word not in known and not can_pronounce(word)}

    if name not in ("cmu", "graphemic") and find_others():
        letters.update(*lexicon.read(name, language=language).pronunciations)
    if not (others := find_others()):
        return model
    examples = texts.one_line(", ".join(f"{word!r:.40}" for word in sorted(others)[:3]))
    if len(others) == len(words):
        raise ValueError(
            f"the language model must have words in the recognizer's letters, got {examples}; "
            "take n-grams of its language, as by `gossamer train ngram`."
        )
    user_warnings.log(
        f"{len(others)} of the language model's {len(words)} words have no pronunciation, and are "
        f"left out, such as {examples}."
    )
    return respelling.respell(model, lambda word: None if word in others else word)


def keep_pronounceable_in_run(model: NGram, folder: str | Path) -> NGram:
    """Applies `keep_pronounceable` for the recognizer of a run."""
    known = lexicon.read(Path(folder) / LEXICON, language=None)
    if all(word in known for word in model.words[len(SPECIAL) :]):
        return model
    config = json.loads(Path(folder, "config.json").read_bytes())
    name, language = stored_paths.find(config["lexicon"], folder), _read_language(config)
    return keep_pronounceable(model, known, name, language)


def _cover(known: Lexicon, words: Sequence[str], language: str) -> Lexicon:
    """Adds missing words by letter-to-sound conversion, and missing numerals by their readings."""
    readings = {word: _list_readings(word, language) for word in words if word not in known}
    spoken = [part for word in readings for part in " ".join(readings[word] or [word]).split()]
    covered = letter_to_sound.cover(known, spoken)

    def pronounce(reading: str) -> lexicon.Pronunciation:
        return tuple(phone for word in reading.split() for phone in covered[word][0])

    numerals = {
        word: (*dict.fromkeys(map(pronounce, said)),) for word, said in readings.items() if said
    }
    return Lexicon({**covered.pronunciations, **numerals}) if numerals else covered


def _list_readings(word: str, language: str) -> list[str]:
    """Lists the readings of a numeral or a symbol in words; none for any other word."""
    if not has_numerals(word) or normalize_words(word, language) != word:
        return []
    readings = _written.list_readings(word, language)
    return [reading for reading in readings if not has_numerals(reading)]


def _read_language(config: dict[str, Any]) -> str:
    return config.get("data", {}).get("language", "en")


def _find_substitutes(whole: Lexicon, phones: Collection[str]) -> dict[str, str]:
    """Maps phones that a recognizer lacks to the one among its `phones` that best replaces each.

    The evidence is pairs of pronunciations of one word in the lexicon `whole` that differ in a
    single phone, as ZH and JH in "garage"; the most frequent partner wins. A phone without a
    partner among `phones` gets no entry.
    """
    partner_counts: dict[str, collections.Counter[str]] = collections.defaultdict(
        collections.Counter
    )
    for variants in whole.pronunciations.values():
        for pair in itertools.permutations(variants, 2):
            if len(pair[0]) == len(pair[1]):
                different = [
                    (first, second) for first, second in zip(*pair, strict=True) if first != second
                ]
                if len(different) == 1 and different[0][0] not in phones:
                    partner_counts[different[0][0]][different[0][1]] += different[0][1] in phones
    return {
        phone: counts.most_common(1)[0][0]
        for phone, counts in partner_counts.items()
        if any(counts.values())
    }
