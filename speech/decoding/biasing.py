"""Shallow fusion with a user's words and domain, for any search that spells its hypotheses.

A listed word or phrase earns a bonus.  A word w of the domain earns its density ratio

    log(1 - s + s p_domain(w | history) / p_general(w)),

the gain of mixing the domain's n-grams into general English with the share s; no word loses more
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
from ..graphs import arpa, ngram, spelling
from ..graphs.ngram import SPECIAL, NGram
from ..transcript import Word

_BONUS = 6.0  # nats, of a listed entry of `_FULL` characters or more; shorter ones are confusable
_FULL = 7
_SHARE, _WEIGHT = 0.3, 0.5  # of the domain, and of the ratio's logarithm
_RAREST = -14.0  # log probability of a word that general English lacks


class Bias:
    """Scores texts piece by piece; a state is the end of the folded text, "" at the start."""

    def __init__(self, entries: Sequence[str], domain: NGram | None = None, boost: float = 1.0):
        if not 0 < boost < math.inf:
            raise ValueError(f"`boost` must be positive, got {boost}.")
        self._entries = {" ".join(fold(entry).split()): entry for entry in entries}
        self.entries, self.domain, self.boost = entries, domain, boost
        self._bonus = {key: _BONUS * min(1, len(key) / _FULL) for key in self._entries}
        expected = dict(self._bonus)
        if domain is not None:
            self._general = _general_unigrams()
            for word, log_prob in _unigrams(domain).items():
                expected[word] = expected.get(word, 0) + self._ratio(word, log_prob)
        self._ahead: dict[str, float] = {}
        for key, bonus in expected.items():
            for end in range(1, len(key) + 1):
                self._ahead[key[:end]] = max(self._ahead.get(key[:end], 0), bonus * end / len(key))
        self._kept = max([domain.order if domain else 1, *(x.count(" ") + 1 for x in self._bonus)])
        self.advance = functools.lru_cache(1 << 16)(self._advance)

    def _advance(self, state: str, text: str) -> tuple[str, float]:
        """The state after more text, and what that adds to the score; a line break is the end."""
        gain = -self._potential(state)
        for character in fold(text):
            if character != " ":
                state += character
            elif state[-1:] not in ("", " "):
                gain += self._complete(state.split())
                state = " ".join(state.split()[-self._kept :]) + " "
        return state, self.boost * (gain + (0 if text == "\n" else self._potential(state)))

    def respell(self, words: list[Word]) -> list[Word]:
        """With the capitals and accents that the list has."""
        words, keys = list(words), [" ".join(fold(word.text).split()) for word in words]
        for first in range(len(words)):
            for end in range(first + 1, min(first + self._kept, len(words)) + 1):
                listed = self._entries.get(" ".join(keys[first:end]), "")
                if len(listed.split()) == end - first and not (
                    listed.islower() and listed.isascii()
                ):
                    for place, own in enumerate(listed.split(), first):
                        text = re.sub(
                            r"\w(.*\w)?", lambda _, x=own: x.strip(".,!?"), words[place].text
                        )
                        words[place] = words[place]._replace(text=text)
        return words

    def _potential(self, state: str) -> float:
        words = state.split(" ")
        return max(self._ahead.get(" ".join(words[x:]), 0) for x in range(len(words)))

    def _complete(self, words: list[str]) -> float:
        """The gain of the last word."""
        gain = max(self._bonus.get(" ".join(words[x:]), 0) for x in range(len(words)))
        if (domain := self.domain) is None:
            return gain
        log_prob = domain.score([" ".join(words)])[0][-2] if words[-1] in domain.ids else -math.inf
        return gain + self._ratio(words[-1], log_prob)

    def _ratio(self, word: str, log_prob: float) -> float:
        ratio = math.exp(log_prob - self._general.get(word, _RAREST))
        return min(_BONUS, _WEIGHT * math.log(1 - _SHARE + _SHARE * ratio))


def fold(text: str) -> str:
    """Lower case without accents; all but letters, digits and apostrophes become spaces."""
    plain = re.sub(
        "[\u0300-\u036f]", "", unicodedata.normalize("NFKD", text.lower().replace("\u2019", "'"))
    )
    return "".join(x if x == "'" or unicodedata.category(x)[0] in "LMN" else " " for x in plain)


def read_words(words: str | Path | Sequence[str] | None) -> list[str]:
    """The entries of a file, one on each line, or those given."""
    lines = table_file.read_text(words).splitlines() if isinstance(words, str | Path) else words
    entries = [" ".join(line.split()) for line in lines or () if fold(line).strip()]
    if words is not None and not entries:
        raise ValueError(f"{words}: holds no word; write a name or term on each line.")
    return entries


def read_domain(path: str | Path | None) -> NGram | None:
    """The n-grams of an ARPA file, or those of a text with a sentence on each line."""
    if path is None or spelling.is_arpa(path):
        model = None if path is None else arpa.read_arpa(path)
        if model and sum(fold(x) == x for x in model.words) < len(model.words) / 2 - len(SPECIAL):
            raise ValueError(
                f"{path}: its words must be in lower case; `gossamer train ngram` makes such."
            )
        return model
    return ngram.train([" ".join(fold(line).split()) for line in read_words(Path(path))], order=3)


def _unigrams(model: NGram) -> dict[str, float]:
    log_probs: np.ndarray = model.log_probs[1 + len(SPECIAL) : model.offsets[2]]
    return dict(zip(model.words[len(SPECIAL) :], log_probs.tolist(), strict=True))


@functools.cache
def _general_unigrams() -> dict[str, float]:
    return _unigrams(arpa.read_arpa(bundled.shipped_search(bundled.ENGLISH)["language_model"]))
