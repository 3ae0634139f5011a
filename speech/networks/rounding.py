"""Layerwise post-training quantization of a Whisper encoder, see `gptq`.

One pass processes a few minutes of speech twice: the first half of the batch goes through the float
network, the second through the layers quantized so far.  Each dense layer gets the codes and bias
that bring its outputs for the second half closest to those for the first.
"""

from typing import Any

import flax.linen as nn
import jax
import jax.numpy as jnp
import numpy as np

from ...core.quantization import gptq
from ...core.quantization.policy import Policy, deploy, weight_paths
from ...core.quantization.tensor import matmul
from ...core.runs.progress import Amount
from .whisper import WhisperModel


def round_network(
    model: WhisperModel, params: Any, policy: Policy, features: np.ndarray, paddings: np.ndarray
) -> dict[str, Any]:
    """The variables of the network with that policy: codes, and the clips of activations.

    Args:
        model: the network, without a policy.
        params: its parameters.
        policy: chooses scales and clips.
        features: ``[batch, time, 160]`` of representative recordings.
        paddings: ``[batch, time]``, 1 at padded frames.
    """
    rounded, clips = {}, {}
    quantizers = weight_paths(policy, params)
    valid = paddings == 0

    def round_layer(call: Any, arguments: Any, options: Any, context: Any) -> jax.Array:
        layer = context.module.name
        quantizer, site = quantizers.get(f"{layer}/kernel"), policy.activation(f"{layer}/input")
        if quantizer is None:
            return call(*arguments, **options)
        exact, inputs = (half[valid] for half in np.split(np.asarray(arguments[0]), 2))
        inputs, outputs = jnp.asarray(inputs), call(exact)
        if site is not None:
            clips[layer] = {"input": site.init_activations(inputs)}
            inputs = site.apply(clips[layer]["input"], inputs)
        codes, bias = gptq.round_layer(quantizer, params[layer]["kernel"], inputs, outputs)
        rounded[layer] = {"kernel": codes, "bias": bias}
        halves = np.zeros((2, *valid.shape, len(bias)), np.float32)
        halves[0, valid], halves[1, valid] = outputs, matmul(inputs, codes) + bias[None]
        amount.advance(1)
        return jnp.asarray(halves.reshape(-1, *halves.shape[2:]))

    with Amount(len(quantizers), "layers rounded") as amount, nn.intercept_methods(round_layer):
        model.apply({"params": params}, *(jnp.concatenate([x, x]) for x in (features, paddings)))
    return {"params": deploy(params | rounded), "clips": clips}
