"""Quantizes a function to gossamer's own format: 4 bits, and 8 for the most sensitive weights."""

import tempfile
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any, NamedTuple

import jax

from ...guards import user_warnings
from ...kernels.matmul.smoothing import SwitchedSmoothing
from .._tracing.candidates import Batch, Candidate
from .._tracing.lora import Adapters
from .._tracing.stored import Stored
from . import _budget, _passes, _sensitivity
from ._blocks import CutFunction
from ._graph import Part
from ._journal import RoundedBlocks
from .version import QUANTIZER_VERSION

_PROBED_BATCHES = 6  # batches whose gradients measure costs


class Widths(NamedTuple):
    """The options of `quantize_pretrained` that decide the bit widths."""

    weight_bits: int
    activation_bits: int
    is_mixed: bool
    max_bytes: int | None


class OwnFormat:
    """The weights to quantize and their widths; a ValueError if they cannot fit in `max_bytes`."""

    def __init__(
        self,
        candidates: dict[str, Candidate],
        leaves: Mapping[str, Any],
        widths: Widths,
        *,
        logits: bool,
    ):
        self.candidates, self.widths, self._logits = candidates, widths, logits
        self.adapters: Adapters = {}
        sizes, sizes_in_8_bits = (
            {name: _passes.count_rounded_bytes(x.layout, bits) for name, x in candidates.items()}
            for bits in (widths.weight_bits, 8)
        )
        self._extra_bytes = {name: sizes_in_8_bits[name] - sizes[name] for name in candidates}
        self._spare_bytes = _budget.count_spare_bytes(widths.max_bytes, leaves, sizes)

    def round_all(
        self,
        cut: CutFunction,
        batches: Sequence[Batch],
        damping: float,
        folder: Path | None,
        progress: _passes.Progress,
    ) -> dict[Part, Stored]:
        """Rounds all weights; `folder` keeps the finished blocks."""
        weight_bits, activation_bits, is_mixed, _ = self.widths
        options = weight_bits, activation_bits, damping, QUANTIZER_VERSION
        journal = RoundedBlocks(folder, cut, batches, options)
        rounder = _passes.Rounder(cut, activation_bits, damping)
        streams = [*map(cut.start, batches)]
        probed = streams[:: max(1, len(streams) // _PROBED_BATCHES)][:_PROBED_BATCHES]
        with tempfile.TemporaryFile(dir=folder) as file:
            tapes = [_sensitivity.Tape(stream, file) for stream in probed if is_mixed]
            rounded = rounder.round_all(weight_bits, streams, tapes, journal, progress)
            if not is_mixed:
                return rounded
            costs = _measure_costs(cut, tapes, rounded, progress, logits=self._logits)
        promoted = set(_budget.choose_for_eight_bits(costs, self._extra_bytes, self._spare_bytes))
        for part in (part for part in rounded if part.name in promoted):
            smoothing = rounded[part].smoothing
            assert not isinstance(smoothing, SwitchedSmoothing)  # which only training creates
            wider = rounder.round(part, cut.read(part), 8, None, smoothing)
            rounded[part] = jax.block_until_ready(wider)  # or all floats would be held at once
        return rounded


def _measure_costs(
    cut: CutFunction,
    tapes: Sequence[_sensitivity.Tape],
    rounded: Mapping[Part, Stored],
    progress: _passes.Progress,
    *,
    logits: bool,
) -> dict[str, float]:
    """The cost of rounding each parameter; the layers of a stack share their width, and add up."""
    on_block = progress.of_pass("measuring sensitivity")
    try:
        of_parts = _sensitivity.measure_costs(cut, tapes, rounded, logits=logits, on_block=on_block)
    except (ValueError, NotImplementedError) as error:  # the forward pass has already run
        user_warnings.warn(
            f"`apply` has no gradients ({str(error).split('. ')[0]}), so the effect of each weight "
            "on the outputs cannot be measured. The weights to store at 8-bit precision are chosen "
            "by their local quantization error instead."
        )
        of_parts = _sensitivity.relative_errors(cut, rounded)
    costs = dict.fromkeys((part.name for part in cut.candidates), 0.0)
    for part, cost in of_parts.items():
        costs[part.name] += cost
    return costs
