"""Viterbi search of an automaton over frames, by token passing.

In each frame, tokens advance along emitting arcs; each state keeps its cheapest token, propagates
it along epsilon arcs, and stays live if it is within the beam of the best.
"""

from typing import NamedTuple

import numpy as np

from .automaton import NOTHING, Automaton, leaving
from .word_lattice import Path as Path
from .word_lattice import best_texts

_EXACT = 1e-6  # tolerance of cost comparisons


class _Arcs(NamedTuple):
    """Some arcs of an automaton."""

    numbers: np.ndarray  # [arcs] among all
    starts: np.ndarray  # [states + 1], where the arcs of each state begin in `numbers`

    def leaving(self, states: np.ndarray) -> tuple[np.ndarray, np.ndarray]:
        """The arcs that leave `states`, and for each the index of its source in `states`."""
        arcs, places = leaving(self.starts, states)
        return self.numbers[arcs], places


def search(
    automaton: Automaton, costs: np.ndarray, *, beam: float = 16.0, max_active: int = 7000
) -> Path:
    """Finds the cheapest path.

    Args:
        automaton: without epsilon cycles.
        costs: [frames, inputs], column ``i`` of input ``i + 1``.
        beam: pruning threshold above the best cost.
        max_active: most states kept per frame, except for ties.
    """
    lattice, final = search_lattice(
        automaton, costs, beam=beam, max_active=max_active, lattice_beam=_EXACT
    )
    return best_texts(lattice, 1)[0]._replace(final=final)


def search_lattice(
    automaton: Automaton,
    costs: np.ndarray,
    *,
    beam: float = 16.0,
    max_active: int = 7000,
    lattice_beam: float = 8.0,
) -> tuple[Automaton, bool]:
    """Finds all paths that cost up to `lattice_beam` more than the best.

    `costs` is ``[frames, inputs]``; `beam` and `max_active` prune each frame, as in `search`.

    Returns:
        The lattice, an acyclic automaton with the paths' labels, and whether they end in a final
        state; if not, all states live at the end are final in the lattice.
    """
    run, history = _Run(automaton), _History(len(automaton.finals))
    history.add(run, None)
    reached_end = True
    for frame in costs:
        tried = run.hear(frame, beam, max_active)
        if tried is None:
            reached_end = False
            break
        history.add(run, tried)
    ends = automaton.finals[run.live]
    final = reached_end and bool(np.isfinite(ends).any())
    return history.prune(automaton, ends if final else np.zeros(len(ends)), lattice_beam), final


class _Run:
    """A search in progress: the live states and the best cost of each."""

    def __init__(self, automaton: Automaton):
        self.automaton = automaton
        self.reading = _select(automaton, automaton.inputs != NOTHING)
        self.silent = _select(automaton, automaton.inputs == NOTHING)
        self.costs = np.full(len(automaton.finals), np.inf)  # [states], infinite unless live
        self.live = np.zeros(0, np.int64)  # states
        self._pass_silently(self._offer(np.zeros(1, np.int64), np.zeros(1)))

    def hear(
        self, frame: np.ndarray, beam: float, most: int
    ) -> tuple[np.ndarray, np.ndarray] | None:
        """Consumes a frame of costs [inputs].

        Returns:
            The arcs [arcs] within the beam and their costs; None, with no change, if there is none.
        """
        automaton = self.automaton
        arcs, places = self.reading.leaving(self.live)
        if not len(arcs):
            return None
        steps = automaton.costs[arcs] + frame[automaton.inputs[arcs] - 1]
        paid = self.costs[self.live][places] + steps
        close = paid <= paid.min() + beam
        arcs, steps, paid = arcs[close], steps[close], paid[close]
        self.costs[self.live] = np.inf
        self.live = self.live[:0]
        better = self._offer(automaton.targets[arcs], paid)
        self._prune(beam, most)
        self._pass_silently(better)
        return arcs, steps

    def _offer(self, targets: np.ndarray, costs: np.ndarray) -> np.ndarray:
        """Relaxes the costs of `targets`; returns the states that improved."""
        better = costs < self.costs[targets]
        states = np.unique(targets[better])
        self.live = np.concatenate((self.live, states[np.isinf(self.costs[states])]))
        np.minimum.at(self.costs, targets[better], costs[better])
        return states

    def _prune(self, beam: float, most: int) -> None:
        """Applies beam and histogram pruning."""
        costs = self.costs[self.live]
        limit = costs.min() + beam
        if len(costs) > most:
            limit = min(limit, np.partition(costs, most - 1)[most - 1])
        self.costs[self.live[costs > limit]] = np.inf
        self.live = self.live[costs <= limit]

    def _pass_silently(self, states: np.ndarray) -> None:
        """Follows epsilon arcs until no state improves."""
        while len(states):
            arcs, places = self.silent.leaving(states)
            paid = self.costs[states][places] + self.automaton.costs[arcs]
            alive = np.isfinite(paid)
            states = self._offer(self.automaton.targets[arcs[alive]], paid[alive])


class _Link(NamedTuple):
    """Arcs between live states of one frame and the next, or of the same one."""

    sources: np.ndarray  # [arcs] nodes of the lattice
    targets: np.ndarray  # [arcs] nodes of the lattice
    arcs: np.ndarray  # [arcs] of the automaton
    costs: np.ndarray  # [arcs]


class _History:
    """All live states of all frames, the nodes of a lattice, and the arcs between them."""

    def __init__(self, num_states: int):
        self.nodes = np.full(num_states, -1)  # [states] of the present frame, -1 unless live
        self.live = self.last = np.zeros(0, np.int64)  # states of the present frame, and nodes
        self.number = 0  # of nodes
        self.costs: list[np.ndarray] = []  # of the best path to each node
        self.links: list[_Link] = []

    def add(self, run: _Run, tried: tuple[np.ndarray, np.ndarray] | None) -> None:
        """Records the search's live states as new lattice nodes, with the arcs that reach them.

        `tried` has the indices and costs of the arcs that consumed this frame; it is None before
        the first frame. Arcs into pruned states are left out.
        """
        automaton, live = run.automaton, run.live
        # Their sources belong to the previous frame: look them up before `nodes` is overwritten.
        followed = [] if tried is None else [(self.nodes[automaton.sources[tried[0]]], *tried)]
        self.nodes[self.live] = -1
        self.live, self.last = live, self.number + np.arange(len(live))
        self.number += len(live)
        self.nodes[live] = self.last
        self.costs.append(run.costs[live])
        # Epsilon arcs consume no frame, so they link nodes of this frame with each other.
        epsilon_arcs, places = run.silent.leaving(live)
        followed.append((self.last[places], epsilon_arcs, automaton.costs[epsilon_arcs]))
        for sources, arcs, costs in followed:
            targets = self.nodes[automaton.targets[arcs]]
            alive = targets >= 0
            self.links.append(_Link(*(column[alive] for column in (sources, targets, arcs, costs))))

    def prune(self, automaton: Automaton, finals: np.ndarray, beam: float) -> Automaton:
        """The lattice of all recorded arcs on paths that cost at most `beam` more than the best.

        `finals` has the final cost of each state that is live in the last frame.
        """
        # The least cost from the start to each node, and from each node to an end.
        forward = np.concatenate(self.costs)
        backward, ends = np.full((2, len(forward)), np.inf)
        backward[self.last] = ends[self.last] = finals
        for link in self.links[::-1]:
            # Epsilon arcs may form chains within one link, so repeat until nothing improves.
            previous = None
            while previous is None or np.any(backward[link.sources] < previous):
                previous = backward[link.sources]
                np.minimum.at(backward, link.sources, link.costs + backward[link.targets])
        link = _Link(*(np.concatenate(column) for column in zip(*self.links, strict=True)))
        totals = forward[link.sources] + link.costs + backward[link.targets]
        # Node 0 is the start: its backward cost is that of the best path.
        is_in_beam = totals <= backward[0] + beam
        link = _Link(*(column[is_in_beam] for column in link))
        # Renumber the remaining nodes without gaps; the start stays 0.
        used = np.concatenate(([0], link.sources, link.targets))
        kept, places = np.unique(used, return_inverse=True)
        inputs, outputs = automaton.inputs[link.arcs], automaton.outputs[link.arcs]
        sources, targets = places[1:].reshape(2, -1)
        columns = np.column_stack((sources, targets, inputs, outputs, link.costs))
        return Automaton.of(columns, ends[kept])


def _select(automaton: Automaton, chosen: np.ndarray) -> _Arcs:
    """The arcs where a mask [arcs] is true."""
    numbers = np.flatnonzero(chosen)
    states = np.arange(len(automaton.finals) + 1)
    return _Arcs(numbers, np.searchsorted(automaton.sources[numbers], states))
