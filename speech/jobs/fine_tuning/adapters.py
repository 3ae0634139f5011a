"""Low-rank adapters (LoRA) on frozen, quantized weights.

A weight W acts as W + B A, with A ``[rank, in]`` random and B ``[out, rank]`` zero at first, so
that training starts from the base. The factors of ``LAYER.weight`` are named ``LAYER.lora_A`` and
``LAYER.lora_B``. The result keeps a fraction of what training changed, which forgets less.

References:
    T. Dettmers et al., "QLoRA: Efficient Finetuning of Quantized LLMs", 2023, arXiv:2305.14314.
    M. Wortsman et al., "Robust fine-tuning of zero-shot models", 2021, arXiv:2109.01903.
"""

from collections.abc import Iterable
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np

from ....core.quantization import deployed

Params = dict[str, Any]


def draw(base: Params, names: Iterable[str], rank: int, seed: int) -> Params:
    """Draws the first factors for the weights of `base` that are named."""
    random, factors = np.random.default_rng(seed), {}
    for name in sorted(names):
        outputs, inputs = base[name].shape[:2]
        name_a, name_b = _factor_names(name)
        # B is zero, so that training starts from the base.
        factors[name_a] = random.uniform(-1, 1, (rank, inputs)) / inputs**0.5
        factors[name_b] = np.zeros((outputs, rank))
    return {name: x.astype(np.float32) for name, x in factors.items()}


def merge(base: Params, factors: Params) -> dict[str, np.ndarray]:
    """Returns all weights in float32, each with its adapter added."""
    merged = {}
    for name, weight in base.items():
        merged[name] = np.array(_dequantize(weight))
        name_a, name_b = _factor_names(name)
        if name_a in factors:
            change = np.asarray(factors[name_b]) @ np.asarray(factors[name_a])
            # A convolution of one tap has a third axis.
            merged[name] += change.reshape(weight.shape)
    return merged


def interpolate(start: Params, trained: Params, fraction: float) -> Params:
    """Returns parameters whose weights keep `fraction` of the change from `start` to `trained`.

    Of an adapter B A only B is scaled. It starts at zero, so this scales the product.
    """

    def blend(first: Any, last: Any) -> Any:
        return first + fraction * (last - first)

    trained = jax.device_get(trained)
    return {
        name: x if name.endswith("lora_A") else jax.tree.map(blend, start[name], x)
        for name, x in trained.items()
    }


def _factor_names(weight_name: str) -> tuple[str, str]:
    layer = weight_name.removesuffix(".weight")
    return f"{layer}.lora_A", f"{layer}.lora_B"


_dequantize = jax.jit(deployed(lambda weight: jnp.asarray(weight, jnp.float32) * 1))
