"""Letter-to-sound conversion: pronunciations of words outside the dictionary.

Each letter of a word maps to 0 to 2 phones:

    t  o   m  a   t  o
    T  AH  M  EY  T  OW

The alignment is found by expectation maximization over the dictionary, with context-independent
probabilities of each letter's phones. The sequences of (letter, phones) pairs, or graphones, train
a back-off n-gram model (``ngram``). A new word is decoded by beam search.

References:
    M. Bisani and H. Ney, Joint-Sequence Models for Grapheme-to-Phoneme Conversion, 2008 (Speech
    Communication 50).
"""

import collections
import dataclasses
import itertools
import operator
from collections.abc import Iterable, Iterator, Sequence
from typing import NamedTuple

import numpy as np

from . import ngram
from .lexicon import Lexicon, Pronunciation

_ORDER = 8  # letters of an n-gram; more gain nothing on the CMU dictionary
_BEAM = 16
_MOST = 2  # phones of a letter
_ROUNDS = 6  # of expectation maximization
_SAMPLE = 20_000  # pronunciations for it
_RAREST = 1e-6  # probability floor of graphones unseen in the sample


@dataclasses.dataclass(frozen=True, eq=False)
class LetterToSound:
    """A grapheme-to-phoneme model; see `learn`.

    Attributes:
        model: n-grams of graphone ids.
        readings: by letter, its graphone ids [n] and the phones of each.
    """

    model: ngram.NGram
    readings: dict[str, tuple[np.ndarray, tuple[Pronunciation, ...]]]

    def pronounce(self, word: str) -> Pronunciation:
        """The likeliest phones of a word.

        Raises:
            ValueError: if it has letters that the dictionary lacks, or only silent ones.
        """
        if unknown := sorted(set(word) - self.readings.keys()):
            raise ValueError(
                f"`word` must be written with the letters of the dictionary, got "
                f"{', '.join(unknown)} in {word!r}; add its pronunciation to the dictionary."
            )
        contexts, log_probs = np.array([self.model.start]), np.zeros(1)
        hypotheses: list[Pronunciation] = [()]
        for letter in word:
            ids, phones = self.readings[letter]
            step, contexts = self.model.advance(
                np.repeat(contexts, len(ids)), np.tile(ids, len(contexts))
            )
            log_probs = np.repeat(log_probs, len(ids)) + step
            best = np.argsort(-log_probs, kind="stable")[:_BEAM]
            hypotheses = [hypotheses[i // len(ids)] + phones[i % len(ids)] for i in best]
            contexts, log_probs = contexts[best], log_probs[best]
        ends = np.full(len(contexts), self.model.ids[ngram.END])
        log_probs = log_probs + self.model.advance(contexts, ends)[0]
        for i in np.argsort(-log_probs, kind="stable"):
            if hypotheses[i]:
                return hypotheses[i]
        raise ValueError(f"`word` must have a letter that is pronounced, got {word!r}.")


def cover(lexicon: Lexicon, words: Iterable[str], reader: LetterToSound | None = None) -> Lexicon:
    """Adds the pronunciations that a lexicon lacks.

    Args:
        lexicon: pronunciations.
        words: that must have one.
        reader: a trained model; by default trained on `lexicon` if needed, in some seconds.

    Returns:
        The lexicon with predicted pronunciations of the missing words.

    Raises:
        ValueError: if a word has letters that the lexicon's words lack.
    """
    missing = [word for word in dict.fromkeys(words) if word not in lexicon]
    if not missing:
        return lexicon
    reader = reader or learn(lexicon)
    added = {word: (reader.pronounce(word),) for word in missing}
    return Lexicon({**lexicon.pronunciations, **added})


def learn(lexicon: Lexicon) -> LetterToSound:
    """Trains deterministically on all pronunciations of a lexicon.

    Words with more than two phones per letter, such as some abbreviations, are skipped.

    Raises:
        ValueError: if no word is left.
    """
    pairs = [
        (word, phones)
        for word, variants in sorted(lexicon.pronunciations.items())
        for phones in variants
        if len(phones) <= _MOST * len(word)
    ]
    if not pairs:
        raise ValueError(f"`lexicon` must hold words of at most {_MOST} phones for each letter.")
    aligned = _align(pairs)
    seen = sorted({reading for readings in aligned for reading in readings})
    numbers = {reading: str(number) for number, reading in enumerate(seen)}
    texts = (" ".join(numbers[reading] for reading in readings) for readings in aligned)
    model = ngram.train(texts, order=_ORDER)
    readings = {}
    for letter, group in itertools.groupby(seen, key=operator.itemgetter(0)):
        graphones = list(group)
        ids = np.array([model.ids[numbers[reading]] for reading in graphones])
        readings[letter] = ids, tuple(phones for _, phones in graphones)
    return LetterToSound(model, readings)


class _Group(NamedTuple):
    """Pronunciations of words with the same number of letters.

    Cells index the flat graphone table [letters, readings + 1], whose last column is impossible.
    """

    places: list[int]  # among all pronunciations
    cells: np.ndarray  # [letters of the word, phones taken 0..2, words, phones done 0..longest]
    ends: np.ndarray  # [words] phones of each


def _align(pairs: Sequence[tuple[str, Pronunciation]]) -> list[list[tuple[str, Pronunciation]]]:
    """Splits each (word, phones) pair into (letter, phones) pairs, with 0 to 2 phones a letter.

    Expectation maximization on a sample of the pairs estimates p(phones | letter). Every pair then
    gets its likeliest split under these probabilities.
    """
    letters = sorted({letter for word, _ in pairs for letter in word})
    phones = sorted({phone for _, pronunciation in pairs for phone in pronunciation})
    # The columns are: no phone, each phone, each pair of phones, and an impossible reading.
    probs = np.ones((len(letters), 2 + len(phones) + len(phones) ** 2))
    probs[:, 1 + len(phones) :] = 0.1  # two phones for a letter are rare
    initial_probs = probs
    sample = list(_group(pairs[:: -(-len(pairs) // _SAMPLE)], letters, phones))
    # The extra round only normalizes the last counts.
    for iteration in range(_ROUNDS + 1):
        probs[:, -1] = 0.0
        probs = probs / probs.sum(axis=1, keepdims=True)
        # The floor keeps readings possible that the sample lacks.
        probs[:, :-1] += _RAREST
        if iteration < _ROUNDS:
            counts = np.reshape(sum(_count(group, probs.ravel()) for group in sample), probs.shape)
            seen = counts[:, :-1].any(axis=1, keepdims=True)  # the sample may lack a letter
            probs = np.where(seen, counts, initial_probs)
    with np.errstate(divide="ignore"):
        log_probs = np.log(probs).ravel()
    aligned: list[list[tuple[str, Pronunciation]]] = [[] for _ in pairs]
    for group in _group(pairs, letters, phones):
        for place, phones_per_letter in zip(group.places, _choose(group, log_probs), strict=True):
            word, pronunciation = pairs[place]
            ends = np.cumsum(phones_per_letter)
            aligned[place] = [
                (letter, pronunciation[end - number : end])
                for letter, number, end in zip(word, phones_per_letter, ends, strict=True)
            ]
    return aligned


def _group(
    pairs: Sequence[tuple[str, Pronunciation]], letters: Sequence[str], phones: Sequence[str]
) -> Iterator[_Group]:
    """Yields the (word, phones) pairs in groups of one word length, as arrays to align at once.

    A group's `cells` ``[letters, 3, words, phones + 1]`` index a flattened table of letters by
    readings. Entry (i, k, w, j) is letter i of word w, read as the k phones that end with the
    word's j-th.
    """
    letter_ids = {letter: i for i, letter in enumerate(letters)}
    phone_ids = {phone: i for i, phone in enumerate(phones)}
    # Reading 0 is no phone; single phones and pairs follow. `num_readings` itself marks an
    # impossible one, which reaches beyond the pronunciation.
    num_readings = 1 + len(phones) + len(phones) ** 2
    by_length: dict[int, list[int]] = collections.defaultdict(list)
    for place, (word, _) in enumerate(pairs):
        by_length[len(word)].append(place)
    for places in by_length.values():
        ends = np.array([len(pairs[place][1]) for place in places])
        said = np.full((len(places), 1 + ends.max()), -1)  # by phones done: the last one
        for row, place in enumerate(places):
            said[row, 1 : 1 + ends[row]] = [phone_ids[phone] for phone in pairs[place][1]]
        previous_phone = _shift(said, 1, -1)
        one_phone = np.where(said < 0, num_readings, 1 + said)
        two_phones = 1 + len(phones) * (1 + previous_phone) + said
        two_phones[(said < 0) | (previous_phone < 0)] = num_readings
        spelled = np.array([[letter_ids[letter] for letter in pairs[place][0]] for place in places])
        rows = (num_readings + 1) * spelled.T[:, None, :, None]
        yield _Group(
            places, rows + np.stack([np.zeros_like(one_phone), one_phone, two_phones]), ends
        )


def _count(group: _Group, probs: np.ndarray) -> np.ndarray:
    """The expected number of uses of each (letter, phones) reading in a group of words.

    This is the E step, by the forward-backward algorithm. `probs` is the flattened table of
    p(phones | letter), and the result has its shape.
    """
    words = np.arange(len(group.ends))
    # forward[i][word, j] is the probability that the first i letters give the first j phones.
    forward = [np.zeros(group.cells.shape[2:])]
    forward[0][:, 0] = 1.0
    for cells in group.cells:
        reached = [_shift(forward[-1], taken) for taken in range(_MOST + 1)]
        forward.append(np.sum(reached * probs[cells], axis=0))
    backward = np.zeros_like(forward[0])
    # Starting from 1 / p(pronunciation) makes the products below posteriors.
    backward[words, group.ends] = 1 / forward[-1][words, group.ends]
    counts = np.zeros(len(probs))
    for before, cells in zip(forward[-2::-1], group.cells[::-1], strict=True):
        onward = backward * probs[cells]
        posteriors = onward * [_shift(before, taken) for taken in range(_MOST + 1)]
        counts += np.bincount(cells.ravel(), posteriors.ravel(), len(probs))
        backward = np.sum([_shift(onward[taken], -taken) for taken in range(_MOST + 1)], axis=0)
    return counts


def _choose(group: _Group, log_probs: np.ndarray) -> np.ndarray:
    """How many phones each letter takes in the best alignment, ``[words, letters]``, by Viterbi.

    `log_probs` is the flattened table of log p(phones | letter), which `group.cells` index.
    """
    # best[word, j] is the score of the best way for the letters so far to give j phones.
    best = np.full(group.cells.shape[2:], -np.inf)
    best[:, 0] = 0.0
    choices = []
    for cells in group.cells:
        reached = [_shift(best, taken, -np.inf) for taken in range(_MOST + 1)] + log_probs[cells]
        choices.append(np.argmax(reached, axis=0))
        best = np.max(reached, axis=0)
    # Trace back from the last letter, where all phones of each word are used up.
    done, taken = group.ends, []
    for choice in choices[::-1]:
        taken.append(choice[np.arange(len(done)), done])
        done = done - taken[-1]
    return np.stack(taken[::-1], axis=1)


def _shift(x: np.ndarray, by: int, fill: float = 0) -> np.ndarray:
    """[rows, columns] with the columns moved to the right, or to the left if negative."""
    moved = np.full_like(x, fill)
    if by >= 0:
        moved[:, by:] = x[:, : x.shape[1] - by]
    else:
        moved[:, :by] = x[:, -by:]
    return moved
