"""A prefix tree of label sequences, with cached network states.

A prefix is its parent plus one label, so equal sequences are the same object.  Network outputs and
states are cached in tables with one row per recently used prefix, and computed in batches.
"""

import weakref
from collections.abc import Callable, Hashable
from typing import Any

import numpy as np

from .networks import StepNetwork


class Prefix:
    """An interned label sequence; create all but the empty one with `extend`."""

    __slots__ = ("__weakref__", "_children", "label", "length", "parent", "row")

    def __init__(self, parent: "Prefix | None" = None, label: int = 0):
        """Creates the sequence `parent` + `label`, or without arguments the empty sequence."""
        self.parent = parent
        self.label = label
        self.length: int = 0 if parent is None else parent.length + 1
        self.row: int | None = None  # of the tables, while it has one
        # By label. Each keeps its parent alive, but only as long as a hypothesis needs it.
        self._children: dict[int, weakref.ref[Prefix]] = {}

    def extend(self, label: int) -> "Prefix":
        """Returns the sequence with one more label."""
        child_reference = self._children.get(label)
        # Children are weak references, which return None once no hypothesis holds them.
        child = None if child_reference is None else child_reference()
        if child is None:
            child = Prefix(self, label)
            self._children[label] = weakref.ref(child)
        return child

    def starts_with(self, other: "Prefix") -> bool:
        """Tells whether this sequence is `other`, or goes on from it."""
        prefix = self
        while prefix.parent is not None and prefix.length > other.length:
            prefix = prefix.parent
        return prefix is other

    def labels(self) -> list[int]:
        """Returns the sequence."""
        labels, prefix = [], self
        while prefix.parent is not None:
            labels.append(prefix.label)
            prefix = prefix.parent
        return labels[::-1]


class Recombination:
    """Finds the hypotheses that differ from a better one only in the distant past.

    Without it, a beam fills up with one text in all ways of punctuating its beginning. A predictor
    hardly looks back further than a few labels (R. Prabhavalkar et al., "Less Is More", 2021,
    arXiv:2012.06749), so such a hypothesis can be dropped.

    Args:
        context: the last labels that must be equal.
    """

    def __init__(self, context: int):
        self._context = context
        self._best: dict[Hashable, tuple[float, Prefix]] = {}

    def enter(
        self, prefix: Prefix, place: Hashable, score: float, beam: list[Prefix]
    ) -> list[Prefix]:
        """Registers a prefix that has just emitted its last label at `place`, such as a frame.

        Its rival is the best prefix so far that emitted the same last labels at that place. With a
        context of 2 labels, "the cat" and "a cat" are rivals if both emit their "t" at frame 9.

        Returns:
            The `beam` without the one of the two that has the lower score, and without its
            extensions; unchanged if there is no rival.
        """
        last_labels, ancestor = [], prefix
        while ancestor.parent is not None and len(last_labels) < self._context:
            last_labels.append(ancestor.label)
            ancestor = ancestor.parent
        key = place, *last_labels
        if key not in self._best:
            self._best[key] = score, prefix
            return beam

        rival_score, rival = self._best[key]
        # A prefix does not compete with its own ancestor, or with one that has left the beam.
        if prefix.starts_with(rival) or not any(other.starts_with(rival) for other in beam):
            self._best[key] = score, prefix
            return beam
        if score > rival_score:
            self._best[key] = score, prefix
            loser = rival
        else:
            loser = prefix
        survivors = [other for other in beam if not other.starts_with(loser)]
        return survivors or beam  # never empty


class Table:
    """A network's cached states and output `vectors` ``[rows, width]``, one row per prefix.

    Args:
        network: a predictor or a language model.
        num_rows: of the table.
        convert: applied to the network's vectors before they are stored.
    """

    def __init__(
        self,
        network: StepNetwork,
        num_rows: int,
        convert: Callable[[np.ndarray], np.ndarray] = np.asarray,
    ):
        """Allocates zeros for the outputs and for each recurrent state of the network."""
        self._network, self._convert = network, convert
        self.vectors = np.zeros((num_rows, network.width), np.float32)
        self._states = [np.zeros((num_rows, size), np.float32) for size in network.sizes]
        # The rows whose last label is not yet processed, each with its parent's row and that label.
        self.behind: dict[int, tuple[int, int]] = {}

    def start(self, first: int, *others: int) -> None:
        """Fills the given table rows with the network's output and state for the empty sequence."""
        for state in self._states:
            state[first] = 0
        # Run the network once, on the start symbol 0 from a zero state, and copy the result.
        self.append(rows=[first], parents=[first], labels=[0])
        self.catch_up([first])
        for array in (self.vectors, *self._states):
            array[list(others)] = array[first]

    def append(self, rows: list[int], parents: list[int], labels: list[int]) -> None:
        """Sets rows to their parents plus one label; the network runs later, in `catch_up`.

        The parents must have caught up, and keep their rows until then.
        """
        for row, parent, label in zip(rows, parents, labels, strict=True):
            self.behind[row] = parent, label
        self.vectors[rows] = 0  # until then; an upper bound of any log probability

    def catch_up(self, rows: list[int]) -> None:
        """Computes the outputs and states of those table `rows` that are still pending.

        `behind` maps each pending row to its parent's row and its last label. One batched step of
        the network, from the parents' states on these labels, fills them all.
        """
        pending = [(row, *self.behind.pop(row)) for row in rows if row in self.behind]
        if not pending:
            return
        # The copy makes each of the three columns contiguous.
        children, parents, labels = np.array(pending, np.int64).T.copy()
        states = [state.take(parents, axis=0) for state in self._states]
        vectors, states = self._network(labels, states)
        self.vectors[children] = self._convert(vectors)
        for state, new in zip(self._states, states, strict=True):
            state[children] = new


class Rows:
    """Allocates `number` table rows to prefixes, evicting unneeded ones when none are free."""

    def __init__(self, number: int):
        self._free = list(range(number))
        self._used: list[Any] = []

    def assign(self, prefixes: list[Prefix], keep: list[Prefix]) -> list[Prefix]:
        """Gives a table row to each of `prefixes` that lacks one, and returns those prefixes.

        If too few rows are free, all prefixes that are in neither `prefixes` nor `keep` lose
        theirs. The caller fills the new rows.
        """
        new = list(dict.fromkeys(prefix for prefix in prefixes if prefix.row is None))
        if len(new) > len(self._free):
            needed = {*prefixes, *keep}
            for prefix in self._used:
                if prefix not in needed:
                    self._free.append(prefix.row)
                    prefix.row = None
            self._used = [prefix for prefix in self._used if prefix.row is not None]
        for prefix in new:
            prefix.row = self._free.pop()
        self._used += new
        return new
