"""N-best texts of a word lattice.

A lattice has many paths per text, which differ in timing. Each state keeps its `n` cheapest
distinct texts, with the best path of each: a costlier one cannot end among the `n` best. States are
visited in topological order, all ready ones at once.
"""

from typing import NamedTuple

import numpy as np

from .automaton import NOTHING, Automaton, leaving


class Path(NamedTuple):
    """The labels and the cost of a path."""

    inputs: list[int]  # of each frame
    outputs: list[int]
    cost: float
    final: bool  # ends in a final state; if not, this is the cheapest path that got farthest


class _Best(NamedTuple):
    """The n best paths to each state, cheapest first; missing ones have infinite cost."""

    costs: np.ndarray  # [states, n]
    texts: np.ndarray  # [states, n] ids
    arcs: np.ndarray  # [states, n] the last arc
    ranks: np.ndarray  # [states, n] rank of the path to that arc's source


class _Texts:
    """Interns word sequences as ids; the empty one is 0."""

    def __init__(self) -> None:
        self._numbers: dict[tuple[int, int], int] = {}

    def extend(self, texts: np.ndarray, words: np.ndarray) -> np.ndarray:
        """Appends each non-epsilon word to its text."""
        texts = texts.copy()
        for i in np.flatnonzero(words):
            pair = int(texts[i]), int(words[i])
            texts[i] = self._numbers.setdefault(pair, len(self._numbers) + 1)
        return texts


def best_texts(lattice: Automaton, n: int) -> list[Path]:
    """The best paths of the `n` cheapest distinct texts of an acyclic lattice, cheapest first.

    Each state keeps its `n` cheapest distinct texts, since a costlier one cannot end among the
    best. States are visited in topological order, all that are ready at once.
    """
    num_states = len(lattice.finals)
    # An index of the arcs into each state, as `lattice.starts` is of those out of it.
    arcs_by_target = np.argsort(lattice.targets, kind="stable")
    incoming_starts = np.searchsorted(lattice.targets[arcs_by_target], np.arange(num_states + 1))
    starts = lattice.starts
    waiting = np.bincount(
        lattice.targets, minlength=num_states
    )  # arcs whose sources are not visited
    shape = num_states, n
    best = _Best(np.full(shape, np.inf), *(np.zeros(shape, np.int64) for _ in range(3)))
    best.costs[0, 0] = 0.0
    texts = _Texts()
    ready = np.flatnonzero(waiting == 0)
    while len(ready):
        arcs, places = leaving(incoming_starts, ready)
        _visit(lattice, best, texts, arcs_by_target[arcs], ready[places])
        targets = lattice.targets[leaving(starts, ready)[0]]
        np.subtract.at(waiting, targets, 1)
        ready = np.unique(targets[waiting[targets] == 0])
    totals = (best.costs + lattice.finals[:, None]).ravel()
    order = np.argsort(totals, kind="stable")
    order = order[np.isfinite(totals[order])]
    # A text may end in several states; only its cheapest path counts.
    _, first = np.unique(best.texts.ravel()[order], return_index=True)
    chosen = order[np.sort(first)[:n]]
    return [_trace(lattice, best, *divmod(int(i), n), float(totals[i])) for i in chosen]


def _visit(
    lattice: Automaton, best: _Best, texts: _Texts, arcs: np.ndarray, states: np.ndarray
) -> None:
    """Writes into `best` the n cheapest paths with distinct texts to each of some states.

    `arcs` are all their incoming arcs, and `states` has the target of each. The sources of these
    arcs must have been visited.
    """
    # A candidate is a path that is kept at an arc's source, extended by that arc.
    rows, ranks = np.nonzero(np.isfinite(best.costs[lattice.sources[arcs]]))
    arcs, states = arcs[rows], states[rows]
    sources = lattice.sources[arcs]
    costs = best.costs[sources, ranks] + lattice.costs[arcs]
    text_ids = texts.extend(best.texts[sources, ranks], lattice.outputs[arcs])
    order = np.lexsort((costs, text_ids, states))  # the cheapest of each text comes first
    pairs = np.column_stack((states, text_ids))[order]
    # Keep one candidate for each pair of a state and a text.
    order = order[np.any(np.diff(pairs, axis=0, prepend=-1), axis=1)]
    # Rank these by cost within each state, and keep the first n.
    order = order[np.lexsort((costs[order], states[order]))]
    new_ranks = np.arange(len(order)) - np.searchsorted(states[order], states[order])
    order, new_ranks = (
        order[new_ranks < best.costs.shape[1]],
        new_ranks[new_ranks < best.costs.shape[1]],
    )
    for column, values in zip(best, (costs, text_ids, arcs, ranks), strict=True):
        column[states[order], new_ranks] = values[order]


def _trace(lattice: Automaton, best: _Best, state: int, rank: int, cost: float) -> Path:
    """Traces back the path of a given rank to a state."""
    arcs = []
    while state:  # no arc leads back to 0
        arc = int(best.arcs[state, rank])
        arcs.append(arc)
        state, rank = int(lattice.sources[arc]), int(best.ranks[state, rank])
    inputs, outputs = lattice.inputs[arcs[::-1]], lattice.outputs[arcs[::-1]]
    return Path(
        inputs[inputs != NOTHING].tolist(), outputs[outputs != NOTHING].tolist(), cost, True
    )
