"""The least time that a GPU needs for the kernels of a compiled program, from its HLO text.

A kernel takes as long as the slower of two things: its products at the peak rate of their dtype,
and moving its operands and results once. Kernels run one after the other. Launches, caches and
elementwise arithmetic are not counted. Of a Pallas kernel only the bytes are known. Messages
are left to `core.wire.volume`.

`count_launches` is for programs of many small kernels, whose time the launches decide.
"""

import dataclasses
import math
import re
from collections.abc import Iterator

from ...core.wire import hlo, notes
from .gpus import H100, Gpu
from .traffic import count_trips

_INSTRUCTION = re.compile(r"\s+(?:ROOT )?%(\S+) = (.*?) ([a-z][a-z-]*)\((.*?)\)(.*)")
_ARRAY = re.compile(r"(\w+)\[([\d,]*)\]")
_NO_KERNELS = "parameter", "constant", "bitcast", "tuple", "get-tuple-element"
_UNCOUNTABLE = "while", "conditional", "call", "convolution", "custom-call"
_NO_LAUNCHES = *_NO_KERNELS, "opt-barrier", "after-all"
_COLLECTIVES = "all-", "reduce-scatter", "collective-", "async-start"  # beginnings of their kinds

# An assumption: the least time from the start of a kernel to that of one which depends on it.
LAUNCH_SECONDS = 2.5e-6


@dataclasses.dataclass(frozen=True)
class Kernel:
    """What one kernel needs."""

    name: str
    product_seconds: float
    memory_seconds: float
    times: float = 1.0  # that it runs in a call of the program, on average

    @property
    def seconds(self) -> float:
        """Its least time in a call of the program."""
        return self.times * max(self.product_seconds, self.memory_seconds)


@dataclasses.dataclass(frozen=True)
class Launch:
    """Something that the host starts on the device."""

    kind: str  # "kernel", "collective" or "conditional"
    seconds: float  # of one run at the peak rates; zero unless it is a kernel
    times: int  # that it runs in a call of the program


@dataclasses.dataclass(frozen=True)
class _Instruction:
    results: list[tuple[str, list[int]]]  # dtypes and shapes
    kind: str
    operands: list[str]
    attributes: str


_Computation = dict[str, _Instruction]


def count_kernels(text: str, gpu: Gpu = H100) -> list[Kernel]:
    """Counts a program, and of its branches the slowest.

    Raises:
        ValueError: for a convolution, an unknown custom call, or a loop of unknown length.
    """
    computations = dict(_parse(text))

    def inside(title: str, times: float) -> Iterator[Kernel]:
        parent = computations[title]
        for name, instruction in parent.items():
            line = hlo.Instruction(name, "", instruction.kind, instruction.attributes)
            if line.kind == "while" and not notes.is_branch(line.rest):
                yield from inside(f"%{line.called[0]}", times * count_trips(line))
            elif line.kind in ("while", "conditional"):
                branches = [in_branch(f"%{branch}", times) for branch in line.called]
                yield from max(branches, key=lambda kernels: sum(x.seconds for x in kernels))
            elif line.kind not in _NO_KERNELS and not line.kind.endswith(("-start", "-done")):
                moved = _count_moved_bytes(instruction, parent, computations)
                products = _count_product_seconds(instruction, parent, computations, gpu)
                yield Kernel(name, products, moved / gpu.bytes_per_second, times)

    def in_branch(title: str, times: float) -> list[Kernel]:
        shares = notes.find_shares("".join(x.attributes for x in computations[title].values()))
        return list(inside(title, times * math.prod(shares)))

    return list(inside("ENTRY", 1.0))


def count_launches(text: str, gpu: Gpu = H100) -> list[Launch]:
    """Lists the launches of an ordinary call, which takes the branches with the fewest of them.

    Of a convolution or another library's kernel, only the bytes are counted. A loop of unknown
    length counts as a conditional that is taken once, unless only the first steps enter it.
    """
    computations = dict(_parse(text))

    def count_seconds(instruction: _Instruction, parent: _Computation) -> float:
        seconds = _count_moved_bytes(instruction, parent, computations) / gpu.bytes_per_second
        if instruction.kind in _UNCOUNTABLE:
            return seconds
        return max(seconds, _count_product_seconds(instruction, parent, computations, gpu))

    def inside(title: str, times: int) -> Iterator[Launch]:
        parent = computations[title]
        for name, instruction in parent.items():
            line = hlo.Instruction(name, "", instruction.kind, instruction.attributes)
            if line.kind in _NO_LAUNCHES or line.kind.endswith("-done"):
                continue
            if line.kind == "while" and line.trip_count is not None:
                yield from inside(f"%{line.called[0]}", times * line.trip_count)
            elif line.kind == "call":
                yield from inside(f"%{line.called[0]}", times)
            elif line.kind in ("while", "conditional"):
                yield Launch("conditional", 0.0, times)
                if notes.find_shares(line.rest) != {0.0}:
                    yield from min(([*inside(f"%{x}", times)] for x in line.called), key=len)
            elif line.kind.startswith(_COLLECTIVES):
                yield Launch("collective", 0.0, times)
            elif "AllocateBuffer" not in line.rest:  # which only reserves memory
                yield Launch("kernel", count_seconds(instruction, parent), times)

    return list(inside("ENTRY", 1))


def _count_moved_bytes(
    kernel: _Instruction, parent: _Computation, computations: dict[str, _Computation]
) -> float:
    """Counts operands and results; of an array that is indexed or only sliced, just the slices."""

    def size(instruction: _Instruction) -> float:
        return sum(_count_bytes(*array) for array in instruction.results)

    moved = size(kernel) + sum(size(parent[operand]) for operand in {*kernel.operands})
    if kernel.kind != "fusion":
        return moved
    fused, indexed = computations[re.findall(r"calls=([^\s,]+)", kernel.attributes)[0]], set()
    for part in fused.values():
        if part.kind not in ("dynamic-slice", "dynamic-update-slice"):
            continue
        source = part.operands[0]
        while fused[source].kind == "bitcast":
            (source,) = fused[source].operands
        if fused[source].kind == "parameter":
            indexed.add(source)
            is_read = part.kind == "dynamic-slice"
            moved += size(part) if is_read else size(fused[part.operands[1]]) - size(part)
    for name, part in fused.items():
        readers = _find_readers(name, fused) if part.kind == "parameter" else []
        if readers and all(reader.kind == "slice" for reader in readers):
            moved -= max(size(part) - sum(map(size, readers)), 0)
    return moved - sum(size(fused[name]) for name in indexed)


def _find_readers(name: str, computation: _Computation) -> list[_Instruction]:
    """Lists the instructions that read an array, directly or through bitcasts."""
    readers = []
    for other_name, other in computation.items():
        if name in other.operands:
            is_view = other.kind == "bitcast"
            readers += (is_view and _find_readers(other_name, computation)) or [other]
    return readers


def _parse(text: str) -> Iterator[tuple[str, _Computation]]:
    for title, body in re.findall(r"^(ENTRY|%\S+) [^\n]*\{\n(.*?)^\}", text, re.M | re.S):
        computation = {}
        for name, types, kind, operands, attributes in _INSTRUCTION.findall(body):
            results = [(dtype, _read_integers(shape)) for dtype, shape in _ARRAY.findall(types)]
            if 'custom_call_target="__cublas' in attributes:
                kind, results = "dot", results[:1]  # the last result is a workspace
            elif 'custom_call_target="mosaic_gpu' in attributes:
                kind = "pallas"
            names = re.findall(r"%([^\s,]+)", operands)
            computation[name] = _Instruction(results, kind, names, attributes)
        yield title, computation


def _read_integers(text: str) -> list[int]:
    return [int(digits) for digits in re.findall(r"\d+", text)]


def _count_bytes(dtype: str, shape: list[int]) -> float:
    bits = 8 if dtype == "pred" else _read_integers(dtype)[0]
    return math.prod(shape) * bits / 8


def _count_product_seconds(
    instruction: _Instruction, parent: _Computation, computations: dict[str, _Computation], gpu: Gpu
) -> float:
    if instruction.kind in _UNCOUNTABLE:
        raise ValueError(f"cannot count a {instruction.kind}{instruction.attributes:.100}")
    if instruction.kind == "fusion":
        fused = computations[re.findall(r"calls=([^\s,]+)", instruction.attributes)[0]]
        return sum(
            _count_product_seconds(each, fused, computations, gpu) for each in fused.values()
        )
    if instruction.kind != "dot":
        return 0.0
    ((dtype, shape),) = parent[instruction.operands[0]].results
    (axes,) = re.findall(r"lhs_contracting_dim\w+\W+?[{\[](.*?)[}\]]", instruction.attributes)
    terms = math.prod(shape[axis] for axis in _read_integers(axes))
    if dtype == "f32" and not re.search(
        r"operand_precision\W+highest", instruction.attributes, re.I
    ):
        dtype = "tf32"
    return 2 * terms * math.prod(instruction.results[0][1]) / gpu.operations_per_second[dtype]
