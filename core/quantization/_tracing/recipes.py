"""Decides from its uses how a policy quantizes a weight, and reports what stays in float.

Terms:

    policy     the user's rules, which assign quantizers to weights and activations by path
    recipe     how one weight is quantized: its quantizer, its layout and its input quantizer
    layout     the arrangement of a parameter as a stack of matrices; `Layout.matrices` is their
               shape ``[..., in, out]``
    use        one place where a jaxpr reads a weight; `Use.axes` is set only for a matmul or
               convolution, and names its stack, input and output axes
    survey     the record, from an abstract evaluation of a jaxpr, of how it uses each parameter
    edition    the quantization rules of one release, which models trained under it keep
    site       the named place where a weight's input is quantized, such as "dense/input"
    rotation   a blockwise Hadamard transform of the input axis before quantization, which spreads
               outliers
    balance    to rescale, before the rotation, the inputs whose weights are tiny
    chooses    `chooses_weights` marks a quantizer that skips all but large matrices and embedding
               tables, and learns no clipping thresholds
    router     the small matrix whose scores choose the experts of a mixture of experts
    adapter    a LoRA update s A B of a base weight W; its factors are A (`down`) and B (`up`), and
               merging replaces W by W + s A B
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
from ..formats._gpu_formats import GpuFormat
from ..formats._q4_0 import Q4Zero
from ..formats._stepped import SingleStep, Stepped
from ..granularity import CHANNEL
from ..native.convolution import MAX_BYTE_CODE
from ..policy import Policy, quantize_rows
from ..quantizer import Quantizer
from . import candidates, convolutions, weights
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
    return candidates.is_large(parameter) if _selects_own_weights(quantizer) else bool(quantizer)


def judge(
    name: str, shape: tuple[int, ...], site: Site, survey: Survey, constants: Mapping[str, str]
) -> candidates.Candidate | str:
    """Returns a parameter as a `Candidate` for `low_bits`, or the reason why it stays in float.

    `constants` is the result of `candidates.find_constants`.
    """
    # A gain's inputs are rows of one element, which the default input quantizer, with one scale per
    # row, keeps exact. Other quantizers do not, and stored models have been trained with their
    # errors and clipping thresholds.
    keeps_gain_inputs_exact = site.quantizer in map(quantize_rows, (2, 3, 4, 8, 32))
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

    A parameter that the policy names gets its quantizer as it is: also if it is a router, and
    without balancing its inputs. See `Policy.names`.
    """
    # The factors A and B of a merged LoRA adapter are not quantized themselves.
    if name in survey.factors:
        return candidates.ADAPTER
    edition = survey.find_edition(name)
    # The fields `activation`, `site` and `edition` of a `Recipe`, after `packs` and `convolution`.
    shared_fields = site.quantizer, site.name, edition
    # The quantizers of `low_bits` and of other runtimes' formats skip unsuitable parameters.
    if quantizer.chooses_weights:
        if name in survey.routers and not is_named:
            return candidates.ROUTER
        if isinstance(candidate := judge(name, shape, site, survey, constants), str):
            return candidate
        # Another runtime's format; `Stepped` is the quantizer of `low_bits`.
        if not isinstance(quantizer, Stepped):
            if any(use.is_convolved for use in survey.uses[name]):
                return "convolved, but this format quantizes only matrices, not convolution kernels"
            layout, group_size = candidate.layout, quantizer.blocks.size
            if isinstance(quantizer, GpuFormat) and layout.matrices[-2] % group_size:
                return describe_partial_group(group_size)
            if edition.groups_by_weight_axes or not isinstance(quantizer, Q4Zero):
                # Form the groups in the order of the weight's own axes, not in that of the matmul.
                inputs = tuple(sorted(layout.axes.inputs))
                layout = Layout(layout.shape, layout.axes._replace(inputs=inputs))
            return Recipe(quantizer, layout, True, "", *shared_fields)
        # The rotation would fill the zeros of a frozen, sparse matrix with errors.
        if candidates.is_filter(name, survey, constants.get(name)):
            return candidates.FILTER
        is_native = candidate.convolution in (convolutions.PIXELS, convolutions.PATCHES)
        if isinstance(quantizer, SingleStep) and is_native:
            # The native convolution multiplies 8-bit values exactly only up to this magnitude.
            quantizer = dataclasses.replace(quantizer, largest=MAX_BYTE_CODE)
        balances = edition.balances_inputs and not is_named
        return Recipe(
            quantizer, candidate.layout, True, candidate.convolution, *shared_fields, balances
        )
    # Any other quantizer applies to each weight that its rule matches.
    uses = survey.uses.get(name, [])
    # How a weight is multiplied tells which of its axes are inputs and outputs.
    if (layout := weights.layout_of(shape, uses)) is None:
        return "not used in a matmul" if uses or is_named else candidates.UNUSED
    # Convolutions read packed values in the native kernel, or as matmuls of patches.
    is_native = convolutions.fits_kernel(quantizer, site.quantizer) and (
        quantizer.blocks.kind != "group"
    )
    has_row_scales = site.quantizer is not None and site.quantizer.blocks == CHANNEL
    packs = has_row_scales or all(
        is_native and _is_faster_in_integers(layout, use) for use in uses if use.is_convolved
    )
    adapted = weights.adapt(quantizer, layout, uses)
    return Recipe(adapted, layout, packs, "", *shared_fields)


def describe_partial_group(group_size: int) -> str:
    """Returns the reason why a matrix that does not fill its last group stays in float."""
    return f"a matrix whose input size is not a multiple of the group size, {group_size}"


def is_required(policy: Policy, name: str) -> bool:
    """Tells whether a parameter that a rule matches must be quantized.

    `low_bits` and `q4_0` choose their weights themselves, and a catch-all rule also matches biases.
    """
    return not _selects_own_weights(policy.weight(name)) and policy.names(name)


def refuse_missed(policy: Policy, decisions: Mapping[str, Any]) -> None:
    """Raises if a parameter that the policy explicitly names would stay in float."""
    in_float = (n for n, x in decisions.items() if isinstance(x, str) and x != candidates.ADAPTER)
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
        if _selects_own_weights(policy.weight(name)) and is_small:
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
    """Logs the matrices whose uses a barrier or a concatenation hides, however few they are.

    This is no warning, since the hidden uses need not be matmuls.

    Args:
        survey: the `Survey` of the first call that uses the weights.
        paths: the name of each weight, by its key in the survey.
        decisions: a recipe or a reason for each name.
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


def _selects_own_weights(quantizer: Quantizer | None) -> bool:
    """Whether a quantizer selects its own weights, skipping small arrays and non-matrices."""
    return quantizer is not None and quantizer.chooses_weights


def _is_faster_in_integers(layout: Layout, use: Use) -> bool:
    """Whether a convolution has an integer method that is faster than convolving in float."""
    if use.rows is None or use.axes is None:
        return False
    return convolutions.choose_method(layout, use.view, use.axes) != convolutions.FLOAT
