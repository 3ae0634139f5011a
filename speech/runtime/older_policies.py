"""Describes the activations in files up to release 0.11.0, which only name their policy.

A policy *shares codes* if an LSTM passes its quantized hidden states to the next layer. A
quantizer's "blocks" says which values share a scale.
"""

import re
from collections.abc import Iterable
from typing import Any

_LAYERWISE = "int4_sawb", "int4_pact", "int4_bac", "int4_bac_float_first"  # which share no codes
_BITS = {"int4_paper": 4, "int4_max": 4, "int4_weights": 8, "int8": 8, "int3": 3, "int2": 2}
_BITS |= dict.fromkeys(_LAYERWISE, 4)
# The sites at which a policy fixes the clip at 1, the bound of tanh. Such clips are not stored.
_AFTER_FIRST_LAYER = r"(?!encoder_1/)(.*/hidden|(encoder_\d+|layer_(?!1/)\d+|bottleneck)/input)"
_BOUNDED_SITES = {
    **dict.fromkeys(("int4_paper", "int3", "int2"), "output/input"),
    **dict.fromkeys(("int4_bac", "int4_bac_float_first"), _AFTER_FIRST_LAYER),
}


def describe(policy: str | None, variables: Iterable[str]) -> dict[str, Any]:
    """Returns the quantizer of each activation, and `shares_codes`, as newer headers store them.

    They are rebuilt from the name of the file's `policy` (None for float) and its variables' paths.
    Under "int8", the variable "clips/encoder_1/input/clip" shows that the activation
    "encoder_1/input" has a symmetric quantizer, of 8 bits and with one scale for the tensor.
    """
    activations = {}
    quantized_variables = () if policy is None else variables
    for name in quantized_variables:
        # Such as "params/encoder_1/kernel" or "clips/encoder_1/input/clip".
        collection, layer, tensor_name, *clip_path = name.split("/")
        if collection == "clips":
            # A symmetric quantizer stores "clip", an asymmetric one "clip_low" and "clip_high".
            kind = "clipped" if clip_path == ["clip"] else "asymmetric"
            activations[f"{layer}/{tensor_name}"] = {"kind": kind}
        elif tensor_name in ("kernel", "recurrent"):
            # A fixed threshold has no variable, so infer it from the weight that the activation
            # multiplies.
            site = f"{layer}/input" if tensor_name == "kernel" else f"{layer}/hidden"
            if policy in _BOUNDED_SITES and re.fullmatch(_BOUNDED_SITES[policy], site):
                activations[site] = {"kind": "fixed", "clip": 1.0}
    for fields in activations.values():
        fields |= {"bits": _BITS[str(policy)], "blocks": {"kind": "tensor"}}
    return {"activations": activations, "shares_codes": policy not in _LAYERWISE}
