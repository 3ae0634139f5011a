"""Recognizes the modules of `linen_layers`, which quantize themselves, without importing flax."""

from collections.abc import Mapping
from typing import Any

from ..policy import Policy
from .frameworks import find_linen
from .methods import FOLLOWS_NAMED_POLICY


def list_policies(model: Any) -> Mapping[str, Policy]:
    """Returns the policies that a module's own layers can follow, by name; mostly none."""
    return getattr(type(model), "named_policies", {})


def quantize(model: Any, policy: object) -> Any:
    """Returns the result of `quantize` for a named policy; None for one that needs tracing."""
    policies = list_policies(model)
    if isinstance(policy, str) and policies:
        if policy not in policies:
            raise ValueError(
                f"`policy` must be a `Policy` or one of {', '.join(policies)}, got {policy!r:.80}."
            )
        policy = policies[policy]
    if find_quantized(model) is not None:
        raise ValueError(
            "the module is quantized already. Pass the original float module to `quantize`."
        )
    if not isinstance(policy, Policy) or policy not in policies.values():
        return None
    from . import linen_layers  # which imports flax

    return linen_layers.quantize(model, policy)


def find_quantized(model: Any) -> Any:
    """Returns the module with a named policy that a model is, or whose `apply` it is; else None."""
    module = find_linen(model)
    return module if getattr(type(module), FOLLOWS_NAMED_POLICY, False) else None
