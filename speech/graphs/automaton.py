"""Weighted finite-state transducers as arrays, and their conversion to kaldifst.

A path from state 0 to a final state maps the input labels of its arcs to their output labels; label
0 is epsilon. Its cost is the sum of its arc costs and the final cost, all negative natural
log-probabilities. kaldifst does composition, determinization and minimization.

References:
    M. Mohri, F. Pereira and M. Riley, Weighted Finite-State Transducers in Speech Recognition, 2002
    (Computer Speech and Language 16).
"""

import struct
import tempfile
from types import ModuleType
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import ArrayLike

from ...core.guards import extras

NOTHING = 0  # epsilon, as an input or output label

# OpenFst files begin with a header. In a mutable ("vector") FST each state follows, with its final
# cost, its arc count in 64 bits, and its arcs.
_HEADER = struct.Struct("<ii6si8siiQqqq")
_STATE, _ARC = 3, 4  # words of 32 bits

# A "const" FST stores all states, then all arcs, which loads faster.
_CONST_HEADER = struct.Struct("<ii5si8siiQqqq")
_MAGIC, _VERSION, _PROPERTIES = 2125659606, 2, 1  # property "expanded" only
_CONST_STATE = np.dtype(
    [("final", "<f4"), ("first", "<u4"), ("arcs", "<u4"), ("silent", "<u4"), ("mute", "<u4")]
)
_CONST_ARC = np.dtype([("input", "<i4"), ("output", "<i4"), ("cost", "<f4"), ("target", "<i4")])


class Automaton(NamedTuple):
    """A transducer, its arcs sorted by their sources."""

    sources: np.ndarray  # [arcs] int32 states
    targets: np.ndarray  # [arcs] int32 states
    inputs: np.ndarray  # [arcs] int32
    outputs: np.ndarray  # [arcs] int32
    costs: np.ndarray  # [arcs] float32
    finals: np.ndarray  # [states] float32 costs, infinite where not final

    @classmethod
    def of(cls, arcs: ArrayLike, finals: ArrayLike) -> "Automaton":
        """An automaton of its arcs in any order.

        Args:
            arcs: [arcs, 5] source, target, input, output, cost.
            finals: [states] costs, infinite where not final.
        """
        arcs = np.asarray(arcs, np.float64).reshape(-1, 5)
        arcs = arcs[np.argsort(arcs[:, 0], kind="stable")]
        sources, targets, inputs, outputs = arcs[:, :4].astype(np.int32).T
        costs, finals = arcs[:, 4].astype(np.float32), np.asarray(finals, np.float32)
        return cls(sources, targets, inputs, outputs, costs, finals)

    @property
    def starts(self) -> np.ndarray:
        """[states + 1], where the arcs of each state begin, and the number of arcs."""
        return np.searchsorted(self.sources, np.arange(len(self.finals) + 1))

    def begin_at(self, start: int) -> "Automaton":
        """Makes `start` the start state by swapping it with state 0."""
        places = np.arange(len(self.finals))
        places[[0, start]] = start, 0
        ends = places[self.sources], places[self.targets]
        arcs = np.column_stack((*ends, self.inputs, self.outputs, self.costs))
        return Automaton.of(arcs, self.finals[places])


def leaving(starts: np.ndarray, states: np.ndarray) -> tuple[np.ndarray, np.ndarray]:
    """The outgoing arcs of `states` [n], given `Automaton.starts`.

    Returns:
        [m] arc indices, and [m] the index into `states` of each arc's source.
    """
    numbers = starts[states + 1] - starts[states]
    places = np.repeat(np.arange(len(states)), numbers)
    first = starts[states] - np.cumsum(numbers) + numbers
    return first[places] + np.arange(len(places)), places


def kaldifst() -> ModuleType:
    """Imports kaldifst lazily."""
    with extras.needed("speech"):
        import kaldifst

    return kaldifst


def to_fst(automaton: Automaton) -> Any:
    """Converts an automaton's arrays to a ``kaldifst.StdVectorFst``.

    The arrays are written to a temporary file in OpenFst's binary "const" format (a header, all
    states, all arcs), which kaldifst loads at once, without a Python call per arc.
    """
    num_states, starts = len(automaton.finals), automaton.starts
    states, arcs = np.zeros(num_states, _CONST_STATE), np.zeros(starts[-1], _CONST_ARC)
    states["final"], states["first"] = automaton.finals, starts[:-1]
    states["arcs"] = np.diff(starts)
    # OpenFst stores how many arcs of each state have an epsilon input, and an epsilon output.
    for name, column in (("silent", automaton.inputs), ("mute", automaton.outputs)):
        states[name] = np.bincount(automaton.sources[column == NOTHING], minlength=num_states)
    arcs["input"], arcs["output"] = automaton.inputs, automaton.outputs
    arcs["cost"], arcs["target"] = automaton.costs, automaton.targets
    # The types of the FST and of its arcs, each after the length of its name.
    type_names = 5, b"const", 8, b"standard"
    with tempfile.NamedTemporaryFile() as file:
        file.write(
            _CONST_HEADER.pack(
                _MAGIC, *type_names, _VERSION, 0, _PROPERTIES, 0, num_states, len(arcs)
            )
        )
        file.write(states.data)
        file.write(arcs.data)
        file.flush()
        return kaldifst().StdVectorFst(kaldifst().StdConstFst.read(file.name))


def from_fst(fst: Any) -> Automaton:
    """Converts a kaldifst FST to arrays; the two cost components of a lattice are summed.

    Raises:
        ValueError: if it has no path.
    """
    with tempfile.NamedTemporaryFile() as file:
        fst.write(file.name)
        data = file.read()
    *_, start, number, _ = _HEADER.unpack_from(data)
    words = np.frombuffer(data[_HEADER.size :], np.int32)
    parts = type(fst).__name__ == "Lattice"  # a cost takes one word more
    heads, place, view = np.zeros(number, np.int64), 0, words.data
    for state in range(number):
        heads[state] = place
        place += _STATE + parts + (_ARC + parts) * view[place + 1 + parts]
    counts = words[heads + 1 + parts]
    first = np.repeat(heads + _STATE + parts, counts)
    places = first + (_ARC + parts) * (
        np.arange(len(first)) - np.repeat(np.cumsum(counts) - counts, counts)
    )
    costs = words.view(np.float32)
    finals = costs[heads] + (costs[heads + 1] if parts else 0)
    if not np.isfinite(finals).any():
        raise ValueError("`fst` must have a path to a final state, got none.")
    automaton = Automaton(
        np.repeat(np.arange(number, dtype=np.int32), counts),
        words[places + 3 + parts],
        words[places],
        words[places + 1],
        costs[places + 2] + (costs[places + 3] if parts else 0),
        finals,
    )
    return automaton.begin_at(start)
