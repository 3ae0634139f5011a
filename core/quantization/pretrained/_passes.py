"""The passes of batches through all blocks of a function: to round its weights, and to compare."""

import dataclasses
import functools
import itertools
from collections.abc import Callable, Collection, Mapping, Sequence
from typing import Any, Self

import jax
import jax.numpy as jnp
import numpy as np
from rich.console import Console

from ...jax_tools import trees
from ...runs.progress import Amount
from .._tracing import sharding
from .._tracing.candidates import Batch
from .._tracing.layouts import Layout
from .._tracing.stored import Stored
from ..packed.network import deployed
from ..policy import quantize_rows
from . import _divergence, _grams, _rounding
from ._blocks import Block, CutFunction, Stream, to_device
from ._graph import Part
from ._journal import RoundedBlocks
from ._sensitivity import Tape

# The time of each pass for whisper-small, in percent.
_PASS_TIMES = {"rounding": 72, "measuring sensitivity": 20, "comparing": 8}
_LOG_LINES = 5
_PATIENCE_SECONDS = 10  # a log gets more lines where a large network would leave it silent longer
_CHECKED_ELEMENTS = 2**20  # of a parameter at a time, where one that is mapped is searched for NaN


class Progress:
    """One bar for all passes, on which each block counts by its weights; a context manager.

    Args:
        cut: the function.
        console: on which the bar is drawn.
        skipped: the names of the passes that are left out.
    """

    def __init__(self, cut: CutFunction, console: Console, skipped: Collection[str]):
        times = {name: time for name, time in _PASS_TIMES.items() if name not in skipped}
        ends = 100 * np.cumsum([0, *times.values()]) / sum(times.values())
        self._spans = dict(zip(times, itertools.pairwise(ends), strict=True))  # on the bar
        self._amount = Amount(
            100,
            "percent",
            console=console,
            lines=_LOG_LINES,
            time_left=True,
            patience=_PATIENCE_SECONDS,
        )
        sizes = [
            sum(cut.candidates[part].working_bytes for part in parts if part in cut.candidates)
            for parts in cut.block_parts
        ]
        self._shares = np.divide(sizes, max(sum(sizes), 1))

    def __enter__(self) -> Self:
        self._amount.__enter__()
        return self

    def __exit__(self, *exception: Any) -> None:
        self._amount.__exit__(*exception)

    def of_pass(self, name: str) -> Callable[[int], None]:
        """Returns the function that a pass calls with the number of each block that it finishes."""
        (start, end), finished = self._spans[name], []

        def on_block(number: int) -> None:
            finished.append(number)
            self._amount.report(round(start + (end - start) * self._shares[finished].sum()), name)

        return on_block


@dataclasses.dataclass(frozen=True)
class Rounder:
    """Rounds the weights of a function."""

    cut: CutFunction
    activation_bits: int
    damping: float

    def round_all(
        self,
        bits: int,
        streams: Sequence[Stream],
        tapes: Sequence[Tape],
        journal: RoundedBlocks,
        progress: Progress,
    ) -> dict[Part, Stored]:
        """Passes the calibration batches through the float blocks, and rounds all weights.

        A weight is rounded after the last block that takes it, by the inputs of all its products.
        Nothing waits for that, so the device rounds while the host reads and traces the next block.
        """
        cut, on_block = self.cut, progress.of_pass("rounding")
        last_block = {part: n for n, parts in enumerate(cut.block_parts) for part in parts}
        rounded: dict[Part, Stored] = {}
        grams: dict[Part, jax.Array] = {}
        for number, parts in enumerate(cut.block_parts):
            weights = cut.read_block(number)
            quantized = [part for part in parts if part in cut.candidates]
            due = [part for part in quantized if last_block[part] == number]
            journal.note([*weights.values()], [(part, cut.candidates.get(part)) for part in parts])
            # What an interrupted call has rounded needs no Gram matrix, but the batches still pass.
            rounded |= (kept := journal.read(due))
            for tape in tapes:
                tape.record(number)

            wanted = [part for part in quantized if part not in kept]
            gathered = _grams.pass_block(cut, number, streams, weights, wanted, self.damping)
            journal.flush()  # the block before, which was rounded meanwhile
            for part, gram in gathered.items():
                check_gram(part, gram)
                grams[part] = grams[part] + gram if part in grams else gram
            gathered.clear()  # so that each matrix is freed once it has been used
            for part in due:
                gram = grams.pop(part, None)
                if part not in kept:
                    rounded[part] = self.round(part, weights.pop(part), bits, gram, None)
            if due and not kept:
                journal.add([rounded[part] for part in due])
            weights.clear()
            on_block(number)
        journal.flush()
        for part in cut.candidates.keys() - rounded.keys():  # on which no compared output depends
            rounded[part] = self.round(part, cut.read(part), bits, None, None)
        return rounded

    def round(
        self,
        part: Part,
        weight: jax.Array,
        bits: int,
        grams: jax.Array | None,
        smoothing: jax.Array | None,
    ) -> Stored:
        """Quantizes one part; the inputs of 8-bit weights get at least 8 bits."""
        candidate = self.cut.candidates[part]
        options = {"layout": candidate.layout, "bits": bits, "convolution": candidate.convolution}
        round_weight = functools.partial(_rounding.round_weight, **options, damping=self.damping)
        stored = sharding.like_weight(round_weight, weight, grams, smoothing)
        activation_bits = max(self.activation_bits, 8) if bits == 8 else self.activation_bits
        return dataclasses.replace(stored, activation=quantize_rows(activation_bits))


def compare(
    cut: CutFunction,
    rounded: Mapping[Part, Stored],
    batches: Sequence[Batch],
    progress: Progress,
    *,
    logits: bool,
) -> float:
    """Returns the mean divergence of the quantized function's outputs from the float function's."""
    on_block, divergences = progress.of_pass("comparing"), []
    # Each batch goes through the float blocks and through the quantized ones, side by side.
    pairs = [(cut.start(batch), cut.start(batch)) for batch in batches]
    for number in range(len(cut.block_parts)):
        floats = cut.read_block(number)
        codes = {part: rounded.get(part, weight) for part, weight in floats.items()}
        for pair in pairs:
            block, outputs = pair[0].blocks[number], []
            for stream, weights in zip(pair, (floats, codes), strict=True):
                arrays = [weights[part] for part in block.parts]
                outputs.append(cut.run(_run_deployed, block, arrays, stream.inputs(block)))
                stream.advance(block, outputs[-1])
            if block.is_last:
                divergences.append(float(_find_divergence(*outputs, logits=logits)))
        on_block(number)
    return float(np.mean(divergences))


def count_rounded_bytes(layout: Layout, bits: int) -> int:
    """Returns the size of a quantized parameter with its steps, scales and smoothing factors."""
    round_weight = functools.partial(_rounding.round_weight, layout=layout, bits=bits)
    parameter = jax.ShapeDtypeStruct(layout.shape, jnp.float32)
    return trees.count_bytes(jax.eval_shape(round_weight, parameter, None, None))


def is_finite(array: Any) -> bool:
    """Tells whether an array has neither NaN nor an infinity; one from a file is read in pieces."""
    if isinstance(array, jax.Array):
        return bool(_all_finite(array))
    rows = max(1, _CHECKED_ELEMENTS * len(array) // array.size)
    pieces = (array[start : start + rows] for start in range(0, len(array), rows))
    return all(np.isfinite(np.asarray(to_device(piece))).all() for piece in pieces)


def check_gram(part: Part, gram: jax.Array) -> None:
    """Raises a ValueError if the inputs of a weight were not finite."""
    # Each element is at most as large as the diagonal's largest, so that tells for all.
    if not is_finite(jnp.diagonal(gram, axis1=-2, axis2=-1)):
        raise ValueError(
            f"the input of {part.name} contains NaN or infinity. Check the calibration `batches`."
        )


def _run_deployed(block: Block, weights: list[Any], inputs: list[Any]) -> list[jax.Array]:
    return deployed(block.__call__)(weights, inputs)


_all_finite = jax.jit(lambda array: jnp.isfinite(array).all())
_find_divergence = jax.jit(_divergence.divergence, static_argnames="logits")
