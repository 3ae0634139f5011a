"""N-grams of a recognizer's own tokens, as a language model that its search steps label by label.

The n-grams know sentences, and a piece of speech may hold several. So a token may go on with the
sentence h, or begin the next one:

    P(t | h) = p(t | h) + p(</s> | h) p(t | <s>)

The likelier of the two decides what the history is afterwards.
"""

from collections.abc import Iterable, Sequence

import numpy as np

from . import ngram
from .ngram import END, SPECIAL, UNKNOWN, NGram

STATE = 2  # the halves of a context's node, each of which is exact in float32
_HALF = 2**16
_MIN_PROBABILITY = 1e-12  # in place of zero, which an ARPA file may give


def train(sentences: Iterable[np.ndarray], pieces: Sequence[str], order: int) -> NGram:
    """Estimates n-grams from the labels of sentences; `pieces` names each label, the blank too."""
    return ngram.train(spell(sentences, pieces), order=order, vocabulary=list_words(pieces))


def spell(sentences: Iterable[np.ndarray], pieces: Sequence[str]) -> list[str]:
    """Returns the labels of sentences as n-grams take them: their pieces, with spaces between."""
    return [" ".join(pieces[label] for label in map(int, labels)) for labels in sentences]


def list_words(pieces: Sequence[str]) -> list[str]:
    """Returns the vocabulary of n-grams: the pieces after the blank that an ARPA file can hold."""
    return [piece for piece in pieces[1:] if piece not in SPECIAL and piece.split() == [piece]]


class TokenNGrams:
    """Predicts the next label.

    Args:
        model: of tokens.
        pieces: the name of each label, the blank first.

    Raises:
        ValueError: if the model has words that are no tokens.
    """

    def __init__(self, model: NGram, pieces: Sequence[str]):
        if foreign := set(model.words) - set(pieces) - set(SPECIAL):
            raise ValueError(
                f"its words must be the recognizer's tokens, but {min(foreign)!r:.40} is none; "
                "make such n-grams by `gossamer train ngram --labels-of` that recognizer, or give "
                "n-grams of words to `--domain`."
            )
        self.model, self.width = model, len(pieces)
        unknown = model.ids[UNKNOWN]
        self._words = np.array([model.ids.get(piece, unknown) for piece in pieces])
        self._probs = np.exp(model.log_probs).astype(np.float32)
        # The labels that the model lacks share the probability of its unknown word.
        self._probs[model.last_words == unknown] /= np.count_nonzero(self._words == unknown)
        # The children of a node are contiguous, from its entry here to that of the next node.
        self._children = 1 + np.searchsorted(model.parents[1:], np.arange(len(model.parents) + 1))
        self._first_probs = self._predict(model.start)

    def __call__(self, tokens: np.ndarray, state: np.ndarray) -> tuple[np.ndarray, np.ndarray]:
        """Advances each row by one label.

        Args:
            tokens: ``[rows]``; the blank is the start, whatever the state.
            state: ``[rows, STATE]``.

        Returns:
            Log probabilities of the next label ``[rows, labels]``, and the next state, float32.
        """
        log_probs = np.empty((len(tokens), self.width), np.float32)
        states = np.empty_like(state)
        for row, (label, (high, low)) in enumerate(
            zip(tokens.tolist(), state.tolist(), strict=True)
        ):
            context = self._read(int(high) * _HALF + int(low), label)
            probs = self._predict(context)
            # A token may go on with this sentence, or begin the next one.
            probs += probs[self.model.ids[END]] * self._first_probs
            np.log(np.maximum(probs[self._words], _MIN_PROBABILITY), out=log_probs[row])
            states[row] = divmod(context, _HALF)
        return log_probs, states

    def _read(self, context: int, label: int) -> int:
        """Returns the context after one more label."""
        if not label:
            return self.model.start
        word = int(self._words[label])
        going_on, node = self._look_up(context, word)
        ending, _ = self._look_up(context, self.model.ids[END])
        # The likelier of the two ways decides what the history is afterwards.
        if ending * self._first_probs[word] > going_on:
            _, node = self._look_up(self.model.start, word)
        return int(self.model.contexts[node])

    def _look_up(self, context: int, word: int) -> tuple[float, int]:
        """Returns a word's probability after a context, and the longest n-gram ending in it."""
        model, weight = self.model, 1.0
        while context:
            begin, end = self._children[context : context + 2]
            node = begin + model.last_words[begin:end].searchsorted(word)
            if node < end and model.last_words[node] == word:
                return float(weight * self._probs[node]), int(node)
            weight *= np.exp(model.log_backoffs[context])
            context = model.suffixes[context]
        return weight * self._probs[1 + word], 1 + word  # the unigrams follow the root

    def _predict(self, context: int) -> np.ndarray:
        """Returns the probabilities of all the model's words after a context."""
        model = self.model
        if not context:
            return self._probs[1 : 1 + len(model.words)].copy()
        # Back off for all words, and then overwrite those that the context lists.
        probs = self._predict(model.suffixes[context])
        probs *= np.float32(np.exp(model.log_backoffs[context]))
        children = slice(*self._children[context : context + 2])
        probs[model.last_words[children]] = self._probs[children]
        return probs
