"""What a run trains of Whisper: all weights, or low-rank adapters on a frozen 4-bit base.

With a policy the base's activations have 4 bits too.  They are smoothed and rotated as its weights
are, which leaves them nearly normal, and each frame or token has a clip of its own.  The result
keeps a fraction of what training changed (weight interpolation), which forgets less.

References:
    T. Dettmers et al., "QLoRA: Efficient Finetuning of Quantized LLMs", 2023, arXiv:2305.14314.
    M. Wortsman et al., "Robust fine-tuning of zero-shot models", 2021, arXiv:2109.01903.
"""

import dataclasses
import re
from collections.abc import Callable
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np

from ....core.quantization import CHANNEL, deployed, max_abs, sawb
from ...hub import whisper
from .token_loss import Apply

Params = dict[str, Any]
_LINEAR = re.compile(r"(.*\.layers\..*(?:_proj|fc\d))\.weight")
_SINUSOIDS = "encoder.embed_positions.weight"
_ACTIVATIONS = {"int4_paper": sawb(4, CHANNEL), "int4_max": max_abs(4, CHANNEL)}


class Trainables(NamedTuple):
    """The parameters of a run, and the network as their function."""

    params: Params
    apply: Apply
    merge: Callable[[Params], Params]  # to all weights of Whisper, in float32


def all_weights(params: Params) -> Trainables:
    """Trains every parameter but the encoder's fixed positions."""
    fixed = {_SINUSOIDS: params[_SINUSOIDS]}
    return Trainables(
        {name: x for name, x in params.items() if name not in fixed},
        lambda trained, *inputs: whisper.apply(fixed | trained, *inputs),
        lambda trained: fixed | trained,
    )


def adapters(base: Params, rank: int, seed: int) -> Trainables:
    """Sets up low-rank adapters (LoRA) on the frozen, quantized Whisper parameters `base`.

    Each linear layer's weight W acts as W + B A, with A ``[rank, in]`` random and B ``[out, rank]``
    zero, so that training starts from the base model. Returns these factors, the network as their
    function, and a function that merges them into float weights.
    """
    random, params = np.random.default_rng(seed), {}
    for layer in (match[1] for match in map(_LINEAR.fullmatch, sorted(base)) if match):
        outputs, inputs = base[f"{layer}.weight"].shape
        params[f"{layer}.lora_A"] = random.uniform(-1, 1, (rank, inputs)) / inputs**0.5
        params[f"{layer}.lora_B"] = np.zeros((outputs, rank))

    def apply(trained: Params, *inputs: jax.Array) -> jax.Array:
        # Behind the barrier, XLA does not unpack constant codes while it compiles.
        return deployed(whisper.apply)(jax.lax.optimization_barrier(base) | trained, *inputs)

    def merge(trained: Params) -> Params:
        merged = {name: np.array(_dequantize(x)) for name, x in base.items()}
        for layer in (name.removesuffix(".lora_A") for name in trained if name.endswith("A")):
            lora_a, lora_b = (np.asarray(trained[f"{layer}.lora_{part}"]) for part in "AB")
            merged[f"{layer}.weight"] += lora_b @ lora_a
        return merged

    return Trainables({name: x.astype(np.float32) for name, x in params.items()}, apply, merge)


def with_activations(base: Params, policy: str) -> Params:
    """Quantized parameters whose linear layers round their inputs to 4 bits."""
    changes = {"activation": _ACTIVATIONS[policy]}
    return {
        name: dataclasses.replace(x, **changes) if _LINEAR.fullmatch(name) else x
        for name, x in base.items()
    }


def interpolate(start: Params, trained: Params, fraction: float) -> Params:
    """Parameters whose weights keep `fraction` of the change from `start` to `trained`.

    Of an adapter B A only B is scaled. It starts at zero, so this scales the product.
    """
    trained = jax.device_get(trained)
    return {
        name: x if name.endswith("lora_A") else start[name] + fraction * (x - start[name])
        for name, x in trained.items()
    }


_dequantize = jax.jit(deployed(lambda weight: jnp.asarray(weight, jnp.float32) * 1))
