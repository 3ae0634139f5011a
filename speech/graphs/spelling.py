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
        # Node 0 is the empty n-gram. The special words follow, then the others, then the bigrams.
        first_word_node, first_bigram_node = 1 + len(SPECIAL), model.offsets[2]
        unigram_probs = np.exp(model.log_probs[first_word_node:first_bigram_node])
        is_spellable = [letters.issuperset(word) for word in words]
        spellable_mass = unigram_probs[is_spellable].sum()
        if " " not in letters or not spellable_mass > unigram_probs.sum() / 2:
            raise ValueError(
                f"its words must be spelled in the recognizer's letters, with a space, got "
                f"{''.join(vocabulary.characters)!r}; take the n-grams of normalized text, as by "
                "`gossamer train ngram`."
            )
        self.model, self.width = model, len(vocabulary)
        self._space = 1 + vocabulary.characters.index(" ")  # its label; 0 is the blank
        # The code of each label: the blank first. Like the space it has 0, the end of a word.
        character_codes = [0 if char == " " else ord(char) for char in vocabulary.characters]
        self._codes = np.array([0, *character_codes])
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
        # The state is float32, so it holds the context as two digits of base `_HALF` to be exact.
        high_digits, low_digits, first, length = np.asarray(state).astype(np.int64).T
        contexts = high_digits * _HALF + low_digits
        contexts, first, length = self._read(np.asarray(tokens), contexts, first, length)

        # M(h, s c) for each label c but the blank: the mass of the words that go on with c.
        word_ranges = self._words(first, length, self._codes[None, 1:])
        masses = self._sum_probabilities(contexts, word_ranges)
        total = masses.sum(axis=1, keepdims=True)  # M(h, s)
        # If no word has the prefix s, all characters are equally likely.
        uniform = 1 / masses.shape[1]
        probs = np.divide(masses, total, out=np.full_like(masses, uniform), where=total > 0)
        probs = (1 - ESCAPE) * probs + ESCAPE * uniform
        probs = np.insert(probs, BLANK_ID, _NEVER, axis=1)  # a column for the blank

        high_digits, low_digits = np.divmod(contexts, _HALF)
        state = np.column_stack([high_digits, low_digits, first, length])
        return np.log(probs).astype(np.float32), state.astype(np.float32)

    def _read(
        self, tokens: np.ndarray, contexts: np.ndarray, first: np.ndarray, length: np.ndarray
    ) -> tuple[np.ndarray, np.ndarray, np.ndarray]:
        """Advances the state of each row by one character of `tokens`; all arrays are ``[rows]``.

        The state, which is returned, is the n-gram context of the finished words, the first word in
        sorted order that has the letters since then as its prefix, and the number of these letters
        (`_LOST` if no word has them). `contexts` is changed in place.

        With the words "an", "at", "be", reading "a" and "t" takes (first, length) from (0, 0) to
        (0, 1) and (1, 2). A space then appends "at" to the context, and resets them to (0, 0).
        """
        # The range of words that go on with this character; for a space, the word that ends here.
        begin, end = self._words(first, length, self._codes[tokens, None])[:, :, 0]
        is_known = begin < end
        ends_word = (tokens == self._space) & (length != 0)
        if ends_word.any():
            word_ids = np.where(is_known, len(SPECIAL) + begin, self.model.ids[UNKNOWN])
            _, next_contexts = self.model.advance(contexts[ends_word], word_ids[ends_word])
            contexts[ends_word] = next_contexts
        contexts[tokens == BLANK_ID] = self.model.start
        length = np.where(is_known & (length + 1 < _LONGEST), length + 1, _LOST)
        # After a space, or the blank that starts a sentence, the prefix is empty again.
        is_letter = self._codes[tokens] > 0
        return contexts, np.where(is_letter, begin, 0), np.where(is_letter, length, 0)

    def _words(self, first: np.ndarray, length: np.ndarray, codes: np.ndarray) -> np.ndarray:
        """Finds the words that continue each row's prefix with each of ``codes [rows, codes]``.

        Returns ``[2, rows, codes]``: the begin and end index of each range among the sorted words.
        The range is empty if no word has that prefix. Among "an", "at", "be", the empty prefix with
        "a" gives the range [0, 2), and the prefix "a" with "t" gives [1, 2).
        """
        # `_keys` is sorted, and has a block for each prefix length with one key for each word. The
        # key packs (prefix length, first word with that prefix, code of the word's next letter).
        block_start = (length * self._num_words)[:, None]
        keys = (block_start + first[:, None]) * _CODES + codes
        # The wanted words are the run of equal keys, whose positions in the block are word indices.
        indices = np.searchsorted(self._keys, [keys, keys + 1]) - block_start
        return np.where(length[:, None] == _LOST, 0, indices)

    def _sum_probabilities(self, contexts: np.ndarray, words: np.ndarray) -> np.ndarray:
        """The total probability of each range of words after each context, ``[rows, ranges]``.

        `contexts` ``[rows]`` are n-gram nodes; `words` ``[2, rows, ranges]`` has the first and the
        end index of each range among the sorted words.

        A back-off model has p(w | h) = excess(h w) + backoff(h) p(w | h without its first word),
        where the excess is 0 for an n-gram that it does not list. `_sums` is the cumulative sum of
        the excess over all n-grams, so each step of this recursion takes one difference per range.
        """
        model = self.model
        masses, backoff_weights = np.zeros(words.shape[1:]), np.ones(len(contexts))
        while backoff_weights.any():
            # `model.keys` has the n-grams in ascending order, as context * num words + word id.
            keys = contexts[:, None] * len(model.words) + len(SPECIAL) + words
            sum_at_begin, sum_at_end = self._sums[np.searchsorted(model.keys, keys)]
            masses += backoff_weights[:, None] * (sum_at_end - sum_at_begin)
            # A row is finished after the empty context, node 0, which its weight of 0 marks.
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
    prefix, code point of the next letter). The words "an", "at", "be" give

        length 0:  (0, 0, a)  (0, 0, a)  (0, 0, b)
        length 1:  (1, 0, n)  (1, 0, t)  (1, 2, e)

    and so on. Words that continue the same prefix with the same letter thus have equal keys.
    """
    # Fixed-width Unicode strings, viewed as code points [position, word]; 0 after a word's end.
    codes = np.array(words, f"U{_LONGEST}").view(np.uint32).reshape(-1, _LONGEST).T
    # [length, word]: whether the prefix of that length differs from that of the word before.
    letter_differs = codes[:-1, 1:] != codes[:-1, :-1]
    starts_new_prefix = np.zeros(codes.shape, bool)
    starts_new_prefix[1:, 1:] = np.logical_or.accumulate(letter_differs)
    # The running maximum passes the index of such a word on to the others with its prefix.
    first = np.maximum.accumulate(np.where(starts_new_prefix, np.arange(len(words)), 0), axis=1)
    lengths = np.arange(_LONGEST)[:, None]
    return ((len(words) * lengths + first) * _CODES + codes).ravel()


def _excess(model: NGram) -> np.ndarray:
    """Returns each n-gram's probability minus what backing off would give it, ``[nodes]``.

    For the n-gram "h w", that is p(w | h) - backoff(h) p(w | h without its first word). In this
    form the terms of all orders add up, so no word of a range needs a back-off decision of its own.
    """
    excess = np.exp(model.log_probs)
    higher_orders = slice(model.offsets[2], None)  # from bigrams on; unigrams cannot back off
    histories = model.parents[higher_orders]
    shorter_histories = model.suffixes[histories]
    lower_order_log_probs, _ = model.advance(shorter_histories, model.last_words[higher_orders])
    excess[higher_orders] -= np.exp(model.log_backoffs[histories] + lower_order_log_probs)
    return excess
