"""A word n-gram model as a model of characters or subwords, for shallow fusion with a transducer.

After the words h and the first letters s of another, a letter c has the probability

    P(c | h, s) = M(h, s c) / M(h, s),    M(h, s) = sum of p(w | h) over words w that begin with s,

and the space gets the mass of the word s itself, so that a word's letters multiply to p(w | h).
Words with a common prefix are contiguous, as are the n-grams after one history: M is a difference
of two cumulative sums per order, whatever the size of the vocabulary.

A subword gets the product of its characters' probabilities, in which the inner masses cancel. So a
known word scores the same however it is split, and the labels' probabilities may sum to over 1.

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
from collections.abc import Iterable, Sequence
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


class _Strings:
    """What may follow a prefix: the alphabet, with the space, and then some longer strings."""

    def __init__(self, alphabet: Sequence[str], strings: Iterable[str]):
        texts = [*alphabet, *sorted({text for text in strings if len(text) > 1})]
        self.columns = {text: column for column, text in enumerate(texts)}
        self.codes, self.lengths = _to_codes(texts)


class Spelling:
    """Predicts the next label, a character or a subword.

    Args:
        model: of words in lower case.
        vocabulary: the labels, with the space.

    Raises:
        ValueError: if the labels cannot spell most of the model's unigram mass, or span words.
    """

    def __init__(self, model: NGram, vocabulary: Vocabulary):
        """Indexes the words by their prefixes, and accumulates the n-grams' probabilities."""
        words = list(model.words[len(SPECIAL) :])  # without <s>, </s> and <unk>
        letters = set().union(*vocabulary.pieces)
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
        if spanning := [piece for piece in vocabulary.pieces if " " in piece[1:]]:
            raise ValueError(
                "n-grams of words need subwords whose only space is at their start, but the "
                f"recognizer has {spanning[0]!r}; take a `LanguageModel` of its labels."
            )
        self.model, self.width = model, len(vocabulary)
        self._num_words, self._keys = len(words), _prefix_keys(words)
        # The probability of a range of words is then a difference of two sums for each order.
        self._sums = np.cumsum(_excess(model))
        self._index_labels(("", *vocabulary.pieces), sorted(letters))
        self._has_subwords = vocabulary.has_subwords

    def _index_labels(self, pieces: Sequence[str], alphabet: Sequence[str]) -> None:
        """Tabulates what each label spells; `pieces` has the blank's empty text first."""
        self._alphabet_size = len(alphabet)
        self._has_space = np.array([piece.startswith(" ") for piece in pieces])
        self._codes, self._num_letters = _to_codes([piece.lstrip(" ") for piece in pieces])
        self._is_empty = np.array([not piece for piece in pieces])
        # A label first goes on with the current word, which for " ab" is to end it by the space.
        heads = [" " if piece.startswith(" ") else piece for piece in pieces]
        self._heads = _Strings(alphabet, heads)
        self._head_columns = np.array([self._heads.columns.get(head, 0) for head in heads])
        # The letters after its space then begin the next word, from the same ranges in each step.
        self._starters = np.flatnonzero(self._has_space & (self._num_letters > 0))
        starts = [pieces[label][1:] for label in self._starters.tolist()]
        self._starts = _Strings(alphabet, starts)
        self._start_columns = [self._starts.columns[start] for start in starts]
        empty_prefix = np.zeros(1, np.int64)
        self._start_ranges = self._follow(empty_prefix, empty_prefix, self._starts)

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
        contexts, tokens = high_digits * _HALF + low_digits, np.asarray(tokens)
        contexts, first, length = self._read(tokens, contexts, first, length)

        ranges = self._follow(first, length, self._heads)
        log_probs = self._predict(contexts, ranges, self._heads)[:, self._head_columns]
        if self._has_subwords:  # whose first word has a space too, which ends no word
            log_probs[np.ix_(tokens == BLANK_ID, self._has_space)] = 0
        if len(self._starters):
            # Rows often share the context after their word, as all of unknown words do.
            after_word, rows = np.unique(
                self._end_words(contexts, first, length), return_inverse=True
            )
            starts = self._predict(after_word, self._start_ranges, self._starts)
            log_probs[:, self._starters] += starts[np.ix_(rows, self._start_columns)]
        log_probs[:, self._is_empty] = -np.inf  # special pieces, such as <unk>
        log_probs[:, BLANK_ID] = np.log(_NEVER)

        high_digits, low_digits = np.divmod(contexts, _HALF)
        state = np.column_stack([high_digits, low_digits, first, length])
        return log_probs.astype(np.float32), state.astype(np.float32)

    def _predict(self, contexts: np.ndarray, ranges: np.ndarray, strings: _Strings) -> np.ndarray:
        """The log probability of each string, ``[rows, strings]``, from its range of `_follow`."""
        masses = self._sum_probabilities(contexts, ranges)  # M(h, s c) for each string c
        total = masses[:, : self._alphabet_size].sum(axis=1, keepdims=True)  # M(h, s)
        # If no word has the prefix s, all characters are equally likely.
        uniform = np.tile((1 / self._alphabet_size) ** strings.lengths, (len(masses), 1))
        probs = np.divide(masses, total, out=uniform.copy(), where=total > 0)
        return np.log((1 - ESCAPE) * probs + ESCAPE * uniform)

    def _read(
        self, tokens: np.ndarray, contexts: np.ndarray, first: np.ndarray, length: np.ndarray
    ) -> tuple[np.ndarray, np.ndarray, np.ndarray]:
        """Advances the state of each row by one label of `tokens`; all arrays are ``[rows]``.

        The state, which is returned, is the n-gram context of the finished words, the first word in
        sorted order that has the letters since then as its prefix, and the number of these letters
        (`_LOST` if no word has them). The arguments are changed in place.

        With the words "an", "at", "be", reading "a" and "t" takes (first, length) from (0, 0) to
        (0, 1) and (1, 2). A space then appends "at" to the context, and resets them to (0, 0).
        """
        has_space, is_start = self._has_space[tokens], tokens == BLANK_ID
        if has_space.any():
            ending = contexts[has_space], first[has_space], length[has_space]
            contexts[has_space] = self._end_words(*ending)
        contexts[is_start] = self.model.start
        # After a space, or the blank that starts a sentence, the prefix is empty again.
        first[has_space | is_start] = length[has_space | is_start] = 0
        num_letters = self._num_letters[tokens]
        for position in range(num_letters.max(initial=0)):
            rows = num_letters > position
            begin, end = self._words(first[rows], length[rows], self._codes[tokens[rows], position])
            is_known = (begin < end) & (length[rows] + 1 < _LONGEST)
            first[rows], length[rows] = begin, np.where(is_known, length[rows] + 1, _LOST)
        return contexts, first, length

    def _end_words(self, contexts: np.ndarray, first: np.ndarray, length: np.ndarray) -> np.ndarray:
        """Returns each row's context once its prefix, unless it is empty, has ended as a word."""
        begin, end = self._words(first, length, 0)
        word_ids = np.where(begin < end, len(SPECIAL) + begin, self.model.ids[UNKNOWN])
        _, next_contexts = self.model.advance(contexts, word_ids)
        return np.where(length == 0, contexts, next_contexts)

    def _follow(self, first: np.ndarray, length: np.ndarray, strings: _Strings) -> np.ndarray:
        """Finds the words that continue each row's prefix with each string, ``[2, rows, strings]``.

        See `_words`. Few strings of a large vocabulary last beyond a letter, and only they go on.
        """
        ranges = self._words(first[:, None], length[:, None], strings.codes[None, :, 0])
        rows, columns = np.nonzero((ranges[0] < ranges[1]) & (strings.lengths > 1))
        position = 1
        while len(rows):
            lengths = np.where(length[rows] + position < _LONGEST, length[rows] + position, _LOST)
            codes = strings.codes[columns, position]
            begin, end = self._words(ranges[0, rows, columns], lengths, codes)
            ranges[:, rows, columns] = begin, end
            position += 1
            goes_on = (begin < end) & (strings.lengths[columns] > position)
            rows, columns = rows[goes_on], columns[goes_on]
        return ranges

    def _words(self, first: np.ndarray, length: np.ndarray, codes: np.ndarray | int) -> np.ndarray:
        """Finds the words that continue prefixes with codes; the arguments are broadcast.

        Returns ``[2, ...]``: the begin and end index of each range among the sorted words.
        The range is empty if no word has that prefix. Among "an", "at", "be", the empty prefix with
        "a" gives the range [0, 2), and the prefix "a" with "t" gives [1, 2).
        """
        # `_keys` is sorted, and has a block for each prefix length with one key for each word. The
        # key packs (prefix length, first word with that prefix, code of the word's next letter).
        block_start = length * self._num_words
        keys = (block_start + first) * _CODES + codes
        # The wanted words are the run of equal keys, whose positions in the block are word indices.
        indices = np.searchsorted(self._keys, [keys, keys + 1]) - block_start
        return np.where(length == _LOST, 0, indices)

    def _sum_probabilities(self, contexts: np.ndarray, words: np.ndarray) -> np.ndarray:
        """The total probability of each range of words after each context, ``[rows, ranges]``.

        `contexts` ``[rows]`` are n-gram nodes; `words` ``[2, rows, ranges]`` has the first and the
        end index of each range among the sorted words.

        A back-off model has p(w | h) = excess(h w) + backoff(h) p(w | h without its first word),
        where the excess is 0 for an n-gram that it does not list. `_sums` is the cumulative sum of
        the excess over all n-grams, so each step of this recursion takes one difference per range.
        """
        model = self.model
        masses, backoff_weights = np.zeros((len(contexts), words.shape[2])), np.ones(len(contexts))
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


def _to_codes(texts: Sequence[str]) -> tuple[np.ndarray, np.ndarray]:
    """Returns the codes of some texts ``[texts, longest]``, 0 for a space, and their lengths."""
    codes = np.array(texts, str).view(np.uint32).reshape(len(texts), -1).astype(np.int64)
    return np.where(codes == ord(" "), 0, codes), np.array([len(text) for text in texts])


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
