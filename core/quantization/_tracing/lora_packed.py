"""Raises for the calls that a packed model with merged LoRA adapters cannot compute.

A merged weight holds W + s A B, and its matrix B is zero. A call that switches the adapter off,
scales it otherwise or uses another one would silently get the adapted outputs. So a merged weight
names its adapter, and each call is searched for it. Parameters without B are those of a model that
has no adapter, which is what merging is for.
"""

import dataclasses
from collections.abc import Mapping, Sequence
from typing import Any

import jax

from .lora import Adapter, have_same_scale
from .operands import WeightView
from .reader.interpreter import Reader
from .reader.tracker import Tracker
from .stored import MergedAdapter, is_stored
from .survey import Survey
from .views import View


def find_merged(weights: Mapping[str, Any]) -> dict[str, MergedAdapter]:
    """Returns the adapter merged into each packed weight, with its paths made absolute.

    If the weight "mlp/kernel" records the relative paths "kernel", "lora_a" and "lora_b", its
    factors are "mlp/lora_a" and "mlp/lora_b". A weight that has been renamed is left out.
    """
    merged = {}
    for key, weight in weights.items():
        if not is_stored(weight) or weight.adapter is None or not key.endswith(weight.adapter.base):
            continue
        adapter, parent = weight.adapter, key.removesuffix(weight.adapter.base)
        merged[key] = dataclasses.replace(
            adapter, base=key, down=parent + adapter.down, up=parent + adapter.up
        )
    return merged


def list_merged_factors(weights: Mapping[str, Any]) -> set[str]:
    """Lists the paths of the matrices A and B whose product is merged into some weights."""
    return {name for x in find_merged(weights).values() for name in (x.down, x.up)}


def check_call(program: Any, keys: Sequence[str], weights: Mapping[str, Any]) -> None:
    """Raises if a program multiplies a merged weight, but does not add its adapter as trained.

    Args:
        program: a jaxpr of the call.
        keys: the paths of its first arguments.
        weights: the packed weights and the model's matrices A and B, by path; others are ignored.
    """
    # A model without the factors has no adapter to switch, so any call of it is right.
    merged = {
        key: adapter
        for key, adapter in find_merged(weights).items()
        if adapter.down in weights and adapter.up in weights
    }
    if not merged:
        return
    types = [variable.aval for variable in program.invars]
    tracked_keys = {*merged, *list_merged_factors(weights)}
    shapes = {
        key: like.shape for key, like in zip(keys, types, strict=False) if key in tracked_keys
    }
    survey = Survey()

    def record_uses(*arrays: Any) -> None:
        """Evaluates the call abstractly, to record in `survey` how it uses the LoRA matrices."""
        # The reader tracks the operands that are `WeightView`s, and reports their uses to `survey`.
        operands = [*arrays]
        for place, key in enumerate(keys):
            if key in tracked_keys:
                view = View.whole(shapes[key])
                operands[place] = WeightView(key, view, types[place], arrays[place])
        Reader(Tracker.for_survey(survey)).arrays_of(program, operands)

    with jax.check_tracer_leaks(False):  # uses keep their operands, for the shapes
        jax.make_jaxpr(record_uses)(*types)
    for key, adapter in merged.items():
        if not _is_applied_as_trained(adapter, survey, shapes):
            raise ValueError(
                f"the LoRA adapter {adapter.up} is merged into {key} with the scale "
                f"{adapter.scale:g}, but this call leaves it out or scales it otherwise. For a "
                "model that switches its adapters, pass `lora=False` to `quantize`. To run the "
                "merged weights in a model without adapters, remove the adapters from `params`."
            )


def _is_applied_as_trained(
    adapter: MergedAdapter, survey: Survey, shapes: Mapping[str, Any]
) -> bool:
    """Whether a call applies a merged adapter at its trained scale, or never uses its weight."""
    base_uses = survey.uses.get(adapter.base, [])
    search = survey.adapter_search
    if adapter.base in search.list_adapted():
        adapter_or_reason = search.describe(adapter.base, shapes, len(base_uses))
        if isinstance(adapter_or_reason, Adapter):
            return have_same_scale(adapter_or_reason.scale, adapter.scale)
        # The call has an adapter whose scale the search cannot tell, as when it is sharded
        # differently. If the call uses B, it may well be right, and is accepted.
        if survey.uses.get(adapter.up):
            return True
    return not base_uses
