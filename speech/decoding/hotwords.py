"""A user's hotwords and domain in decoding graphs and n-grams; see `biasing`."""

import dataclasses
from pathlib import Path

import numpy as np

from .._written import spell
from ..graphs import decoding_graph, mixing, ngram, pronunciations, respelling
from ..graphs.automaton import NOTHING, Automaton
from ..graphs.decoding_graph import DecodingGraph
from ..graphs.lexicon import Lexicon
from ..graphs.ngram import SPECIAL, NGram
from .biasing import Bias
from .word_search import WordSearch

# Chosen on development recordings, see docs/experiments/whisper.md.
_LIST_BONUS, _DOMAIN_BONUS = 4.2, 0.6  # nats for each word of an added graph
_TUNED_LIST_WORDS = 44  # length of the list that these were chosen with
_LONG_LIST_WORDS = 200  # a longer list is not compensated further for its length
_FULL_BONUS_PHONES = 6  # a shorter word is easily confused, and earns less in proportion
_LIST_ODDS, _DOMAIN_ODDS = 0.1, 0.4  # against the model's own n-grams, in a mixture


def add_to_graph(search: WordSearch, folder: Path, bias: Bias) -> WordSearch:
    """Adds small graphs of the hotwords and the domain to a hybrid's search.

    Args:
        search: the hybrid with its decoding graph.
        folder: of its run, whose lexicon and letter-to-sound rules pronounce the words.
        bias: the hotwords and the domain.
    """
    graph = search.graph
    for written, is_list in _ngram_models(bias, search.model.data.text_language):
        model = written if is_list else pronunciations.keep_pronounceable_in_run(written, folder)
        words = model.words[len(SPECIAL) :]
        lexicon = pronunciations.of_run(folder, None, words)
        added = decoding_graph.build(lexicon, model, search.model.tying)
        if is_list:
            num_phones = np.array([len(added.lexicon[word][0]) for word in added.words])
            bonuses = bias.boost * (_LIST_BONUS * np.minimum(1, num_phones / _FULL_BONUS_PHONES))
            # A word of a list of n costs log(n) in its n-grams, which this gives back.
            bonuses += np.log(min(len(words), _LONG_LIST_WORDS) / _TUNED_LIST_WORDS)
        else:
            bonuses = np.full(len(words), bias.boost * _DOMAIN_BONUS)
        graph = _splice(graph, added, bonuses)
    return dataclasses.replace(search, graph=graph)


def mix_ngrams(path: Path, bias: Bias, language: str) -> NGram:
    """Interpolates the n-grams of an ARPA file with n-grams of the hotwords and the domain."""
    models, odds = [], [1.0]
    for model, is_list in _ngram_models(bias, language):
        models.append(model)
        odds.append(bias.boost * (_LIST_ODDS if is_list else _DOMAIN_ODDS))
    return mixing.mix([respelling.read_words(path), *models], np.array(odds) / np.sum(odds))


def _ngram_models(bias: Bias, language: str) -> list[tuple[NGram, bool]]:
    """Returns n-grams of the hotwords and of the domain, each with whether it is the former."""
    entries = [*filter(None, (spell(entry, language) for entry in bias.entries))]
    if bias.entries and not entries:
        raise ValueError(f"`words` must be in the recognizer's language, {language}, but none is.")
    models = [(ngram.train(entries, order=3), True)] if entries else []
    if bias.domain:
        models.append((bias.domain, False))
    return models


def _splice(graph: DecodingGraph, added: DecodingGraph, bonuses: np.ndarray) -> DecodingGraph:
    """Joins two graphs, so that a path may change to the other wherever a sentence may end.

    Args:
        graph: the model's own.
        added: a small one, whose states are numbered after those of `graph`.
        bonuses: in nats, taken off the cost of each word of `added`.
    """
    variants = dict(graph.lexicon.pronunciations)
    for word in added.words:
        variants[word] = tuple(dict.fromkeys(variants.get(word, ()) + added.lexicon[word]))
    lexicon = Lexicon(variants)
    word_ids = {word: number for number, word in enumerate(lexicon.pronunciations, start=1)}

    # Arcs are columns of source, target, input, output and cost.
    first, second = graph.automaton, added.automaton
    second_start = len(first.finals)
    renumbered_arcs = (
        second.sources + second_start,
        second.targets + second_start,
        np.where(second.inputs, second.inputs + 2 * len(graph.states), NOTHING),
        np.array([NOTHING, *(word_ids[word] for word in added.words)])[second.outputs],
        second.costs - np.append([0], bonuses)[second.outputs],
    )
    # From each final state an empty arc leads to the start of the other graph, at the final cost.
    finals = np.concatenate([first.finals, second.finals])
    ends = np.flatnonzero(np.isfinite(finals))
    other_starts, nothing = np.where(ends < second_start, second_start, 0), np.zeros(len(ends))
    crossing_arcs = ends, other_starts, nothing, nothing, finals[ends]
    entry_arc = [0, second_start, NOTHING, NOTHING, 0.0]  # a path may also begin in `added`

    tables = map(np.column_stack, (first[:5], renumbered_arcs, crossing_arcs))
    automaton = Automaton.of(np.concatenate([*tables, [entry_arc]]), finals)
    states = np.concatenate([graph.states, added.states])
    return dataclasses.replace(graph, automaton=automaton, states=states, lexicon=lexicon)
