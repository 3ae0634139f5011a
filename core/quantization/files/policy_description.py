"""The quantizer of each weight and activation, for the header of a packed file.

The entry "quantizers" of a model whose layers apply its policy is this JSON object:

    {"weights": {"encoder_1/kernel": {"kind": "sawb", "bits": 4, ...}, ...},
     "activations": {"encoder_1/hidden": {"kind": "fixed", "bits": 4, "clip": 1.0, ...}, ...},
     "shares_codes": false}

What it does not list is in float. A user's quantizer has the kind "custom", since a file holds no
code. Weights need only their codes and scales; activations with such a quantizer need its class.

The header also names the policy. Files up to release 0.11.0 have only that name. An edited policy
is called "custom", so those releases refuse its file.

"shares_codes" says whether an LSTM passes its quantized hidden states on to the next LSTM.
"""

import dataclasses
import json
import re
from collections.abc import Mapping
from typing import Any

import jax

from ...jax_tools.trees import named_leaves
from ..in_layers.layer_policy import SITES, LayerPolicy
from ..policy import (
    QUANTIZER_KINDS,
    Policy,
    Rule,
    decode_quantizer,
    encode_quantizer,
    is_quantized,
)
from ..quantizer import Params, Quantizer
from .policy_names import CUSTOM, QUANTIZERS


def name_policy(model: Any) -> str | None:
    """Returns the name of a model's policy: "custom" if it has none, and None in float."""
    if model.policy is None:
        return None
    names = (name for name, policy in model.named_policies.items() if policy == model.policy)
    return next(names, CUSTOM)


def make_header(model: Any, variables: Any) -> dict[str, str]:
    """Returns the header's entry for a model and its packed variables; none in float."""
    if model.policy is None:
        return {}
    return {QUANTIZERS: json.dumps(_describe(model.policy, variables["params"]))}


def read_policy(
    header: Mapping[str, str],
    name: Any,
    variables: Any,
    named_policies: Mapping[str, Policy],
    own: Policy | None = None,
) -> Any:
    """Returns the policy of a file as `quantize` accepts it, by name or as a value; None in float.

    Args:
        header: the file's header.
        name: the name of the policy in that header.
        variables: the file's variables.
        named_policies: the policies of the model's class.
        own: the user's policy. It is returned if the file describes it, so that the classes of its
            quantizers are available.
    """
    # A float model, or a file of an earlier release, which has only the name.
    if QUANTIZERS not in header:
        return name
    description, params = json.loads(header[QUANTIZERS]), variables["params"]
    if isinstance(own, LayerPolicy) and _describe(own, params) == description:
        return own
    if name in named_policies and _describe(named_policies[name], params) == description:
        return name
    # No known policy fits, so build one with a rule for each exact path.
    weight_rules = _decode_rules(description["weights"])
    activation_rules = _decode_rules(description["activations"])
    return LayerPolicy(weight_rules, activation_rules, description["shares_codes"])


def _decode_rules(fields_by_path: Mapping[str, Any]) -> tuple[Rule, ...]:
    """Returns one rule for each path, which gives exactly that path its described quantizer."""
    return tuple((re.escape(path), _decode(fields)) for path, fields in fields_by_path.items())


def _describe(policy: Policy, params: Any) -> dict[str, Any]:
    """Lists the quantizer that a policy gives each weight in `params`, and each weight's input.

    Returns the JSON object that the module's docstring shows.
    """
    weights, activations = {}, {}
    for path, _ in named_leaves(params, is_quantized):
        if (quantizer := policy.weight(path)) is not None:
            weights[path] = _encode(quantizer)
        # `SITES` names the activation that a weight multiplies, such as "input" for "kernel".
        layer, _, name = path.rpartition("/")
        if name in SITES:
            site = f"{layer}/{SITES[name]}"
            if (quantizer := policy.activation(site)) is not None:
                activations[site] = _encode(quantizer)
    shares_codes = not isinstance(policy, LayerPolicy) or policy.shares_codes
    return {"weights": weights, "activations": activations, "shares_codes": shares_codes}


def _encode(quantizer: Quantizer) -> Any:
    """Returns the JSON description of a quantizer: a built-in one, a user's, or a placeholder."""
    # A placeholder for a user's quantizer is written back as it was read.
    if isinstance(quantizer, _Absent):
        return json.loads(quantizer.description)
    if type(quantizer) is QUANTIZER_KINDS.get(quantizer.kind):  # A subclass inherits the kind.
        return encode_quantizer(quantizer)
    # Of a user's quantizer, the file keeps the numeric fields and the name of the class.
    options = {name: x for name, x in vars(quantizer).items() if isinstance(x, int | float)}
    identity = {"kind": CUSTOM, "class": type(quantizer).__name__}
    return options | identity | {"max_abs_code": quantizer.max_abs_code}


def _decode(fields: dict[str, Any]) -> Quantizer | None:
    """Undoes `_encode`; a user's quantizer becomes a placeholder, since its class is unknown."""
    if fields["kind"] == CUSTOM:
        return _Absent(fields["bits"], description=json.dumps(fields))
    return decode_quantizer(fields)


@dataclasses.dataclass(frozen=True)
class _Absent(Quantizer):
    """Stands for a user's quantizer. Weights that keep their stored scales never call it."""

    description: str = ""  # as JSON

    @property
    def max_abs_code(self) -> int:
        """See `Quantizer.max_abs_code`."""
        return json.loads(self.description)["max_abs_code"]

    def threshold(self, params: Params, x: jax.Array, axes: tuple[int, ...]) -> jax.Array:
        """See `Quantizer.threshold`."""
        raise ValueError(
            f"this model needs your quantizer {json.loads(self.description)['class']!r:.80}, whose "
            "code is not in its file. In Python, pass the quantized model that was saved to "
            "`speech.load` or `load_pretrained`, or its `policy` to `speech.load_trainable`."
        )
