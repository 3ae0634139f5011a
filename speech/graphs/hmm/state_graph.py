"""The HMM state graph of an utterance with known words.

Words have alternative pronunciations, with optional silence before, between and after them. Each
phone that may occur is a slot; a slot expands to one node per pair of possible neighbors, so that
triphone contexts are exact, also across words. A node is the chain of its phone's states; every
state has an implicit self-loop.
"""

import itertools
from collections.abc import Sequence
from typing import NamedTuple, Protocol

import numpy as np

from ..lexicon import SILENCE
from .tying import Context, Tying

NO_WORD = -1


class Pronunciations(Protocol):
    """One or more pronunciations per word: a `Lexicon` or a dict."""

    def __contains__(self, word: object, /) -> bool:
        """Whether there is such a word."""
        ...

    def __getitem__(self, word: str, /) -> Sequence[Sequence[str]]:
        """The pronunciations of a word."""
        ...


class Slot(NamedTuple):
    """A phone that may occur at a place of the utterance."""

    phone: str
    word: int  # which word of the utterance it is in, or NO_WORD


class StateGraph(NamedTuple):
    """HMM states of an utterance, in topological order."""

    pdfs: np.ndarray  # [states] int32, the tied state of each
    predecessors: np.ndarray  # [states, K] int32, -1 where there are fewer
    is_first: np.ndarray  # [states] bool, whether an utterance may begin there
    is_last: np.ndarray  # [states] bool, whether it may end there
    slots: np.ndarray  # [states] int32, index into `phones`
    phones: tuple[Slot, ...]
    contexts: tuple[Context, ...]  # of each state

    @property
    def num_frames(self) -> int:
        """The fewest frames that lead from a first state to a last one."""
        distance = np.where(self.is_first, 1, np.iinfo(np.int32).max)
        for state, before in enumerate(self.predecessors):
            for other in before[before >= 0]:
                distance[state] = min(distance[state], distance[other] + 1)
        return int(distance[self.is_last].min())


def build(words: Sequence[str], pronunciations: Pronunciations, tying: Tying) -> StateGraph:
    """The graph of an utterance.

    Args:
        words: the transcript; if empty, only silence.
        pronunciations: of each word, one at least.
        tying: the tied states.

    Raises:
        ValueError: if words have no pronunciation, or phones that `tying` lacks.

    Example:
        >>> from gossamer.speech.graphs.hmm.state_graph import build
        >>> from gossamer.speech.graphs.hmm.tying import monophones
        >>> graph = build(["a"], {"a": [("AH",)]}, monophones(["AH"], states=2))
        >>> [graph.phones[slot].phone for slot in graph.slots]
        ['SIL', 'AH', 'AH', 'SIL']
    """
    missing = sorted({word for word in words if word not in pronunciations})
    if missing:
        raise ValueError(
            f"no pronunciation of {', '.join(missing)}; add them to the lexicon, or derive them "
            "with `letter_to_sound.cover`."
        )
    slots, arcs, first, last = _lay_out(words, pronunciations)
    unknown = sorted({slot.phone for slot in slots} - set(tying.phones))
    if unknown:
        raise ValueError(f"`tying` must have the phones {', '.join(unknown)} of these words.")
    return _expand(slots, arcs, first, last, tying)


def tie(graph: StateGraph, tying: Tying) -> StateGraph:
    """The graph under another tying that has the same number of states per phone."""
    return graph._replace(
        pdfs=np.array([tying.pdf(*context) for context in graph.contexts], np.int32)
    )


def _lay_out(
    words: Sequence[str], pronunciations: Pronunciations
) -> tuple[list[Slot], list[tuple[int, int]], list[int], list[int]]:
    """Slots, arcs between them (forward in their order), and where to begin and to end."""
    slots, arcs = [Slot(SILENCE, NO_WORD)], []
    ends, begins = [0], [0]  # slots that the next word may follow; where the utterance may begin
    starts_here = True  # nothing but silence stands before the next word
    for number, word in enumerate(words):
        heads, tails = [], []
        for phones in pronunciations[word]:
            slots += [Slot(phone, number) for phone in phones]
            chain = list(range(len(slots) - len(phones), len(slots)))
            arcs += itertools.pairwise(chain)
            heads.append(chain[0])
            tails.append(chain[-1])
        arcs += [(end, head) for end in ends for head in heads]
        if starts_here:
            begins += heads
            starts_here = False
        silence = len(slots)
        slots.append(Slot(SILENCE, NO_WORD))
        arcs += [(tail, silence) for tail in tails]
        ends = [*tails, silence]
    return slots, arcs, begins, ends


def _expand(
    slots: list[Slot],
    arcs: list[tuple[int, int]],
    begins: list[int],
    ends: list[int],
    tying: Tying,
) -> StateGraph:
    """Expands a graph of phones to one of HMM states, with exact triphone contexts.

    `slots` are the phones that may occur, `arcs` the pairs of slots that may follow each other, and
    `begins` and `ends` the slots where the utterance may do so. A slot becomes one chain of states
    for each pair of a left and a right neighbor.
    """
    before: list[list[int]] = [[] for _ in slots]
    after: list[list[int]] = [[] for _ in slots]
    for source, target in arcs:
        after[source].append(target)
        before[target].append(source)
    contexts, state_slots, predecessors, is_first, is_last = [], [], [], [], []
    nodes: list[list[tuple[str, int]]] = []  # of each slot: the phone that follows, the last state
    for index, (phone, _) in enumerate(slots):
        # Silence has no context, so one chain serves; the utterance's edges count as silence.
        pairs = [(SILENCE, SILENCE)]
        if phone != SILENCE:
            lefts = {slots[other].phone for other in before[index]}
            rights = {slots[other].phone for other in after[index]}
            lefts |= {SILENCE} if index in begins else set()
            rights |= {SILENCE} if index in ends else set()
            pairs = list(itertools.product(sorted(lefts), sorted(rights)))
        num_states = tying.num_states(phone)
        nodes.append([])
        for left, right in pairs:
            incoming = [
                last
                for source in before[index]
                for expected, last in nodes[source]
                # The contexts must agree; silence accepts any.
                if (slots[source].phone == SILENCE or expected == phone)
                and (phone == SILENCE or left == slots[source].phone)
            ]
            for state in range(num_states):
                predecessors.append(incoming if state == 0 else [len(contexts) - 1])
                begins_here = index in begins and SILENCE in (phone, left)
                ends_here = index in ends and SILENCE in (phone, right)
                is_first.append(state == 0 and begins_here)
                is_last.append(state == num_states - 1 and ends_here)
                contexts.append(Context(left, phone, right, state))
                state_slots.append(index)
            nodes[index].append((right, len(contexts) - 1))
    width = max(1, *map(len, predecessors))
    table = np.full((len(contexts), width), -1, np.int32)
    for state, incoming in enumerate(predecessors):
        table[state, : len(incoming)] = incoming
    return StateGraph(
        np.array([tying.pdf(*context) for context in contexts], np.int32),
        table,
        np.array(is_first),
        np.array(is_last),
        np.array(state_slots, np.int32),
        tuple(slots),
        tuple(contexts),
    )
