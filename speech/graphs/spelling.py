"""A word n-gram model as a character-level model, for shallow fusion with a transducer.

After the words h and the first letters s of another, a letter c has the probability

    P(c | h, s) = M(h, s c) / M(h, s),    M(h, s) = sum of p(w | h) over words w that begin with s,

and the space gets the mass of the word s itself, so that a word's letters multiply to p(w | h).
Words with a common prefix are contiguous, as are the n-grams after one history: M is a difference
of two cumulative sums per order, whatever the size of the vocabulary.

A small mass, `ESCAPE`, is spread over all letters, so that an out-of-vocabulary word can still be
spelled; it then counts as ``<unk>``. The end of a sentence is not scored.

A mass is a sum of word probabilities. A code is a letter's Unicode code point, or 0 for the end of
a word. The n-gram model is a trie whose nodes are numbered n-grams, and a context is the node of
the history h. A row is one hypothesis of the search. Its prefix s is stored as `first`, the index
of the first word in sorted order that begins with s, and `length`, the number of letters in s.

References:
    T. Hori, J. Cho and S. Watanabe, End-to-end Speech Recognition with Word-based RNN Language
    Models, 2018, arXiv:1808.02608 (look-ahead by cumulative sums).
"""

import os
from pathlib import Path

import numpy as np

from ..text import BLANK_ID, Vocabulary
from .ngram import SPECIAL, UNKNOWN, NGram
from .respelling import read_words

ESCAPE = 1e-4
STATE = 4  # integers below 2**24, exact in float32: context (two), first word, letters

_LONGEST = 32  # letters of a word; longer ones are unknown
_CODES = 0x110001  # more than any code point
_HALF = 2**16  # a context is stored as two digits of this base, to be exact in float32
_LOST = -1  # in place of the prefix length: no word has this prefix
_NEVER = 1e-30  # probability of the blank


class Spelling:
    """Predicts the next character.

    Args:
        model: of words in lower case.
        vocabulary: the labels, with the space.

    Raises:
        ValueError: if the labels cannot spell most of the model's unigram mass.
    """

    def __init__(self, model: NGram, vocabulary: Vocabulary):
        """Indexes the words by their prefixes, and accumulates the n-grams' probabilities."""
        words = list(model.words[len(SPECIAL) :])  # without <s>, </s> and <unk>
        letters = set(vocabulary.characters)
        # Word i has the n-gram node i + 1, and the bigrams begin at node `offsets[2]`.
        unigram_probs = np.exp(model.log_probs[1 + len(SPECIAL) : model.offsets[2]])
        spellable_mass = unigram_probs[[letters.issuperset(word) for word in words]].sum()
        if " " not in letters or not spellable_mass > unigram_probs.sum() / 2:
            raise ValueError(
                f"its words must be spelled in the recognizer's letters, with a space, got "
                f"{''.join(vocabulary.characters)!r}; take the n-grams of normalized text, as by "
                "`gossamer train ngram`."
            )
        self.model, self.width = model, len(vocabulary)
        self._space = 1 + vocabulary.characters.index(" ")  # its label; 0 is the blank
        # The code of each label; that of the space is what follows the end of a word.
        self._codes = np.array([0, *(0 if c == " " else ord(c) for c in vocabulary.characters)])
        self._num_words, self._keys = len(words), _prefix_keys(words)
        # The probability of a range of words is then a difference of two sums for each order.
        self._sums = np.cumsum(_excess(model))

    def __call__(self, tokens: np.ndarray, state: np.ndarray) -> tuple[np.ndarray, np.ndarray]:
        """Advances each row by one label.

        Args:
            tokens: ``[rows]``; the blank is the start, whatever the state.
            state: ``[rows, STATE]``.

        Returns:
            Log probabilities of the next label ``[rows, labels]``, and the next state, float32.
        """
        # The n-gram context as two digits of base `_HALF`, then the word prefix; see `_read`.
        high, low, first, length = np.asarray(state).astype(np.int64).T
        contexts, first, length = self._read(np.asarray(tokens), high * _HALF + low, first, length)
        # M(h, s c) for each character c. If no word has the prefix s, all are equally likely.
        masses = self._sum_probabilities(
            contexts, self._words(first, length, self._codes[None, 1:])
        )
        total = masses.sum(axis=1, keepdims=True)
        uniform = 1 / masses.shape[1]
        probs = np.divide(masses, total, out=np.full_like(masses, uniform), where=total > 0)
        probs = np.insert((1 - ESCAPE) * probs + ESCAPE * uniform, BLANK_ID, _NEVER, axis=1)
        state = np.column_stack([*np.divmod(contexts, _HALF), first, length])
        return np.log(probs).astype(np.float32), state.astype(np.float32)

    def _read(
        self, tokens: np.ndarray, contexts: np.ndarray, first: np.ndarray, length: np.ndarray
    ) -> tuple[np.ndarray, np.ndarray, np.ndarray]:
        """Advances the state of each row by one character of `tokens`; all arrays are ``[rows]``.

        The state, which is returned, is the n-gram context of the finished words, the first word in
        sorted order that has the letters since then as its prefix, and the number of these letters
        (`_LOST` if no word has them). `contexts` is changed in place.
        """
        # The range of words that go on with this character; for a space, the word that ends here.
        begin, end = self._words(first, length, self._codes[tokens, None])[:, :, 0]
        ends_word = (tokens == self._space) & (length != 0)
        if ends_word.any():
            # The id of the finished word, or <unk> if the range is empty. `advance` returns the
            # word's log probability and the next context.
            words = np.where(begin < end, len(SPECIAL) + begin, self.model.ids[UNKNOWN])
            contexts[ends_word] = self.model.advance(contexts[ends_word], words[ends_word])[1]
        contexts[tokens == BLANK_ID] = self.model.start
        length = np.where((begin < end) & (length + 1 < _LONGEST), length + 1, _LOST)
        # After a space, or the blank that starts a sentence, the prefix is empty again.
        is_letter = self._codes[tokens] > 0
        return contexts, np.where(is_letter, begin, 0), np.where(is_letter, length, 0)

    def _words(self, first: np.ndarray, length: np.ndarray, codes: np.ndarray) -> np.ndarray:
        """Finds the words that continue each row's prefix with each of ``codes [rows, codes]``.

        Returns ``[2, rows, codes]``: the begin and end index of each range among the sorted words.
        The range is empty if no word has that prefix.
        """
        # See `_prefix_keys`. Each prefix length has its own block of `_num_words` keys.
        block_start = (length * self._num_words)[:, None]
        keys = (block_start + first[:, None]) * _CODES + codes
        indices = np.searchsorted(self._keys, [keys, keys + 1]) - block_start
        return np.where(length[:, None] == _LOST, 0, indices)

    def _sum_probabilities(self, contexts: np.ndarray, words: np.ndarray) -> np.ndarray:
        """The total probability of each range of words after each context, ``[rows, ranges]``.

        `contexts` ``[rows]`` are n-gram nodes; `words` ``[2, rows, ranges]`` has the first and the
        end index of each range among the sorted words.
        """
        model = self.model
        masses, backoff_weights = np.zeros(words.shape[1:]), np.ones(len(contexts))
        # Back off to ever shorter contexts, down to the empty one, node 0. `_sums` accumulates what
        # each n-gram has beyond its backed-off probability, so the orders simply add up.
        while backoff_weights.any():
            # `model.keys` lists the n-grams in ascending order, as context * vocabulary size + word
            # id.
            keys = contexts[:, None] * len(model.words) + len(SPECIAL) + words
            begin, end = self._sums[np.searchsorted(model.keys, keys)]
            masses += backoff_weights[:, None] * (end - begin)
            backoff_weights *= np.where(contexts > 0, np.exp(model.log_backoffs[contexts]), 0)
            contexts = model.suffixes[contexts]
        # A difference of cumulative sums may round to slightly below zero.
        return np.maximum(masses, 0)


def is_arpa(path: str | os.PathLike[str]) -> bool:
    """Whether a file name is that of an ARPA model."""
    return ".arpa" in Path(Path(path).name.lower()).suffixes and not Path(path).is_dir()


def read(path: str | os.PathLike[str], vocabulary: Vocabulary) -> Spelling:
    """The `Spelling` of an ARPA file in any letter case.

    Raises:
        ValueError: if the file is malformed, or its words do not fit the labels.
    """
    model = read_words(path)
    try:
        return Spelling(model, vocabulary)
    except ValueError as error:
        raise ValueError(f"{os.fspath(path)}: {error}") from None


def _prefix_keys(words: list[str]) -> np.ndarray:
    """Builds a sorted array that serves as a trie over the sorted `words`, by binary search.

    For each prefix length and word, one integer packs (length, index of the first word with that
    prefix, code point of the next letter).
    """
    # Code points [letter position, word], with zeros after a word's end.
    codes = np.array(words, f"U{_LONGEST}").view(np.uint32).reshape(-1, _LONGEST).T
    differs = np.zeros(codes.shape, bool)  # from the word before, in the letters before this one
    differs[1:, 1:] = np.logical_or.accumulate(codes[:-1, 1:] != codes[:-1, :-1])
    first = np.maximum.accumulate(np.where(differs, np.arange(len(words)), 0), axis=1)
    return ((len(words) * np.arange(_LONGEST)[:, None] + first) * _CODES + codes).ravel()


def _excess(model: NGram) -> np.ndarray:
    """``[nodes]``: each n-gram's probability minus what backing off would give it."""
    excess = np.exp(model.log_probs)
    # From bigrams on, for the n-gram "h w", backing off gives backoff(h) p(w | suffix of h).
    # Unigrams have nothing to back off to.
    higher_orders = slice(model.offsets[2], None)
    parents = model.parents[higher_orders]
    lower_order_log_probs, _ = model.advance(
        model.suffixes[parents], model.last_words[higher_orders]
    )
    excess[higher_orders] -= np.exp(model.log_backoffs[parents] + lower_order_log_probs)
    return excess
