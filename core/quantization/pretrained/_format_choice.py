"""Decides which weights a policy such as `q4_0` calibrates, by the same rules as in training."""

import dataclasses
from collections.abc import Callable, Collection, Mapping, Sequence
from pathlib import Path
from typing import Any

import jax.numpy as jnp

from ...jax_tools.trees import named_leaves
from .._tracing import candidates, fused_scales, recipes
from .._tracing.candidates import Batch, Candidate
from .._tracing.lora import Adapters
from .._tracing.plan import Plan
from .._tracing.stored import Stored
from .._tracing.survey import Survey
from .._tracing.traced import Traced
from .._tracing.trainable import Recipe
from ..formats._gpu_formats import Nvfp4
from ..formats._runtime_format import RuntimeFormat
from ..policy import Policy
from . import _passes
from ._blocks import CutFunction
from ._format_pass import FormatRounder
from ._graph import Part
from ._journal import RoundedBlocks
from .version import QUANTIZER_VERSION


@dataclasses.dataclass(frozen=True)
class Choice:
    """The weights to calibrate; all keys are their paths."""

    candidates: dict[str, Candidate]
    quantizers: dict[str, RuntimeFormat]
    adapters: Adapters  # the LoRA adapters to merge, also into weights that stay in float
    scale_groups: list[set[str]]  # NVFP4 weights that still need a global scale, which they share

    def round_all(
        self,
        cut: CutFunction,
        batches: Sequence[Batch],
        damping: float,
        folder: Path | None,
        progress: _passes.Progress,
    ) -> dict[Part, Stored]:
        """Rounds all weights; `folder` keeps the finished blocks."""
        quantizers = dict(self.quantizers)
        for group in self.scale_groups:
            parts = (part for part in cut.candidates if part.name in group)
            max_weight = max(float(jnp.abs(cut.read(part)).max()) for part in parts) or 1.0
            for name in group:
                quantizers[name] = dataclasses.replace(quantizers[name], max_weight=max_weight)
        journal = RoundedBlocks(folder, cut, batches, (quantizers, damping, QUANTIZER_VERSION))
        return FormatRounder(cut, quantizers, damping).round_all(batches, journal, progress)


def check_policy(policy: Any) -> None:
    """Raises unless a policy quantizes only weights, and only to formats of other runtimes."""
    if not isinstance(policy, Policy):
        raise TypeError(f"`policy` must be a `Policy`, such as `q4_0()`, got {policy!r:.80}.")
    quantizers = [quantizer for _, quantizer in policy.weights if quantizer is not None]
    has_activations = any(quantizer is not None for _, quantizer in policy.activations)
    if has_activations or not all(isinstance(x, RuntimeFormat) for x in quantizers or [None]):
        raise ValueError(
            "`policy` must be `q4_0()`, `int4()`, `mxfp4()` or `nvfp4()`. For gossamer's own "
            "format, omit `policy`, and set `weight_bits` and `activation_bits`."
        )


def choose(
    apply: Callable[..., Any],
    params: Any,
    batch: Batch,
    policy: Policy,
    lora: bool | None,
    buffers: Collection[str],
) -> Choice:
    """Traces one call, and warns as `quantize` does if many weights stay in float."""
    plan = Plan(policy)
    plan.choose_lora(lora)
    plan.constants = candidates.find_constants(dict(named_leaves(params)))
    traced = Traced(apply, params, batch, {}, plan)

    decisions, found, quantizers = dict(traced.decisions), {}, {}
    for (name, shape), recipe in traced.decisions.items():
        if not isinstance(recipe, Recipe) or name in buffers:
            continue
        assert isinstance(recipe.quantizer, RuntimeFormat)
        if plan.constants.get(name) in recipe.float_kinds:
            decisions[name, shape] = candidates.CONSTANT
            continue
        if recipe.layout.matrices[-2] % recipe.quantizer.group_size:
            decisions[name, shape] = recipes.describe_partial_group(recipe.quantizer.group_size)
            continue
        candidate = candidates.judge(name, shape, traced.survey, plan.constants.get(name))
        assert isinstance(candidate, Candidate)
        found[name] = dataclasses.replace(candidate, layout=recipe.layout.in_parameter_order())
        quantizers[name] = recipe.quantizer
    if not found:
        reasons = [f" {name} is {x}." for (name, _), x in decisions.items() if isinstance(x, str)]
        raise ValueError(f"found no weights that `policy` can quantize.{''.join(reasons[:1])}")
    plan.check(traced.types)
    plan.record(decisions)
    return Choice(found, quantizers, traced.adapters, _find_scale_groups(quantizers, traced.survey))


def _find_scale_groups(quantizers: Mapping[str, RuntimeFormat], survey: Survey) -> list[set[str]]:
    """Partitions the NVFP4 weights without a fixed scale into those that must share a scale."""
    names = [n for n, x in quantizers.items() if isinstance(x, Nvfp4) and not x.has_fixed_scale]
    partition = [{name} for name in names]
    for group in fused_scales.find_groups(names, survey):
        overlapping = [members for members in partition if members & group]
        partition = [members for members in partition if not members & group]
        partition.append(set().union(*overlapping))
    return partition
