"""A user's words and domain in the searches of hybrids and transducers; see `biasing`."""

import dataclasses
from collections.abc import Sequence
from pathlib import Path

import numpy as np

from ..graphs import arpa, decoding_graph, mixing, ngram, pronunciations
from ..graphs.automaton import NOTHING, Automaton
from ..graphs.decoding_graph import DecodingGraph
from ..graphs.lexicon import Lexicon
from ..graphs.ngram import SPECIAL, NGram
from ..text import normalize
from .biasing import Bias
from .word_search import WordSearch

# Chosen on development recordings.
_WORD_BONUS, _DOMAIN_BONUS = 4.2, 0.6  # nats for each word of a second graph
_USUAL, _LONG = 44, 200  # words of the list that they were chosen with, and of a long one
_WORD_SHARE, _DOMAIN_SHARE = 0.1, 0.4  # odds in a mixture of n-grams


def add_to_graph(search: WordSearch, folder: Path, bias: Bias) -> WordSearch:
    """A hybrid's search that may change to small graphs of the own words at any word boundary."""
    graph = search.graph
    for model, is_list in _models(bias, search.model.data.language):
        words = model.words[len(SPECIAL) :]
        own = decoding_graph.build(
            pronunciations.of_run(folder, None, words), model, search.model.tying
        )
        # Short words are confusable.
        lengths = np.array([len(own.lexicon[word][0]) for word in own.words])
        bonus = (
            _WORD_BONUS * np.minimum(1, lengths / 6)
            if is_list
            else np.full(len(words), _DOMAIN_BONUS)
        )
        evened = is_list * np.log(
            min(len(words), _LONG) / _USUAL
        )  # a word's cost grows with the list
        graph = _splice(graph, own, bias.boost * bonus + evened)
    return dataclasses.replace(search, graph=graph)


def mix_ngrams(path: Path, bias: Bias, language: str) -> NGram:
    """The n-grams of a file, interpolated with the own words."""
    models = _models(bias, language)
    odds = np.array(
        [1, *(bias.boost * (_WORD_SHARE if is_list else _DOMAIN_SHARE) for _, is_list in models)]
    )
    return mixing.mix([arpa.read_arpa(path), *(model for model, _ in models)], odds / odds.sum())


class BiasNetwork:
    """A `Bias` as a language model of one search over characters, for the weight -1.

    A search evaluates models of negative weight for every hypothesis, as gains need it.
    """

    def __init__(self, bias: Bias, characters: Sequence[str]):
        self._bias, self._characters = bias, ("", *characters)
        self._numbers, self._states = {"": 0}, [""]
        self.inputs = {"tokens": ["rows"], "state": ["rows", 1]}
        self.outputs = {"costs": ["rows", len(self._characters)]}

    def __call__(self, **inputs: np.ndarray) -> list[np.ndarray]:
        """Advances hypotheses by a token; gives the costs of next characters, and the states."""
        advance, costs, numbers = self._bias.advance, [], []
        for token, (number,) in zip(inputs["tokens"], inputs["state"], strict=True):
            state, _ = advance(self._states[int(number)], self._characters[token])
            if self._numbers.setdefault(state, len(self._states)) == len(self._states):
                self._states.append(state)
            numbers.append([self._numbers[state]])
            costs.append([-advance(state, character)[1] for character in self._characters])
        return [np.array(costs, np.float32), np.array(numbers, np.float32)]


def _models(bias: Bias, language: str) -> list[tuple[NGram, bool]]:
    """The n-grams of the list and of the domain, and whether each is the list."""
    entries = [*filter(None, (normalize(entry, language=language) for entry in bias.entries))]
    if bias.entries and not entries:
        raise ValueError(f"`words` must be in the recognizer's language, {language}, but none is.")
    found = [(ngram.train(entries, order=3), True)] if entries else []
    return found + ([(bias.domain, False)] if bias.domain else [])


def _splice(graph: DecodingGraph, own: DecodingGraph, bonus: np.ndarray) -> DecodingGraph:
    """A graph of any sequence of sentences of two; `bonus` is that of each word of the second."""
    known = graph.lexicon.pronunciations
    spoken = Lexicon(
        {**known, **{x: tuple(dict.fromkeys(known.get(x, ()) + own.lexicon[x])) for x in own.words}}
    )
    numbers = {word: number for number, word in enumerate(spoken.pronunciations, start=1)}
    first, second, offset = graph.automaton, own.automaton, len(graph.automaton.finals)
    moved = (
        second.sources + offset,
        second.targets + offset,
        np.where(second.inputs, second.inputs + 2 * len(graph.states), NOTHING),
        np.array([NOTHING, *map(numbers.__getitem__, own.words)])[second.outputs],
        second.costs - np.append(0, bonus)[second.outputs],
    )
    finals = np.concatenate([first.finals, second.finals])
    ends = np.flatnonzero(np.isfinite(finals))
    nothing = np.zeros(len(ends))
    across = ends, np.where(ends < offset, offset, 0), nothing, nothing, finals[ends]
    arcs = [*map(np.column_stack, (first[:5], moved, across)), [[0, offset, NOTHING, NOTHING, 0.0]]]
    states = np.concatenate([graph.states, own.states])
    return dataclasses.replace(
        graph, automaton=Automaton.of(np.concatenate(arcs), finals), states=states, lexicon=spoken
    )
