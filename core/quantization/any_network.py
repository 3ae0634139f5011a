"""Quantizes any JAX function, unmodified, by replacing its products with integer products.

The function's jaxpr is interpreted. Where a weight that the policy names multiplies an activation,
in any axis order, whole or sliced, both are quantized and multiplied as in `tensor.matmul`. All
else runs unchanged, so flax, equinox and plain JAX networks need no special layers. ``CHANNEL`` is
one scale per output of a product (on whichever axis), per embedding row and per activation row.

    network = quantize(apply, policy)
    clips = network.init(params, inputs)               # calibrates activations on a batch
    outputs = network.apply(params, clips, inputs)     # differentiable: trains in few bits
    weights = network.deploy(params, clips, inputs)    # codes, which `apply` takes as params
"""

from collections.abc import Callable
from typing import Any, NamedTuple

from . import _serialization
from ._tracing.stored import Stored as Stored
from ._tracing.traced import Clips, Traced
from .audit import site_of
from .modules import frameworks
from .policy import Policy, low_bits
from .tensor import warn_without_native_kernels

_serialization.register()

LAYOUT = ("transpose", "reshape", "squeeze", "convert_element_type", "copy")  # some tracked ops


class QuantizedNetwork(NamedTuple):
    """What `quantize` makes of a function: pure functions, which pass on all further arguments.

    Example:
        >>> network = gossamer.quantize(lambda params, x: x @ params["kernel"])
        >>> params, x = {"kernel": jnp.ones((64, 32))}, jnp.ones((2, 64))
        >>> network.apply(params, network.init(params, x), x).shape
        (2, 32)
    """

    init: Callable[..., Clips]
    """``init(params, *inputs) -> clips`` of weights and activations, from a batch."""
    apply: Callable[..., Any]
    """``apply(params, clips, *inputs)``: the function's outputs, with integer products."""
    deploy: Callable[..., Any]
    """``deploy(params, clips, *inputs) -> params`` with packed codes in place of weights."""


def quantize(
    function: Any, policy: Policy | None = None, *, sites: Callable[[str], str] = site_of
) -> Any:
    """Makes a model or a function train and run in few bits.

    This is for quantization-aware training. It is not the command ``gossamer quantize``, which
    rounds a trained network as `quantize_pretrained` does.

    Args:
        function: a module of flax linen, flax nnx or equinox; or a function ``(params, *inputs)``.
            It is traced for each call, so jit what uses the result.
        policy: rules for parameters, by path, and for the activations that multiply them. By
            default `low_bits`: four bits for both.
        sites: maps a weight's path to its activation site; by default the last part of the path
            becomes "input". Weights that would then share a site, as with PyTorch's dotted names,
            each get their own: "a.b/input" for "a.b.weight".

    Returns:
        For a module of linen, a model with the same `init` and `apply`. For one of nnx or equinox,
        an object whose ``init(*inputs)`` gives a quantized copy of the module. The parameters of
        both carry their clips, and `pack_model` deploys them. For a function, a `QuantizedNetwork`.

    Raises:
        ValueError: when called, if a rule matches no parameter or site, or a parameter that it
            names is neither multiplied nor looked up.

    Example:
        >>> import flax.linen as nn
        >>> model, x = gossamer.quantize(nn.Dense(32)), jnp.ones((2, 64))
        >>> variables = model.init(jax.random.key(0), x)
        >>> model.apply(variables, x).shape
        (2, 32)
    """
    policy = low_bits() if policy is None else policy
    if (module := frameworks.quantize_module(function, policy, sites)) is not None:
        return module

    def init(params: Any, *inputs: Any, **keywords: Any) -> Clips:
        return Traced(function, params, inputs, keywords, policy, sites).calibrate()

    def apply(params: Any, clips: Clips, *inputs: Any, **keywords: Any) -> Any:
        return Traced(function, params, inputs, keywords, policy, sites, clips).apply(clips)

    def deploy(params: Any, clips: Clips, *inputs: Any, **keywords: Any) -> Any:
        warn_without_native_kernels()
        return Traced(function, params, inputs, keywords, policy, sites, clips).deploy(clips)

    return QuantizedNetwork(init, apply, deploy)
