"""Parser for optimized HLO: computations, their instructions and calls.

XLA prints an optimized program as computations in HLO, one instruction a line,

    %name = shape kind(%operand, %operand), attribute=..., attribute=...

from which `volume` counts bytes, and benchmarks what is computed meanwhile.  Where a module says
``is_scheduled=true`` the order of lines is the order of execution.  On TPU an asynchronous
collective may be spread over several fusions, which all print the whole collective: one that
starts it, some that move it on beside their own products, and one that waits for its end.  They
share the ``chain_id`` of the collective.
"""

import math
import re
from typing import Any, NamedTuple

import numpy as np


class Instruction(NamedTuple):
    """One line of a computation."""

    name: str
    shape: str
    kind: str  # "fusion", "collective-permute-start", ...
    rest: str  # operands and attributes

    @property
    def operands(self) -> list[str]:
        """The names of the operands."""
        return _NAMES.findall(self.rest.partition(")")[0])

    @property
    def called(self) -> list[str]:
        """The computations that may run in it: a loop's body, all branches, a fusion's inside."""
        if self.kind == "while":
            return re.findall(r"body=%([\w.\-]+)", self.rest)
        if self.kind == "conditional":
            branches = _BRANCHES.search(self.rest)
            names = _NAMES.findall(branches[1]) if branches else []
            return names or re.findall(r"(?:true|false)_computation=%([\w.\-]+)", self.rest)
        return _CALLED.findall(self.rest)[:1]

    @property
    def condition(self) -> list[str]:
        """The computation that decides whether a loop goes on; none for other instructions."""
        return re.findall(r"condition=%([\w.\-]+)", self.rest)

    @property
    def trip_count(self) -> int | None:
        """How often a loop runs, where the compiler says so."""
        trips = find(r'known_trip_count":\{"n":"(\d+)"', self.rest)
        return None if trips is None else int(trips)


class Computation(NamedTuple):
    """A sequence of instructions, in the order of execution where the program is scheduled."""

    instructions: list[Instruction]

    @property
    def shapes(self) -> dict[str, str]:
        """The shape of each instruction by its name."""
        return {instruction.name: instruction.shape for instruction in self.instructions}

    def chains(self, part: str = "") -> set[str]:
        """Finds the asynchronous collectives of which a fusion on TPU has a part.

        Args:
            part: "Start" or "Done" for fusions that start or end one; by default any.

        Returns:
            The chain ids.
        """
        targets = (
            find(r'custom_call_target="(\w+)"', instruction.rest)
            for instruction in self.instructions
        )
        if part and f"AsyncCollective{part}" not in targets:
            return set()
        chain_ids = (
            find(r'chain_id="?(\w+)', instruction.rest) for instruction in self.instructions
        )
        return {chain for chain in chain_ids if chain is not None}


class Program(NamedTuple):
    """A compiled program."""

    computations: dict[str, Computation]
    entry: str
    num_devices: int


_HEAD = re.compile(r"^(ENTRY )?%?([\w.\-]+) \(.*\) -> .* \{")
_LINE = re.compile(r"^\s+(?:ROOT )?%?([\w.\-]+) = (\(.*?\)|\S+) ([\w\-]+)\((.*)$")
_ARRAY = re.compile(r"\b([a-z]+\d*\w*)\[([\d,]*)\]")
_NAMES = re.compile(r"%([\w.\-]+)")
_CALLED = re.compile(r"\b(?:to_apply|calls|called_computations)=\{?%([\w.\-]+)")
_IOTA = r"\[([\d,]+)\](?:T\(([\d,]+)\))?"
_BRANCHES = re.compile(r"branch_computations=\{([^}]*)\}")


def read(compiled: Any) -> Program:
    """Parses a compiled program.

    Args:
        compiled: what ``jax.jit(f).lower(...).compile()`` gives, or its text.
    """
    text = compiled if isinstance(compiled, str) else compiled.as_text()
    computations: dict[str, Computation] = {}
    entry, current = None, []
    for line in text.splitlines():
        if head := _HEAD.match(line):
            current = []
            computations[head[2]] = Computation(current)
            entry = head[2] if head[1] else entry
        elif match := _LINE.match(line):
            current.append(Instruction(*match.groups()))
    if entry is None:
        raise ValueError("`compiled` must be a compiled program or its text, got none of them.")
    partitions = int(find(r"num_partitions=(\d+)", text) or 1)
    return Program(computations, entry, partitions * int(find(r"replica_count=(\d+)", text) or 1))


def num_bytes(shape: str) -> int:
    """Returns the size of an array, or of all in a tuple, by its printed shape."""
    total = 0
    for dtype, dimensions in _ARRAY.findall(shape):
        # A type names its width, as "bf16" and "s4" do; a token has none.
        bits = 8 if dtype == "pred" else int(find(r"[a-z]+(\d+)", dtype) or 0)
        total += -(-bits * math.prod(_sizes(dimensions)) // 8)
    return total


def dimensions(shape: str) -> list[int]:
    """Returns the dimensions of an array, the first in a tuple, by its printed shape."""
    array = _ARRAY.search(shape)
    return _sizes(array[2]) if array else []


def device_groups(collective: Instruction, num_devices: int) -> list[list[int]]:
    """Returns the groups of devices of a collective, or the pairs of a permute.

    XLA lists them, or names them by an array of all devices that it reshapes and transposes, or by
    the axes of a mesh.
    """
    # Listed, as in {{0,1},{2,3}}.
    if listed := find(r"(?:replica_groups|source_target_pairs)=\{(\{.*?\})\}", collective.rest):
        return [_sizes(group) for group in re.findall(r"\{([\d,]*)\}", listed)]
    # [groups, size]<=[shape]T(order): the devices' numbers, reshaped, transposed, and cut up.
    if iota := re.search(rf"replica_groups=\[([\d,]+)\]<={_IOTA}", collective.rest):
        return _arrange(iota[2], iota[3]).reshape(_sizes(iota[1])).tolist()
    if mesh := re.search(r"replica_groups=mesh\[(.*?)\](.*?)\{(.*?)\}", collective.rest):
        return _groups_of_mesh(*mesh.groups())
    if re.search(r"replica_groups=(?!\{\})", collective.rest):
        raise ValueError(f"the groups of {collective.name} have a notation that gossamer lacks.")
    return [list(range(num_devices))]  # no groups stand for one of all devices


def _arrange(shape: str, order: str | None) -> np.ndarray:
    """Returns the numbers of all devices in an array of this shape, with its axes in this order."""
    numbers = np.arange(math.prod(_sizes(shape))).reshape(_sizes(shape))
    return numbers.transpose(_sizes(order)) if order else numbers


def _groups_of_mesh(axes: str, devices: str, used: str) -> list[list[int]]:
    """Returns the device groups of a collective whose `replica_groups` are printed as a mesh.

    The arguments are the three parts of ``mesh['a'=2,'b'=4], device_ids=(...) {'b':(1)2}``. `axes`
    has the names and sizes of the mesh axes. `devices` gives the device at each mesh position: as
    an iota such as ``[2,4]T(1,0)``, which is 0, 1, ... reshaped and transposed; as a list of
    numbers; or not at all, for 0, 1, ... in order. `used` names the axes along which the devices of
    a group differ. ``'b':(1)2`` is a sub-axis of length 2, preceded by sub-axes of total size 1.
    """
    sizes = {name: int(size) for name, size in re.findall(r"'([^']+)'=(\d+)", axes)}
    positions = np.arange(math.prod(sizes.values()))
    if iota := re.search(_IOTA, devices):
        device_ids = _arrange(iota[1], iota[2]).ravel()
    else:
        device_ids = np.array(re.findall(r"\d+", devices) or positions, int)
    coordinates = dict(zip(sizes, np.unravel_index(positions, list(sizes.values())), strict=True))
    # Devices are in one group if they agree once the used axes are set to zero.
    for name, before, length in re.findall(r"'([^']+)'(?::\((\d+)\)(\d+))?", used):
        # A part of an axis is the middle one of three factors: before, length, and the rest.
        length = int(length or sizes[name])
        stride = sizes[name] // (int(before or 1) * length)
        coordinates[name] = coordinates[name] - coordinates[name] // stride % length * stride
    group_starts = np.ravel_multi_index(list(coordinates.values()), list(sizes.values()))
    return [device_ids[group_starts == start].tolist() for start in np.unique(group_starts)]


def find(pattern: str, text: str) -> Any:
    """Returns the first group of the first match, or None."""
    match = re.search(pattern, text)
    return match[1] if match else None


def _sizes(printed: str) -> list[int]:
    return [int(size) for size in printed.split(",") if size]
