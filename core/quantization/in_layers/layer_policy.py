"""Policies that a model's own layers apply, such as the papers', and edits of them.

The papers' speech and image models quantize their activations themselves (see `sites`), and
multiply weights that are floats or codes. A `LayerPolicy` says so by its type, which
``dataclasses.replace`` keeps: `quantize` does not trace such a model under an edited copy either.

A rule is a (path pattern, quantizer or None) pair. A "traced" policy is one that `quantize` applies
to an unmodified model, by rewriting its jaxpr.
"""

import dataclasses

from ..policy import Policy, Required, Rule, matches_path
from ..quantizer import Quantizer
from ..tensor import FLOAT

SITES = {"kernel": "input", "recurrent": "hidden"}  # the activation that each weight multiplies
_WEIGHT_BY_SITE = {site: weight for weight, site in SITES.items()}
_WEIGHTS = (*SITES, "embedding")  # the parameters that layers accept as codes


@dataclasses.dataclass(frozen=True)
class LayerPolicy(Policy):
    """A policy whose paths start at a model's layers, as "encoder_1/kernel" does."""

    shares_codes: bool = True
    """Whether an LSTM passes its quantized hidden states on to the next LSTM. Otherwise each layer
    quantizes its own inputs, and fixed clipping thresholds follow dropout."""

    def weight(self, path: str) -> Quantizer | None:
        """The quantizer of a weight; biases and the like stay in float under any rule."""
        return super().weight(path) if path.rpartition("/")[2] in _WEIGHTS else None


def edit(
    policy: LayerPolicy,
    *,
    weight_bits: int | None = None,
    activation_bits: int | None = None,
    keep: str | None = None,
) -> LayerPolicy:
    """Returns a policy with other bit widths, or with some weights in float.

    Args:
        policy: the policy to start from.
        weight_bits: replaces the lowest bit width of its weights. Layers that it keeps wider, such
            as an image network's first and last, stay as they are.
        activation_bits: does the same for its activations; 32 leaves them in float.
        keep: a regular expression for the weights that stay in float, with their inputs.
    """
    weights, activations = policy.weights, policy.activations
    if weight_bits is not None:
        weights = _replace_lowest_bits(weights, weight_bits)
    if activation_bits == FLOAT:
        activations = ()
    elif activation_bits is not None:
        activations = _replace_lowest_bits(activations, activation_bits)
    if keep is not None:
        # A rule without a quantizer. It goes first, since the first matching rule decides.
        float_rule = _Kept(keep), None
        weights, activations = (float_rule, *weights), (float_rule, *activations)
    return dataclasses.replace(policy, weights=weights, activations=activations)


def _replace_lowest_bits(rules: tuple[Rule, ...], bits: int) -> tuple[Rule, ...]:
    """Gives `bits` to the quantizers that have the lowest bit width among some rules."""
    widths = [quantizer.bits for _, quantizer in rules if quantizer is not None]
    if not widths:
        raise ValueError(
            f"`policy` leaves in float what should get {bits} bits. Add a rule with a quantizer to "
            "it, or leave out the bit width."
        )
    edited = []
    for pattern, quantizer in rules:
        if quantizer is not None and quantizer.bits == min(widths):
            quantizer = dataclasses.replace(quantizer, bits=bits)
        edited.append((pattern, quantizer))
    return tuple(edited)


@dataclasses.dataclass(frozen=True, repr=False)
class _Kept(Required):
    """The pattern of `keep`, which selects some weights and the activations that they multiply."""

    regex: str

    def __call__(self, path: str) -> bool:
        """Whether `path` is a weight that `regex` matches, or the activation that it multiplies."""
        layer, _, name = path.rpartition("/")
        # An activation's path is tested as that of its weight: "layer/input" as "layer/kernel".
        weight_path = f"{layer}/{_WEIGHT_BY_SITE.get(name, name)}"
        # Traced policies see the same weight as "params/layer/kernel", so accept that spelling too.
        spellings = weight_path, f"params/{weight_path}"
        return any(matches_path(self.regex, spelling) for spelling in spellings)

    def __repr__(self) -> str:
        return repr(self.regex)
