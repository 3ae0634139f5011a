"""The pass that quantizes a function to the format of another runtime, one matmul after another.

Every calibration batch goes through the float model and the quantized model side by side. Each
weight is therefore calibrated on the inputs that it will really get, and can correct the errors of
the weights before it.
"""

import dataclasses
import functools
from collections.abc import Collection, Mapping, Sequence

import jax

from .._tracing import sharding
from .._tracing.candidates import Batch
from .._tracing.stored import Stored
from ..dequantization import as_floats
from ..formats._runtime_format import RuntimeFormat
from . import _format_rounding, _grams, _passes, _refit_statistics
from ._blocks import Block, CutFunction
from ._graph import Part
from ._journal import RoundedBlocks
from ._refit_statistics import Model


@dataclasses.dataclass(frozen=True)
class FormatRounder:
    """Rounds the weights of a function to their formats."""

    cut: CutFunction
    quantizers: Mapping[str, RuntimeFormat]  # by the parameter's path
    damping: float

    def round_all(
        self, batches: Sequence[Batch], journal: RoundedBlocks, progress: _passes.Progress
    ) -> dict[Part, Stored]:
        """Rounds all weights, and holds the float weights of one block at a time.

        A weight that several blocks use stays in float until the last of them.
        """
        cut, on_block = self.cut, progress.of_pass("rounding")
        last_block = {part: n for n, parts in enumerate(cut.block_parts) for part in parts}
        exact_streams, streams = [*map(cut.start, batches)], [*map(cut.start, batches)]
        rounded: dict[Part, Stored] = {}
        earlier_grams: dict[Part, jax.Array] = {}  # of the weights that later blocks use again
        for number, parts in enumerate(cut.block_parts):
            exact = Model(exact_streams, cut.read_block(number))
            weights = dict(exact.weights)
            quantized = Model(streams, weights)
            wanted = [part for part in parts if part in cut.candidates]
            due = [part for part in wanted if last_block[part] == number]
            journal.note([*weights.values()], [(part, cut.candidates.get(part)) for part in parts])
            kept = journal.read(due)  # by an interrupted call
            rounded |= kept

            missing = [part for part in wanted if part not in kept]
            for group in self._list_groups(number, exact, missing):
                found = _refit_statistics.gather(cut, number, exact, quantized, group)
                for part, (grams, error_moments) in found.items():
                    _passes.check_gram(part, grams)
                    if part in earlier_grams:
                        grams = grams + earlier_grams.pop(part)
                    if part in due:
                        rounded[part] = self._round(part, weights[part], grams, error_moments)
                        weights[part] = as_floats(rounded[part])
                    else:
                        earlier_grams[part] = grams
            for part in due:
                if part not in rounded:  # This block only looks it up.
                    rounded[part] = self._round(part, weights[part], earlier_grams.pop(part, None))
                if weights[part] is exact.weights[part]:
                    weights[part] = as_floats(rounded[part])
            if due and not kept:
                journal.add([rounded[part] for part in due])
                journal.flush()
            for model in exact, quantized:
                self._advance(number, model)
            on_block(number)
        for part in cut.candidates.keys() - rounded.keys():  # on which no compared output depends
            rounded[part] = self._round(part, cut.read(part), None)
        return rounded

    def _list_groups(self, number: int, model: Model, parts: Collection[Part]) -> list[list[Part]]:
        """Groups the weights that a block multiplies by their inputs, in the order of their use."""
        groups: list[list[Part]] = []
        for block, stream in {stream.blocks[number]: stream for stream in model.streams}.items():
            weights = [model.weights[part] for part in block.parts]
            others = [part for part in parts if not any(part in group for group in groups)]
            if others:
                groups += _grams.group_by_input(
                    self.cut, block, weights, stream.inputs(block), others
                )
        return groups

    def _round(
        self,
        part: Part,
        weight: jax.Array,
        grams: jax.Array | None,
        error_moments: jax.Array | None = None,
    ) -> Stored:
        round_weight = functools.partial(
            _format_rounding.round_to_format,
            layout=self.cut.candidates[part].layout,
            quantizer=self.quantizers[part.name],
            damping=self.damping,
        )
        return sharding.like_weight(round_weight, weight, grams, error_moments)

    def _advance(self, number: int, model: Model) -> None:
        """Moves a model's batches through a block; nothing needs the outputs of the last one."""
        for stream in model.streams:
            block = stream.blocks[number]
            if not block.is_last:
                weights = [model.weights[part] for part in block.parts]
                outputs = self.cut.run(Block.__call__, block, weights, stream.inputs(block))
                stream.advance(block, outputs)
