"""Between packed codes and weights that an optimizer trains, in both directions."""

import dataclasses
from typing import Any

import jax
import jax.numpy as jnp

from ...trees import join
from .._tracing import weights
from .._tracing.reader import is_stored
from .._tracing.traced import as_stored, has_weights, is_weight
from .._tracing.trainable import is_trainable, of_stored, register_with_flax
from ..modules.frameworks import ModuleFunction, as_function
from ..tensor import warn_without_native_kernels
from .network import PretrainedNetwork, describe


def trainable(params: Any) -> Any:
    """Turns packed weights into floats that any optimizer trains, codes included.

    The network's `apply` and `deployed` functions take the result, and give exactly the outputs of
    the packed weights until it is trained. `pack_model` packs it again.

    Args:
        params: the parameters of a `PretrainedNetwork`, a part of them, or its `module`.

    Example:
        >>> apply = lambda params, x: x @ params["kernel"]
        >>> params = {"kernel": jax.random.normal(jax.random.key(0), (64, 32))}
        >>> batches = list(jax.random.normal(jax.random.key(1), (10, 32, 64)))
        >>> small = gossamer.quantize_pretrained(apply, params, batches)
        >>> loss = lambda params: jnp.mean(small.apply(params, batches[0]) ** 2)
        >>> gradients = jax.grad(loss)(gossamer.trainable(small.params))
    """
    if isinstance(function := as_function(params), ModuleFunction):
        return function.bind(trainable(function.library.take_arrays(params)))
    if not has_weights(params):
        raise ValueError("`params` have no quantized weight; give those of a quantized network.")
    register_with_flax()

    def unpack(path: Any, leaf: Any) -> Any:
        return of_stored(leaf, join(path)) if is_stored(leaf) else leaf

    return jax.tree.map_with_path(unpack, params, is_leaf=is_weight)


def pack_model(model: Any, params: Any = None) -> Any:
    """Deploys a model that was trained in few bits: its weights become packed codes.

    Args:
        model: what `quantize` made of a module, a `PretrainedNetwork`, or a float function.
        params: its trained variables; none for a module of nnx or equinox, which holds its own.

    Returns:
        A `PretrainedNetwork`, of the same class if `model` is one, with the trained outputs.

    Example:
        >>> import flax.linen as nn
        >>> model, x = gossamer.quantize(nn.Dense(32)), jnp.ones((2, 64))
        >>> variables = model.init(jax.random.key(0), x)  # train them as usual
        >>> small = gossamer.pack_model(model, variables)
        >>> small.apply(small.params, x).shape
        (2, 32)
        >>> small.save("small.safetensors")
    """
    is_network = isinstance(model, PretrainedNetwork)
    function = model.function if is_network else as_function(model)
    if params is None and isinstance(function, ModuleFunction) and not is_network:
        params = function.library.take_arrays(function.module)
    if not has_weights(params):
        raise ValueError(
            "`params` have no quantized weight; give the variables that were trained, or a module "
            "from `quantize(module).init(x)`."
        )
    warn_without_native_kernels()

    def pack(path: Any, leaf: Any) -> Any:
        if not is_trainable(leaf):
            return as_stored(leaf)
        if not all(jnp.isfinite(x).all() for x in jax.tree.leaves(leaf)):
            raise ValueError(f"{join(path)} is not finite; train with a lower learning rate.")
        return weights.for_inference(leaf.round(), join(path))

    packed = describe(function, jax.tree.map_with_path(pack, params, is_leaf=is_weight))
    if not is_network:
        return packed
    report = dataclasses.replace(packed.report, logits=model.report.logits)
    return dataclasses.replace(model, params=packed.params, report=report)
