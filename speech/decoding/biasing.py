"""Shallow fusion with a user's hotwords and domain, for any search that spells its hypotheses.

A listed word or phrase earns a bonus.  A word w of the domain earns its density ratio

    log(1 - s + s p_domain(w | history) / p_general(w)),

the gain of mixing the domain's n-grams into general English with the weight s; no word loses more
than -log(1 - s).  So that a word survives until it is complete, its letters earn a part of its
bonus in advance, which is taken back if it turns into another word.

References:
    D. Zhao et al., "Shallow-Fusion End-to-End Contextual Biasing", 2019 (Interspeech).
    E. McDermott et al., "A Density Ratio Approach to Language Model Fusion in End-To-End Automatic
        Speech Recognition", 2020, arXiv:2002.11268.
"""

import functools
import math
import re
import unicodedata
from collections.abc import Sequence
from pathlib import Path

import numpy as np

from ...core.files import table_file
from ..config import bundled
from ..graphs import arpa, ngram, respelling, spelling
from ..graphs.ngram import SPECIAL, NGram
from ..transcript import Word
from . import _word_lists

# The strengths were chosen on development recordings, see docs/experiments/whisper.md.
_BONUS = 6.0  # nats that a listed entry earns, and the most that a word of the domain does
_FULL_BONUS_CHARACTERS = 7  # a shorter entry is easily confused, and earns less in proportion
_SHARE = 0.3  # s: the domain model's weight in its mixture with general English
_WEIGHT = 0.5  # of the logarithm of the density ratio
_UNKNOWN_LOG_PROB = -14.0  # of a word that general English lacks

# A hotword such as IT, Will or Apple also spells an ordinary word. Only the recognizer can tell the
# two apart, so these keep the spelling that it gave them.
_ORDINARY_LOG_PROB = -11.0  # in general English; some 4,800 words are likelier
_ORDINARY_LETTERS = 3  # at most, like the articles and pronouns of other languages


class Bias:
    """Scores a growing text for its hotwords and its domain.

    A search keeps a state with each hypothesis, "" at the start, and calls `advance` with the text
    of each token. The state is the last few words of the text, folded.

    Args:
        entries: hotwords and phrases, as they are to be written.
        domain: n-grams of the domain's words.
        boost: multiplies all bonuses.
    """

    def __init__(self, entries: Sequence[str], domain: NGram | None = None, boost: float = 1.0):
        """Tabulates the bonus of each hotword, and what each prefix earns in advance, in nats."""
        if not 0 < boost < math.inf:
            raise ValueError(f"`boost` must be positive, got {boost}.")
        self.entries, self.domain, self.boost = entries, domain, boost
        # Keys are folded: lower case, without accents and punctuation.
        self._spellings = {_key(entry): entry for entry in entries}
        # A short entry is easily confused with other words, so it earns less.
        self._bonuses = {
            key: _BONUS * min(1, len(key) / _FULL_BONUS_CHARACTERS) for key in self._spellings
        }

        # Each prefix of a word earns its share of what the best word that it begins is expected to.
        expected = dict(self._bonuses)
        if domain is not None:
            self._general = general_unigrams()
            for word, log_prob in _unigrams(domain).items():
                expected[word] = expected.get(word, 0) + self._density_ratio(word, log_prob)
        self._advances: dict[str, float] = {}
        for key, bonus in expected.items():
            for length in range(1, len(key) + 1):
                prefix, share = key[:length], bonus * length / len(key)
                self._advances[prefix] = max(self._advances.get(prefix, 0), share)

        # A state must remember enough words for the longest phrase and the domain's n-grams.
        entry_words = (len(key.split(" ")) for key in self._bonuses)
        self._state_words = max([domain.order if domain else 1, *entry_words])
        self.advance = functools.lru_cache(1 << 16)(self._advance)

    def _advance(self, state: str, text: str) -> tuple[str, float]:
        """Returns the state after more text, and the gain in score; a line break is the end."""
        gain = -self._paid_in_advance(state)
        for character in fold(text):
            if character != " ":
                state += character
            elif state and not state.endswith(" "):  # the space completes a word
                gain += self._word_bonus(state.split())
                state = " ".join(state.split()[-self._state_words :]) + " "
        if text != "\n":
            gain += self._paid_in_advance(state)
        return state, self.boost * gain

    def respell(self, words: list[Word]) -> list[Word]:
        """Gives recognized hotwords the capitals and accents that they have in the list.

        Hotwords that may as well be ordinary words stay as they are.
        """
        words, keys = list(words), [_key(word.text) for word in words]
        for first in range(len(words)):
            for end in range(first + 1, min(first + self._state_words, len(words)) + 1):
                entry = self._spellings.get(key := " ".join(keys[first:end]), "")
                is_plain = entry.islower() and entry.isascii()  # then a sentence's capital stays
                if is_plain or len(entry.split()) != end - first or _is_ordinary(key):
                    continue
                for index, listed in enumerate(entry.split(), first):
                    words[index] = _respell(words[index], listed)
        return words

    def _paid_in_advance(self, state: str) -> float:
        """Returns what the unfinished word or phrase at the end of a state has earned so far."""
        return max(self._advances.get(tail, 0) for tail in _tails(state.split(" ")))

    def _word_bonus(self, words: list[str]) -> float:
        """Returns what the last word earns: as the end of an entry, and as a word of the domain."""
        bonus = max(self._bonuses.get(tail, 0) for tail in _tails(words))
        if self.domain is None:
            return bonus
        log_prob = -math.inf
        if words[-1] in self.domain.ids:
            log_prob = self.domain.score([" ".join(words)])[0][-2]  # the last is the sentence's end
        return bonus + self._density_ratio(words[-1], log_prob)

    def _density_ratio(self, word: str, log_prob: float) -> float:
        """Returns the bonus of a word with `log_prob` in the domain, by the module's formula."""
        ratio = math.exp(log_prob - self._general.get(word, _UNKNOWN_LOG_PROB))
        return min(_BONUS, _WEIGHT * math.log(1 - _SHARE + _SHARE * ratio))


def join(first: Bias | None, second: Bias | None) -> Bias | None:
    """Joins the hotwords of two biases; the domain and the boost are those of the first."""
    if first is None or second is None:
        return first or second
    return Bias([*first.entries, *second.entries], first.domain, first.boost)


def fold(text: str) -> str:
    """Folds case and accents; all but letters, digits and apostrophes become spaces."""
    decomposed = unicodedata.normalize("NFKD", text.lower().replace("\u2019", "'"))
    return "".join(
        character if character == "'" or unicodedata.category(character)[0] in "LMN" else " "
        for character in re.sub("[\u0300-\u036f]", "", decomposed)
    )


def _key(text: str) -> str:
    """Returns a folded text with single spaces."""
    return " ".join(fold(text).split())


def _is_ordinary(key: str) -> bool:
    """Tells whether a folded hotword may be an ordinary word."""
    is_short = len(key) <= _ORDINARY_LETTERS and key.isalpha()
    return is_short or general_unigrams().get(key, -math.inf) > _ORDINARY_LOG_PROB


def _tails(words: list[str]) -> list[str]:
    """Returns all phrases that end with the last word."""
    return [" ".join(words[first:]) for first in range(len(words))]


def _respell(word: Word, listed: str) -> Word:
    """Replaces the letters of a word, and keeps the punctuation around them."""
    return word._replace(text=re.sub(r"\w(.*\w)?", lambda _: listed.strip(".,!?"), word.text))


def read_words(words: str | Path | Sequence[str] | None) -> list[str]:
    """Reads hotwords from a file (see `_word_lists`), or from a list; drops blank ones."""
    lines = _word_lists.read(words) if isinstance(words, str | Path) else words
    entries = _lines_with_words(lines or ())
    if words is not None and not entries:
        raise ValueError(f"{words}: holds no word; write a name or term on each line.")
    return entries


def read_sentences(path: str | Path) -> list[str]:
    """Reads the sentences of a text with one on each line; blank lines are dropped."""
    sentences = _lines_with_words(table_file.read_text(path).splitlines())
    if not sentences:
        raise ValueError(f"{path}: holds no word; write a sentence of your field on each line.")
    return sentences


def _lines_with_words(lines: Sequence[str]) -> list[str]:
    """Returns the lines that have a word, with single spaces between their words."""
    return [" ".join(line.split()) for line in lines if fold(line).strip()]


def read_domain(path: str | Path | None) -> NGram | None:
    """Reads the n-grams of an ARPA file, or those of a text with a sentence on each line."""
    if path is None:
        return None
    if not spelling.is_arpa(path):
        return ngram.train([_key(line) for line in read_sentences(path)], order=3)
    model = respelling.read_words(path)
    num_folded = sum(fold(word) == word for word in model.words)
    if num_folded < len(model.words) / 2 - len(SPECIAL):
        raise ValueError(
            f"{path}: must hold plain words, not tokens; `gossamer train ngram` makes such."
        )
    return model


def _unigrams(model: NGram) -> dict[str, float]:
    """Returns the log probability of each word without a history."""
    log_probs: np.ndarray = model.log_probs[1 + len(SPECIAL) : model.offsets[2]]
    return dict(zip(model.words[len(SPECIAL) :], log_probs.tolist(), strict=True))


@functools.cache
def general_unigrams() -> dict[str, float]:
    """Returns the log probability of each word in general English, by the bundled n-grams."""
    return _unigrams(arpa.read_arpa(bundled.shipped_search(bundled.ENGLISH)["language_model"]))
