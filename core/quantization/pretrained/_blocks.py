"""Cuts a traced function into blocks, which run one after the other on all batches.

Between two uses of weights, the function is cut where the fewest bytes of activations cross, if no
fewer cross in the gaps before and after. In a Transformer that is the residual stream before each
attention and each feed-forward network.
"""

import dataclasses
import functools
import itertools
import mmap
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np

from ...jax_tools.trees import named_leaves
from ...programs.fingerprint import fingerprint
from ...training.host_memory import release_freed_memory
from .._tracing.candidates import Batch, Candidate
from .._tracing.lora import Adapters
from .._tracing.program import Program
from . import _graph
from ._graph import Graph, Part, Step, Value

# Bytes of weights in float32 and Gram matrices at which a block ends even where much crosses. A
# feed-forward network of whisper-large has 164 MB, and rounding needs about twice that on top.
_MAX_BLOCK_BYTES = 2**29


@dataclasses.dataclass(frozen=True, eq=False, repr=False)
class Block:
    """A piece of a function: ``(weights, inputs) -> outputs``, all lists of arrays."""

    parts: list[Part]  # whose arrays are its weights
    inputs: list[Value]
    outputs: list[Value]  # of the last block, those of the function
    crossing: frozenset[Value]  # the activations that later blocks need, also of earlier blocks
    steps: list[Step]
    is_last: bool
    adapters: Adapters = dataclasses.field(default_factory=dict)  # that are merged, by path

    def trace(self, weights: Sequence[Any], inputs: Sequence[Any]) -> Program:
        """Returns the block's program, in which each weight is named by its place."""
        places = {part: str(place) for place, part in enumerate(self.parts)}
        adapters = {}  # With these, the reader sees W in ``x @ (W + A @ B)`` as a matmul's weight.
        for part, place in places.items():
            if (adapter := self.adapters.get(part.name)) and adapter.is_added_to_weight:
                down, up = (
                    places.get(Part(name, part.layer)) or places.get(Part(name))
                    for name in (adapter.down, adapter.up)
                )
                if down and up:
                    adapters[place] = adapter._replace(down=down, up=up)
        return dataclasses.replace(Program.of(self, weights, [inputs]), adapters=adapters)

    def __call__(self, weights: Sequence[Any], inputs: Sequence[Any]) -> list[Any]:
        of_parts = dict(zip(self.parts, weights, strict=True))
        arrays = dict(zip(self.inputs, inputs, strict=True))

        def look_up(value: Value) -> Any:
            if value.part is not None:
                return of_parts[value.part]
            return arrays[value] if value.constant is None else value.constant

        for step in self.steps:
            arrays |= zip(step.results, step.function([*map(look_up, step.operands)]), strict=True)
        return [*map(look_up, self.outputs)]


class Stream:
    """One batch on its way through the blocks; it holds the activations at the next cut."""

    def __init__(self, blocks: Sequence[Block], activations: dict[Value, jax.Array]):
        self.blocks, self._activations = blocks, activations

    def inputs(self, block: Block) -> list[jax.Array]:
        """Returns the inputs of the next block."""
        return [self._activations[value] for value in block.inputs]

    def advance(self, block: Block, outputs: Sequence[jax.Array]) -> None:
        """Takes the outputs of a block, and lets go of what no later block needs."""
        known = self._activations | dict(zip(block.outputs, outputs, strict=False))
        self._activations = {value: known[value] for value in block.crossing}


class CutFunction:
    """A function in blocks, for each shape of its batches, with its float parameters.

    Attributes:
        parameters: the float parameters by name, in the order of the function's arguments.
        jaxprs: the whole function, for each shape of its batches.
        candidates: the parts to quantize.
        block_parts: for each block, the parts that it reads.
    """

    def __init__(
        self,
        function: Callable[..., list[jax.Array]],
        params: Any,
        batches: Sequence[Batch],
        candidates: Mapping[str, Candidate],
        adapters: Adapters | None = None,
    ):
        self.parameters, self._adapters = dict(named_leaves(params)), adapters or {}
        examples = {_describe(batch): batch for batch in batches}
        programs = [Program.of(function, params, batch) for batch in examples.values()]
        self.jaxprs = [program.jaxpr for program in programs]
        graphs, stacked = _flatten_all(programs, candidates)
        self.candidates: dict[Part, Candidate] = {}
        for name, candidate in candidates.items():
            if name in stacked:
                layers = range(len(self.parameters[name]))
                self.candidates |= {Part(name, layer): candidate.of_layer() for layer in layers}
            else:
                self.candidates[Part(name)] = candidate

        # All shapes are cut between the same weights, so that they pass each weight together.
        timelines = [*map(_Timeline, graphs)]
        gaps = timelines[0].choose_gaps(self.candidates)
        blocks = [
            [dataclasses.replace(block, adapters=self._adapters) for block in timeline.cut(gaps)]
            for timeline in timelines
        ]
        self._by_shape = dict(zip(examples, zip(graphs, blocks, strict=True), strict=True))
        self.block_parts = [
            [*dict.fromkeys(part for block in of_shapes for part in block.parts)]
            for of_shapes in zip(*blocks, strict=True)
        ]
        self._by_block: dict[Any, Callable[..., Any]] = {}
        self._by_program: dict[Any, Callable[..., Any]] = {}

    def start(self, batch: Batch) -> Stream:
        """Puts a batch before the first block."""
        graph, blocks = self._by_shape[_describe(batch)]
        return Stream(blocks, dict(zip(graph.inputs, jax.tree.leaves(batch), strict=True)))

    def read(self, part: Part) -> jax.Array:
        """Returns a part of the float parameters on the device, with its LoRA adapter merged."""
        leaf = self.parameters[part.name]
        array = to_device(leaf if part.layer is None else leaf[part.layer : part.layer + 1])
        if any(part.name == adapter.up for adapter in self._adapters.values()):
            return jnp.zeros_like(array)
        if (adapter := self._adapters.get(part.name)) is None:
            return array
        update = adapter.make_update(self.parameters[adapter.down], self.parameters[adapter.up])
        return (update if part.layer is None else update.of_layer(part.layer)).add_to(array)

    def read_block(self, number: int) -> dict[Part, jax.Array]:
        """Reads a block's float parameters, once the memory of the block before is given back."""
        release_freed_memory()
        return {part: self.read(part) for part in self.block_parts[number]}

    def run(
        self, function: Callable[..., Any], block: Block, *arguments: Any, donate: bool = False
    ) -> Any:
        """Jits and calls ``function(block, *arguments)``; blocks that repeat share one program.

        With `donate`, the program may overwrite the first of the arguments.
        """
        key = function, block, jax.tree.structure(arguments)
        if key not in self._by_block:
            of_block = functools.partial(function, block)
            jitted = jax.jit(of_block, donate_argnums=(0,) if donate else (), keep_unused=True)
            lowered = jitted.lower(*arguments)
            if (digest := fingerprint(lowered)) is not None:
                program = digest, key[-1], lowered.out_tree
                jitted = self._by_program.setdefault(program, jitted)
            self._by_block[key] = jitted
        # Without waiting, the buffers of many calls would be allocated at once.
        return jax.block_until_ready(self._by_block[key](*arguments))


def to_device(array: Any) -> jax.Array:
    """Puts a parameter on the device; if it is mapped from a file, the pages read are freed."""
    if isinstance(array, jax.Array):
        return array
    copy = jax.block_until_ready(jnp.array(array))
    mapping = array
    while isinstance(mapping, np.ndarray | memoryview):
        mapping = mapping.base if isinstance(mapping, np.ndarray) else mapping.obj
    # Only a read-only mapping is sure to hold no changes that its file lacks.
    if isinstance(mapping, mmap.mmap) and hasattr(mapping, "madvise"):
        with memoryview(mapping) as view:
            if view.readonly:
                mapping.madvise(mmap.MADV_DONTNEED)
    return copy


def _describe(batch: Batch) -> Any:
    """Returns what decides the traced program of a batch: its structure, shapes and types."""
    leaves, tree = jax.tree.flatten(batch)
    return tree, *map(jax.typeof, leaves)


def _flatten_all(
    programs: Sequence[Program], candidates: Mapping[str, Candidate]
) -> tuple[list[Graph], set[str]]:
    """Flattens programs to graphs, and finds the weights that all take only a layer at a time."""
    stacked = {name for name, candidate in candidates.items() if candidate.is_layered}
    while True:
        graphs = [_graph.flatten(program, candidates, stacked) for program in programs]
        outputs = [value for graph in graphs for value in graph.outputs]
        parts = _find_parts(_graph.find_steps(outputs, with_activations=True), outputs)
        taken_whole = {part.name for part in parts if part.layer is None}
        if not stacked & taken_whole:
            return graphs, stacked
        stacked -= taken_whole


def _find_operands(steps: Sequence[Step], outputs: Sequence[Value]) -> list[Value]:
    """Lists the operands of some steps and some further values, each once, in order of use."""
    return [*dict.fromkeys(itertools.chain(*(step.operands for step in steps), outputs))]


def _find_parts(steps: Sequence[Step], outputs: Sequence[Value]) -> list[Part]:
    return [value.part for value in _find_operands(steps, outputs) if value.part is not None]


class _Timeline:
    """The steps of a graph that depend on the batch, in order, and when their results are needed.

    The position p lies before step p. Gap g lies between the g-th step that takes quantized weights
    and the next such step.
    """

    def __init__(self, graph: Graph):
        steps = _graph.find_steps(graph.outputs, with_activations=True)
        self._steps = [step for step in steps if step.results[0].is_activation]
        self._outputs = graph.outputs
        self._made = dict.fromkeys(graph.inputs, -1)  # the step that makes each activation
        self._last_use: dict[Value, int] = {}
        for position, step in enumerate(self._steps):
            self._made |= dict.fromkeys(step.results, position)
            self._last_use |= dict.fromkeys(step.operands, position)
        self._last_use |= dict.fromkeys(graph.outputs, len(self._steps))

        # An activation crosses all positions from just after its making to just before its last
        # use.
        changes = np.zeros(len(self._steps) + 2, np.int64)
        for value, made in self._made.items():
            changes[made + 1] += value.bytes
            changes[self._last_use.get(value, made) + 1] -= value.bytes
        self._crossing_bytes = np.cumsum(changes)  # at each position
        self._weighted = [position for position, step in enumerate(self._steps) if step.weights]
        self._narrowest = [  # the best position in each gap
            before + 1 + int(np.argmin(self._crossing_bytes[before + 1 : after + 1]))
            for before, after in itertools.pairwise(self._weighted)
        ]

    def choose_gaps(self, candidates: Mapping[Part, Candidate]) -> list[int]:
        """Chooses the gaps to cut in: local minima of what crosses, and where a block is full."""

        def count_bytes(position: int) -> int:
            return sum(candidates[part].working_bytes for part in self._steps[position].weights)

        if len(self._weighted) < 2:
            return []
        # The stretches before the first weight and after the last are neighbors, but no gaps.
        first = self._crossing_bytes[: self._weighted[0] + 1].min()
        last = self._crossing_bytes[self._weighted[-1] + 1 : -1].min()
        crossing = np.array([first, *self._crossing_bytes[self._narrowest], last])
        gaps, held = [], 0
        for gap, (before, after) in enumerate(itertools.pairwise(self._weighted)):
            held += count_bytes(before)
            is_minimum = crossing[gap + 1] == crossing[gap : gap + 3].min()
            if is_minimum or held + count_bytes(after) > _MAX_BLOCK_BYTES:
                gaps.append(gap)
                held = 0
        return gaps

    def cut(self, gaps: Sequence[int]) -> list[Block]:
        """Returns the blocks between some gaps; a gap that this graph lacks gives an empty one."""
        cuts = [self._narrowest[gap] if gap < len(self._narrowest) else None for gap in gaps]
        known = [0, *filter(None, cuts)]
        starts = known + known[-1:] * cuts.count(None)
        return [*self._make_blocks(starts)]

    def _make_blocks(self, starts: Sequence[int]) -> Iterator[Block]:
        ends = [*starts[1:], len(self._steps)]
        crossing = {value for value, made in self._made.items() if made < 0}
        for number, (start, end) in enumerate(zip(starts, ends, strict=True)):
            steps, is_last = self._steps[start:end], number == len(starts) - 1
            results = [value for step in steps for value in step.results]
            crossing = {x for x in (*crossing, *results) if self._last_use.get(x, -1) >= end}
            outputs = self._outputs if is_last else [x for x in results if x in crossing]
            operands = _find_operands(steps, outputs)
            inputs = [x for x in operands if x.is_activation and self._made[x] < start]
            # What does not depend on the batch never crosses a cut: each block computes it for
            # itself.
            steps = _graph.find_steps(operands, with_activations=False) + steps
            kept = frozenset(() if is_last else crossing)
            yield Block(_find_parts(steps, outputs), inputs, outputs, kept, steps, is_last)
