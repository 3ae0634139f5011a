"""Recognizes the variables of a network whose own layers quantize; `sites` describes them."""

from collections.abc import Mapping
from typing import Any

import jax

from ..policy import is_quantized

CLIPS = "clips"


def has_codes(variables: Mapping[str, Any]) -> bool:
    """Whether the weights among a network's variables are quantized already."""
    return any(map(is_quantized, jax.tree.leaves(variables["params"], is_quantized)))


def is_deployed_by_layers(variables: Any) -> bool:
    """Whether `variables` are quantized "params" and "clips", as `deploy_variables` returns."""
    has_expected_keys = isinstance(variables, Mapping) and {*variables} == {"params", CLIPS}
    return has_expected_keys and has_codes(variables)
