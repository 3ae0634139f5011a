"""State tying: decision trees over phones in context.

A phone has a few states, left to right. A state's distribution may depend on the neighboring
phones, but there are too many triphones to train each. A tree per phone state asks whether the left
or right neighbor is in a set of phones; its leaves are the tied states (Kaldi's *pdfs*).

Trees grow greedily: each time by the question that raises the likelihood of single Gaussians most,

    gain = L(yes) + L(no) - L(yes and no),      L = -n / 2 sum_d log var_d,

over all leaves of all trees, until there are as many as wanted or none gains enough.  Questions are
the clusters of a hierarchical clustering of the phones by their means, without phonetic knowledge.

References:
    Young, Odell, Woodland, Tree-based state tying for high accuracy acoustic modelling, HLT 1994.
"""

import functools
import heapq
import itertools
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, NamedTuple

import numpy as np

from ....core.kernels import blas
from ..lexicon import SILENCE
from .group_sums import sum_groups


class Question(NamedTuple):
    """An inner node: is a neighbor among these phones?"""

    side: str  # "left" or "right"
    phones: frozenset[str]
    yes: "Node"
    no: "Node"


Node = int | Question  # a leaf is the number of its tied state


class Context(NamedTuple):
    """A state of a phone between two others."""

    left: str
    phone: str
    right: str
    state: int


class Moments(NamedTuple):
    """Gaussian sufficient statistics of frames."""

    number: float
    total: np.ndarray  # [size]
    squares: np.ndarray  # [size]

    def add(self, other: "Moments") -> "Moments":
        """The pooled statistics."""
        return Moments(
            self.number + other.number, self.total + other.total, self.squares + other.squares
        )


@dataclass(frozen=True)
class Tying:
    """A map from states in context to tied states; silence has no context."""

    phones: tuple[str, ...]
    """All phones, silence among them."""
    trees: Mapping[str, tuple[Node, ...]]
    """By phone, one for each of its states."""

    def __post_init__(self):
        """Checks that every phone, silence included, has trees, and that leaves count from 0."""
        if SILENCE not in self.phones:
            raise ValueError(f"`phones` must hold {SILENCE!r}, got {self.phones}.")
        if set(self.phones) != set(self.trees):
            raise ValueError("`trees` must hold the states of every phone and no other.")
        pdfs = sorted(leaf for trees in self.trees.values() for t in trees for leaf in leaves(t))
        if pdfs != list(range(len(pdfs))):
            raise ValueError("`trees` must number their leaves from 0, each once.")

    @property
    def num_pdfs(self) -> int:
        """Number of tied states."""
        return sum(len(leaves(tree)) for trees in self.trees.values() for tree in trees)

    def num_states(self, phone: str) -> int:
        """States of a phone."""
        if phone not in self.trees:
            raise ValueError(f"`phone` must be one of {', '.join(self.phones)}, got {phone!r}.")
        return len(self.trees[phone])

    def pdf(self, left: str, phone: str, right: str, state: int) -> int:
        """The tied state of a state in context; utterances begin and end with silence."""
        node = self.trees[phone][state]
        while isinstance(node, Question):
            neighbor = left if node.side == "left" else right
            node = node.yes if neighbor in node.phones else node.no
        return node

    def to_json(self) -> dict[str, Any]:
        """Plain values, for `from_json`."""
        trees = {phone: [_to_json(tree) for tree in trees] for phone, trees in self.trees.items()}
        return {"phones": list(self.phones), "trees": trees}

    @classmethod
    def from_json(cls, fields: Mapping[str, Any]) -> "Tying":
        """Inverts `to_json`; raises `ValueError` if the values are no valid tying."""
        trees = {phone: tuple(map(_from_json, trees)) for phone, trees in fields["trees"].items()}
        return cls(tuple(fields["phones"]), trees)


def monophones(phones: Iterable[str], *, states: int = 3, silence_states: int = 1) -> Tying:
    """Context-independent states.

    Args:
        phones: all phones; silence is added where it is missing.
        states: of a phone.
        silence_states: of silence.
    """
    if states < 1 or silence_states < 1:
        raise ValueError(
            f"`states` and `silence_states` must be positive, got {states} and {silence_states}."
        )
    ordered = tuple(sorted({*phones, SILENCE}))
    number = itertools.count()
    trees = {
        phone: tuple(next(number) for _ in range(silence_states if phone == SILENCE else states))
        for phone in ordered
    }
    return Tying(ordered, trees)


@blas.single_threaded()
def grow(
    base: Tying,
    statistics: Mapping[Context, Moments],
    *,
    num_pdfs: int,
    min_frames: float = 100.0,
    min_gain: float = 0.0,
) -> Tying:
    """Grows trees from context-independent states.

    Args:
        base: of `monophones`.
        statistics: of the frames aligned to each state in context.
        num_pdfs: tied states wanted.
        min_frames: minimum occupancy of a tied state.
        min_gain: minimum log-likelihood gain of a split.
    """
    if num_pdfs < base.num_pdfs:
        raise ValueError(
            f"`num_pdfs` must be at least {base.num_pdfs}, one for each state without context, got "
            f"{num_pdfs}."
        )
    if not statistics:
        raise ValueError("`statistics` must not be empty.")
    everything = functools.reduce(Moments.add, statistics.values())
    floor = 0.01 * _variance(everything, 0.0) + 1e-8
    table = _tabulate(base.phones, statistics)
    questions = _draw_questions(statistics)
    asked = np.array(
        [[phone in question for phone in base.phones] for question in questions], float
    )
    roots = {phone: [_Branch([]) for _ in range(base.num_states(phone))] for phone in base.phones}
    for number, context in enumerate(table.contexts):
        roots[context.phone][context.state].contexts.append(number)
    heap: list[tuple[float, int, _Branch, str, frozenset[str]]] = []
    number = base.num_pdfs
    ties = itertools.count()  # of equal gains the older one first

    def consider(branch: _Branch) -> None:
        gain, side, best = _find_split(table, branch.contexts, asked, floor, min_frames)
        if gain > min_gain:
            heapq.heappush(heap, (-gain, next(ties), branch, side, questions[best]))

    for phone, branches in roots.items():
        for branch in branches if phone != SILENCE else []:
            consider(branch)
    while heap and number < num_pdfs:
        _, _, branch, side, phones = heapq.heappop(heap)
        answers: tuple[list[int], list[int]] = [], []
        for context in branch.contexts:
            answers[getattr(table.contexts[context], side) not in phones].append(context)
        yes, no = map(_Branch, answers)
        branch.split = side, phones, yes, no
        number += 1
        consider(yes)
        consider(no)
    numbers = itertools.count()
    trees = {
        phone: tuple(_freeze(branch, numbers) for branch in branches)
        for phone, branches in roots.items()
    }
    return Tying(base.phones, trees)


@dataclass(eq=False)
class _Branch:
    """A node of a tree that grows."""

    contexts: list[int]  # rows of the table
    split: tuple[str, frozenset[str], "_Branch", "_Branch"] | None = None


def _freeze(branch: _Branch, numbers: Iterator[int]) -> Node:
    """A grown tree as immutable nodes, whose leaves take the next of `numbers`."""
    if branch.split is None:
        return next(numbers)
    side, asked, yes, no = branch.split
    return Question(side, asked, _freeze(yes, numbers), _freeze(no, numbers))


class _Table(NamedTuple):
    """The statistics of all states in context."""

    contexts: list[Context]  # sorted
    neighbors: dict[str, np.ndarray]  # "left" and "right", [contexts] numbers of phones
    sums: np.ndarray  # [contexts, 1 + 2 * size] number, total, squares


def _tabulate(phones: Sequence[str], statistics: Mapping[Context, Moments]) -> _Table:
    """The statistics of all states in context as arrays."""
    contexts = sorted(statistics)
    numbers = {phone: number for number, phone in enumerate(phones)}
    neighbors = {
        side: np.array([numbers[getattr(context, side)] for context in contexts])
        for side in ("left", "right")
    }
    return _Table(contexts, neighbors, np.stack([np.hstack(statistics[c]) for c in contexts]))


def _find_split(
    table: _Table, contexts: list[int], asked: np.ndarray, floor: np.ndarray, min_frames: float
) -> tuple[float, str, int]:
    """The best question, ``(gain, side, index)``; the gain is -inf if no split is allowed.

    Args:
        table: all statistics.
        contexts: rows of it that are to be divided.
        asked: ``[questions, phones]``, 1 where a question names a phone.
        floor: see `_log_likelihoods`.
        min_frames: of either answer.
    """
    best = -np.inf, "left", 0
    if len(contexts) < 2:
        return best
    sums = table.sums[contexts]
    whole = _log_likelihoods(sums.sum(axis=0), floor)
    for side, neighbors in table.neighbors.items():
        by_neighbor = sum_groups(sums, neighbors[contexts], asked.shape[1])
        yes, no = asked @ by_neighbor, (1 - asked) @ by_neighbor
        gains = _log_likelihoods(yes, floor) + _log_likelihoods(no, floor) - whole
        gains[np.minimum(yes[:, 0], no[:, 0]) < max(min_frames, 1e-8)] = -np.inf
        number = int(np.argmax(gains))
        if gains[number] > best[0]:
            best = float(gains[number]), side, number
    return best


def _draw_questions(statistics: Mapping[Context, Moments]) -> list[frozenset[str]]:
    """Every phone and every cluster of acoustically similar phones, without duplicates."""
    by_phone: dict[str, Moments] = {}
    for context, moments in sorted(statistics.items(), key=lambda pair: pair[0]):
        known = by_phone.get(context.phone)
        by_phone[context.phone] = moments if known is None else known.add(moments)
    phones = sorted(by_phone)
    clusters = [frozenset([phone]) for phone in phones]
    if len(phones) > 2:
        from scipy.cluster import hierarchy  # slow to import, and not needed for transcription

        spread = np.sqrt(_variance(functools.reduce(Moments.add, by_phone.values()), 1e-8))
        means = np.stack([by_phone[p].total / max(by_phone[p].number, 1e-8) for p in phones])
        for left, right, *_ in hierarchy.linkage(means / spread, method="ward"):
            clusters.append(clusters[int(left)] | clusters[int(right)])
        clusters.pop()  # all of them: no question
    return list(dict.fromkeys(clusters))


def _variance(moments: Moments, floor: Any) -> np.ndarray:
    """The variance ``[size]`` of the frames behind `moments`, at least `floor`."""
    number = max(moments.number, 1e-8)
    return np.maximum(moments.squares / number - (moments.total / number) ** 2, floor)


def _log_likelihoods(sums: np.ndarray, floor: np.ndarray) -> np.ndarray:
    """Log likelihoods of frames under their own Gaussian, up to a constant per frame.

    Args:
        sums: ``[..., 1 + 2 * size]``, see `_Table`.
        floor: ``[size]``, the variance floor.
    """
    number = sums[..., :1]
    total, squares = np.split(sums[..., 1:] / np.maximum(number, 1e-8), 2, axis=-1)
    variance = np.maximum(squares - total**2, floor)
    return -0.5 * number[..., 0] * np.sum(np.log(variance), axis=-1)


def parents(tying: Tying, base: Tying) -> np.ndarray:
    """``[pdfs]``: the monophone state in `base` that each tied state of `tying` was split from."""
    monophone_pdfs = np.zeros(tying.num_pdfs, int)
    for phone, trees in tying.trees.items():
        for state, tree in enumerate(trees):
            monophone_pdfs[leaves(tree)] = base.pdf(SILENCE, phone, SILENCE, state)
    return monophone_pdfs


def leaves(node: Node) -> list[int]:
    """The tied states of a tree."""
    if isinstance(node, Question):
        return leaves(node.yes) + leaves(node.no)
    return [node]


def _to_json(node: Node) -> Any:
    if isinstance(node, Question):
        return [node.side, sorted(node.phones), _to_json(node.yes), _to_json(node.no)]
    return node


def _from_json(value: Any) -> Node:
    """Rebuilds a decision tree from JSON: a leaf's number, or ``[side, phones, yes, no]``.

    The list asks whether the neighbor on that side is among the phones, and holds a subtree for
    each answer. Anything else raises `ValueError`.
    """
    if isinstance(value, int):
        return value
    try:
        side, phones, yes, no = value
        if side not in ("left", "right"):
            raise ValueError(side)
        return Question(side, frozenset(phones), _from_json(yes), _from_json(no))
    except (TypeError, ValueError):
        raise ValueError(f"`fields` hold {value!r}, which is no node of a tree.") from None
