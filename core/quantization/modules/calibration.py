"""The call with which `init` fills a plan, and which gives learned clips their first values."""

from collections.abc import Callable, Mapping
from typing import Any

from ...jax_tools import current_trace
from .._tracing.call import Call
from .._tracing.effects import Effects
from .._tracing.plan import Parameter, Plan, name_clips
from .._tracing.traced import NEEDS_VALUES, Traced
from ..quantizer import Params


def calibrate(
    plan: Plan, function: Callable[..., Any], params: Mapping[str, Any], inputs: Any, keywords: Any
) -> dict[str, Params]:
    """Shows a plan one call, without its side effects; returns the clips of each weight.

    `function` takes all or some of `params`, by path, and then the inputs and keywords.
    """
    plan.check(params)
    plan.read_values(params, again=False)
    covered = {name: x for name, x in params.items() if plan.covers(name, x)}
    try:
        traced = Traced(function, params, inputs, keywords, plan)
    except NEEDS_VALUES:
        if not current_trace.is_eager() or plan.merges_lora:
            raise
        weights = {name: Parameter(x, plan, name, {}) for name, x in covered.items()}
        call = Call(weights, Effects(inputs, keywords))
        try:
            call.run(lambda arrays: function(arrays, *inputs, **keywords), is_eager=True)
        finally:
            call.effects.undo()
        call.decide()
        return {}
    shapes = {name: x.shape for name, x in covered.items()}
    if plan.edition.decides_at_first_use:
        shapes = {name: shape for name, shape in shapes.items() if name in traced.survey.uses}
    new = [name for name, shape in shapes.items() if plan.find(name, shape) is None]
    plan.record({key: plan.propose(*key, traced.survey, key[0]) for key in shapes.items()})
    plan.log_hidden_uses(traced.survey, {name: name for name in new})
    clips = traced.calibrate()
    return {
        name: name_clips(clips.get(name, {}), clips.get(recipe.site, {}))
        for name, recipe in traced.recipes.items()
    }
