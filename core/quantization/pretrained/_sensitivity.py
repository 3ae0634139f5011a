"""How much the rounding of each weight adds to the divergence, by backpropagation through blocks.

To second order that is the mean of (G . E)^2, for the rounding errors E and the gradients G of
random probes of the outputs. Each column of a matrix is a sample, as their errors are independent.
"""

import collections
import dataclasses
import functools
from collections.abc import Callable, Mapping, Sequence
from typing import IO, Any

import jax
import jax.numpy as jnp
import numpy as np

from .._tracing.layouts import Layout
from .._tracing.stored import Stored, dequantize_all
from . import _divergence
from ._blocks import Block, CutFunction, Stream
from ._graph import Part, Value


class Tape:
    """The inputs of every block for one batch. They wait in a file, since they grow with depth."""

    def __init__(self, stream: Stream, file: IO[bytes]):
        self.stream, self._file = stream, file
        self._readers: dict[Value, Callable[[], Any]] = {}

    def record(self, number: int) -> None:
        """Keeps the inputs of the block that the stream has reached."""
        block = self.stream.blocks[number]
        for value, array in zip(block.inputs, self.stream.inputs(block), strict=True):
            if value not in self._readers:
                self._readers[value] = self._write(array)

    def inputs(self, block: Block) -> list[Any]:
        """Returns the recorded inputs of a block."""
        return [self._readers[value]() for value in block.inputs]

    def _write(self, array: Any) -> Callable[[], Any]:
        """Appends an array to the file, and returns the function that reads it."""
        is_plain = isinstance(array, jax.Array) and _is_float(array) and array.is_fully_addressable
        if not is_plain:  # the batch itself, indices and masks
            return lambda: array
        start, size = self._file.seek(0, 2), self._file.write(np.asarray(array).tobytes())
        shape, dtype, sharding = array.shape, array.dtype, array.committed and array.sharding

        def read() -> jax.Array:
            self._file.seek(start)
            on_host = np.frombuffer(self._file.read(size), dtype).reshape(shape)
            return jax.device_put(on_host, sharding or None)

        return read


def measure_costs(
    cut: CutFunction,
    tapes: Sequence[Tape],
    rounded: Mapping[Part, Stored],
    *,
    logits: bool,
    on_block: Callable[[int], None],
) -> dict[Part, float]:
    """Returns the divergence that the rounding of each part causes by itself.

    `on_block` is called with the number of each finished block.

    Raises:
        ValueError: or NotImplementedError, if the function has no gradients.
    """
    cotangents: list[dict[Value, jax.Array]] = [{} for _ in tapes]
    # G . E of each column, for each batch. A tied weight adds to it in several blocks.
    column_sums: dict[Part, list[Any]] = collections.defaultdict(lambda: [0] * len(tapes))
    pull_back = _PullBack(frozenset(rounded), logits)

    def pass_back(number: int) -> None:
        weights = cut.read_block(number)
        errors = {x: _find_errors(rounded[x], weights[x]) for x in weights if x in rounded}
        for batch, (tape, waiting) in enumerate(zip(tapes, cotangents, strict=True)):
            block = tape.stream.blocks[number]
            arrays = [weights[part] for part in block.parts]
            of_outputs = [waiting.pop(value, None) for value in block.outputs]
            of_weights, of_inputs = cut.run(
                pull_back, block, arrays, tape.inputs(block), of_outputs, jax.random.key(batch)
            )
            for value, cotangent in zip(block.inputs, of_inputs, strict=True):
                if cotangent is not None:
                    waiting[value] = waiting[value] + cotangent if value in waiting else cotangent
            for place, part in enumerate(block.parts):
                if part in errors:
                    layout = cut.candidates[part].layout
                    sums = _sum_columns(errors[part], of_weights[place], layout)
                    column_sums[part][batch] += np.asarray(sums)
            of_weights.clear()  # before the next batch makes its gradients

    for number in reversed(range(len(cut.block_parts))):
        pass_back(number)
        on_block(number)
    # The errors of columns are independent, so their squares add up; batches are averaged.
    return {
        part: float(np.mean([np.sum(np.square(sums)) for sums in column_sums[part]]))
        for part in rounded
    }


def relative_errors(cut: CutFunction, rounded: Mapping[Part, Stored]) -> dict[Part, float]:
    """Returns each part's squared rounding error over its own square: costs without gradients."""
    costs = {}
    for part, stored in rounded.items():
        weight = cut.read(part)
        squares = jnp.sum(weight.astype(jnp.float32) ** 2)
        costs[part] = float(jnp.sum(_find_errors(stored, weight) ** 2)) / max(float(squares), 1e-30)
    return costs


@dataclasses.dataclass(frozen=True)
class _PullBack:
    """The cotangents of a block's quantized weights and float inputs; None for the others."""

    quantized: frozenset[Part]
    logits: bool

    def __call__(
        self,
        block: Block,
        weights: list[Any],
        inputs: list[Any],
        of_outputs: list[jax.Array | None],
        key: jax.Array,
    ) -> tuple[list[Any], list[Any]]:
        pairs = zip(block.parts, weights, strict=True)
        varied_weights = [x if part in self.quantized else None for part, x in pairs]
        pairs = zip(block.inputs, inputs, strict=True)  # the batch itself needs no gradient
        varied_inputs = [x if value.step and _is_float(x) else None for value, x in pairs]

        def run(varied_weights: list[Any], varied_inputs: list[Any]) -> list[Any]:
            outputs = block(_overlay(varied_weights, weights), _overlay(varied_inputs, inputs))
            pairs = zip(outputs, of_outputs, strict=True)
            return [x if block.is_last or cotangent is not None else None for x, cotangent in pairs]

        outputs, pull_back = jax.vjp(run, varied_weights, varied_inputs)
        # The last block starts from random probes, and the others from what later ones pass back.
        if block.is_last:
            return pull_back(_divergence.probe(outputs, key, logits=self.logits))
        return pull_back(of_outputs)


def _overlay(some: list[Any], others: list[Any]) -> list[Any]:
    return [other if x is None else x for x, other in zip(some, others, strict=True)]


def _is_float(array: Any) -> bool:
    return jnp.issubdtype(jax.typeof(array).dtype, jnp.inexact)


def _on_any_mesh(function: Callable[..., jax.Array], weight: jax.Array) -> Any:
    """Lets a function reshape a weight in ways that explicit sharding refuses."""
    is_explicit = jax.typeof(weight).sharding.mesh.explicit_axes
    return jax.sharding.auto_axes(function, out_sharding=jax.P()) if is_explicit else function


@jax.jit
def _find_errors(stored: Stored, weight: jax.Array) -> jax.Array:
    """Returns the rounding errors E, with their elements in the order of the weight's."""

    def subtract(stored: Stored, weight: jax.Array) -> jax.Array:
        assert stored.layout is not None
        dequantized = stored.layout.restore(dequantize_all(stored))
        return dequantized - weight.reshape(dequantized.shape).astype(jnp.float32)

    return _on_any_mesh(subtract, weight)(stored, weight)


@functools.partial(jax.jit, static_argnames="layout")
def _sum_columns(errors: jax.Array, gradient: jax.Array, layout: Layout) -> jax.Array:
    """Computes G . E of each column of each matrix."""

    def multiply(errors: jax.Array, gradient: jax.Array) -> jax.Array:
        return jnp.sum(errors * gradient.reshape(layout.shape), axis=layout.axes.inputs)

    return _on_any_mesh(multiply, gradient)(errors, gradient)
