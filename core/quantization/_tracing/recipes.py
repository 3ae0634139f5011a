"""Decides from its uses how a policy quantizes a weight, and reports what stays in float.

Terms:

    named      matched by a rule of its own, and not only by the policy's catch-all pattern
    candidate  a parameter that suits quantization, with its layout
    gain       an elementwise scale, as of a normalization layer
    packs      whether a recipe's quantized values are bit-packed for the native kernels
"""

import collections
import dataclasses
import math
from collections.abc import Mapping
from typing import Any

from ...guards import user_warnings
from ...kernels.convolution.cpu import MAX_BYTE_CODE
from ..formats._gpu_formats import GpuFormat
from ..formats._q4_0 import Q4Zero
from ..formats._stepped import SingleStep, Stepped
from ..granularity import CHANNEL
from ..policy import Policy, quantize_rows
from ..quantizer import Quantizer
from . import candidates, convolution_methods, weights
from .activations import Site
from .layouts import Layout
from .products import Use
from .survey import Survey
from .trainable import Recipe

NOTHING_TO_ROUND = (
    "found no weights to quantize: the model uses no parameter of 1,024 elements or more directly "
    "in a matmul, convolution or embedding lookup. To quantize smaller parameters, pass a `Policy` "
    "with rules for them."
)
# With a fifth of the weights in 32 bits, a 4-bit file is more than twice its size.
_MAX_FLOAT_SHARE = 0.2
_EXPECTED_FLOAT_REASONS = (
    *(candidates.CONSTANT, candidates.FILTER, candidates.ADAPTER),
    *(candidates.GAIN, candidates.ROUTER),
)
# For the reasons that a user does not expect, since the weight keeps its values.
_REMEDIES = {
    candidates.BEHIND_BARRIER: "apply the barrier to activations instead",
    candidates.CONCATENATED: "use the parts separately, or store them as one parameter",
}
_MAX_NAMES = 3  # that a warning lists for each reason


def may_round(quantizer: Quantizer | None, parameter: Any) -> bool:
    """Whether a parameter is eligible for a quantizer, judged before its uses are known."""
    return candidates.is_large(parameter) if selects_own_weights(quantizer) else bool(quantizer)


def judge(
    name: str, shape: tuple[int, ...], site: Site, survey: Survey, constants: Mapping[str, str]
) -> candidates.Candidate | str:
    """Returns a parameter as a `Candidate` for quantization, or the reason why it stays in float.

    `constants` classifies the parameters whose values look like masks, sinusoids or filters.
    """
    # A gain is sometimes written as a matmul whose input rows have one element each. With a scale
    # per row, at any bit width, these stay exact, so leaving the gain in float does not affect
    # them. Other input quantizers add errors, with which existing models have been trained.
    per_row_quantizers = map(quantize_rows, (2, 3, 4, 8, 32))
    keeps_gain_inputs_exact = site.quantizer in per_row_quantizers
    return candidates.judge(
        name, shape, survey, constants.get(name), skips_gains=keeps_gain_inputs_exact
    )


def choose(
    name: str,
    shape: tuple[int, ...],
    quantizer: Quantizer,
    site: Site,
    survey: Survey,
    constants: Mapping[str, str],
    *,
    is_named: bool,
) -> Recipe | str:
    """Returns the `Recipe` that quantizes a parameter, or the reason why it stays in float.

    Args:
        name: the parameter's path.
        shape: its shape.
        quantizer: the weight quantizer that the policy assigns to it.
        site: where and how its input activations are quantized.
        survey: how the model uses its parameters.
        constants: the kind of each parameter whose values look like a mask, sinusoid or filter.
        is_named: whether the policy has a rule for this parameter in particular. It is then
            quantized even if it is a router, and its inputs are not balanced.
    """
    # The factors A and B of a merged LoRA adapter are not quantized themselves.
    if name in survey.factors:
        return candidates.ADAPTER
    if not quantizer.chooses_weights:
        return _choose_for_any_weight(name, shape, quantizer, site, survey, is_named=is_named)

    # The quantizers of `low_bits` and of other runtimes' formats skip unsuitable parameters.
    if name in survey.routers and not is_named:
        return candidates.ROUTER

    def choose_for(values: Mapping[str, str]) -> Recipe | str:
        return _choose_for_candidate(name, shape, quantizer, site, survey, values, is_named)

    if not survey.find_edition(name).tests_constants_in_each_call:
        return choose_for(constants)
    recipe = choose_for({})
    if isinstance(recipe, str):  # The values may give a reason that users expect.
        return choose_for(constants)
    float_kinds = candidates.list_float_kinds(name, survey, rotates=isinstance(quantizer, Stepped))
    return dataclasses.replace(recipe, float_kinds=float_kinds)


def _choose_for_candidate(
    name: str,
    shape: tuple[int, ...],
    quantizer: Quantizer,
    site: Site,
    survey: Survey,
    constants: Mapping[str, str],
    is_named: bool,
) -> Recipe | str:
    """Implements `choose` for a quantizer that skips unsuitable parameters."""
    candidate = judge(name, shape, site, survey, constants)
    if isinstance(candidate, str):
        return candidate
    if not isinstance(quantizer, Stepped):
        return _choose_for_runtime_format(name, candidate.layout, quantizer, site, survey)

    # `Stepped`, the quantizer of `low_bits`, rotates the weight. That would fill the zeros of a
    # frozen, sparse matrix, such as a filter bank, with errors.
    if candidates.is_filter(name, survey, constants.get(name)):
        return candidates.FILTER
    is_native = candidate.convolution in (convolution_methods.PIXELS, convolution_methods.PATCHES)
    if isinstance(quantizer, SingleStep) and is_native:
        # The native convolution multiplies 8-bit values exactly only up to this magnitude.
        quantizer = dataclasses.replace(quantizer, largest=MAX_BYTE_CODE)
    edition = survey.find_edition(name)
    return Recipe(
        quantizer,
        candidate.layout,
        packs=True,
        convolution=candidate.convolution,
        activation=site.quantizer,
        site=site.name,
        edition=edition,
        balances_inputs=edition.balances_inputs and not is_named,
    )


def _choose_for_runtime_format(
    name: str, layout: Layout, quantizer: Quantizer, site: Site, survey: Survey
) -> Recipe | str:
    """Returns the recipe for another runtime's format, or the reason why a weight stays in float.

    These formats, such as llama.cpp's Q4_0, hold matrices with one scale per group of inputs.
    """
    if any(use.is_convolved for use in survey.uses[name]):
        return "convolved, but this format quantizes only matrices, not convolution kernels"
    num_inputs, group_size = layout.matrices[-2], quantizer.blocks.size
    if isinstance(quantizer, GpuFormat) and num_inputs % group_size:
        return describe_partial_group(group_size)
    edition = survey.find_edition(name)
    if edition.groups_by_weight_axes or not isinstance(quantizer, Q4Zero):
        # With several input axes, such as (heads, size), the groups follow the weight's own order
        # of axes, and not the order in which an einsum happens to list them.
        input_axes = tuple(sorted(layout.axes.inputs))
        layout = Layout(layout.shape, layout.axes._replace(inputs=input_axes))
    return Recipe(
        quantizer,
        layout,
        packs=True,
        convolution="",
        activation=site.quantizer,
        site=site.name,
        edition=edition,
    )


def _choose_for_any_weight(
    name: str,
    shape: tuple[int, ...],
    quantizer: Quantizer,
    site: Site,
    survey: Survey,
    *,
    is_named: bool,
) -> Recipe | str:
    """Returns the recipe for a quantizer that applies to every weight that its rule matches.

    Only a matmul or a lookup shows which axes are inputs and outputs. For a parameter with neither,
    this returns the reason why it stays in float.
    """
    uses = survey.uses.get(name, [])
    layout = weights.layout_of(shape, uses)
    if layout is None:
        return "not used in a matmul" if uses or is_named else candidates.UNUSED
    # Matmuls can always read bit-packed values. A convolution can if it runs as a matmul of
    # patches, as it does with one input scale per patch, or in the native kernel.
    fits_native_kernel = convolution_methods.fits_kernel(quantizer, site.quantizer) and (
        quantizer.blocks.kind != "group"
    )
    has_row_scales = site.quantizer is not None and site.quantizer.blocks == CHANNEL
    convolution_uses = [use for use in uses if use.is_convolved]
    packs = has_row_scales or all(
        fits_native_kernel and _is_faster_in_integers(layout, use) for use in convolution_uses
    )
    return Recipe(
        weights.adapt(quantizer, layout, uses),
        layout,
        packs=packs,
        convolution="",
        activation=site.quantizer,
        site=site.name,
        edition=survey.find_edition(name),
    )


def describe_partial_group(group_size: int) -> str:
    """Returns the reason why a matrix that does not fill its last group stays in float."""
    return f"a matrix whose input size is not a multiple of the group size, {group_size}"


def is_required(policy: Policy, name: str) -> bool:
    """Tells whether a parameter that a rule matches must be quantized.

    `low_bits` and `q4_0` choose their weights themselves, and a catch-all rule also matches biases.
    """
    return not selects_own_weights(policy.weight(name)) and policy.names(name)


def refuse_missed(policy: Policy, decisions: Mapping[str, Any]) -> None:
    """Raises if a parameter that the policy explicitly names would stay in float.

    `decisions` has each parameter's recipe, or its reason to stay in float. LoRA factors are
    exempt, since they are merged into their base weight.
    """
    in_float = (
        name
        for name, decision in decisions.items()
        if isinstance(decision, str) and decision != candidates.ADAPTER
    )
    if missed := sorted(name for name in in_float if is_required(policy, name)):
        raise ValueError(
            f"`policy` quantizes {', '.join(missed)}, which `function` uses in no matmul, "
            "convolution or embedding lookup. Remove it from the policy's rules."
        )


def warn_of_floats(
    policy: Policy, shapes: Mapping[str, tuple[int, ...]], decisions: Mapping[str, Any]
) -> bool:
    """Warns if many weights stay in float against the policy; returns whether it warned.

    Args:
        policy: the quantization policy. Weights that it leaves in float are not reported.
        shapes: the shapes of all parameters with two or more axes.
        decisions: for each parameter decided so far, its recipe or its reason to stay in float.
    """
    # Masks, filters, LoRA factors, gains and routers are meant to stay in float, and do not count.
    sizes = {
        name: math.prod(shape)
        for name, shape in shapes.items()
        if decisions.get(name) not in _EXPECTED_FLOAT_REASONS
    }
    by_reason = collections.defaultdict(list)
    for name in sorted(sizes, key=lambda name: -sizes[name]):
        is_small = sizes[name] < candidates.MIN_ELEMENTS
        if selects_own_weights(policy.weight(name)) and is_small:
            by_reason[candidates.SMALL].append(name)
        elif isinstance(decisions.get(name), str):
            by_reason[decisions[name]].append(name)
    in_float = sum(sizes[name] for names in by_reason.values() for name in names)
    if in_float <= _MAX_FLOAT_SHARE * sum(sizes.values()):
        return False
    parts = [f"{abridge(names)} ({reason})" for reason, names in by_reason.items()]
    user_warnings.warn(
        f"{in_float / sum(sizes.values()):.0%} of the weights stay in float: {'; '.join(parts)}. "
        "If you do not need these weights quantized, add them to `keep` to silence this warning."
    )
    return True


def log_hidden_uses(survey: Survey, paths: Mapping[str, str], decisions: Mapping[str, Any]) -> None:
    """Logs the matrices whose matmuls could not be traced, and what the user can do about it.

    A weight is not tracked through `optimization_barrier`, or through a concatenation with other
    arrays. This is only logged, not warned of, since what follows need not be a matmul.

    Args:
        survey: the `Survey` of the first call that uses the weights.
        paths: the name of each weight, by its key in the survey.
        decisions: a recipe, or a reason to stay in float, for each name.
    """
    by_kind = collections.defaultdict(list)
    for key, name in paths.items():
        if (obstacle := candidates.find_obstacle(key, survey)) is None:
            continue
        # The obstacle is either the recorded reason to stay in float, or the weight was quantized
        # without a visible matmul, which gives it the layout of a table.
        if decisions[name] == obstacle:
            by_kind["stay in float", obstacle].append(name)
        elif isinstance(decisions[name], Recipe):
            by_kind["are quantized like embedding tables", obstacle].append(name)
    for (outcome, obstacle), names in by_kind.items():
        user_warnings.log(
            f"these parameters {outcome}: {abridge(names)}. Each is {obstacle}. To quantize it as "
            f"a weight matrix, {_REMEDIES[obstacle]}. To leave it in float, add it to `keep`."
        )


def abridge(names: list[str]) -> str:
    """Lists the first few names, for a message."""
    more = f" and {len(names) - _MAX_NAMES} more" if len(names) > _MAX_NAMES else ""
    return ", ".join(names[:_MAX_NAMES]) + more


def selects_own_weights(quantizer: Quantizer | None) -> bool:
    """Whether a quantizer selects its own weights, skipping small arrays and non-matrices."""
    return quantizer is not None and quantizer.chooses_weights


def _is_faster_in_integers(layout: Layout, use: Use) -> bool:
    """Whether a convolution has an integer method that is faster than convolving in float."""
    if use.rows is None or use.axes is None:
        return False
    return (
        convolution_methods.choose_method(layout, use.view, use.axes) != convolution_methods.FLOAT
    )
