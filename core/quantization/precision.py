"""Float matmuls of a quantized model, in the precision that the model asked for.

Scales are float32, and so is whatever is dequantized. An accelerator multiplies that at half the
rate of bfloat16, so a model in bfloat16 gets its own dtype back there. A CPU gains nothing by it,
and keeps float32. So does a model in float16, whose range is too small for gradients times scales.
"""

from collections.abc import Callable
from typing import Any

import jax
import jax.numpy as jnp

Bilinear = Callable[[jax.Array, jax.Array], jax.Array]


def choose_by_dtype(dtype: Any, *, precise: Bilinear, fast: Bilinear) -> Bilinear:
    """Returns a function that is `fast` for a bfloat16 model on an accelerator, else `precise`."""
    if dtype != jnp.bfloat16:
        return precise
    return lambda x, weight: jax.lax.platform_dependent(x, weight, cpu=precise, default=fast)


def in_model_dtype(product: Bilinear, dtype: Any) -> Bilinear:
    """Casts a matmul's operands to `dtype` where that is faster; the result keeps its dtype."""

    def multiply_in_dtype(x: jax.Array, weight: jax.Array) -> jax.Array:
        y = product(x.astype(dtype), weight.astype(dtype))
        return y.astype(jnp.result_type(x, weight))

    return choose_by_dtype(dtype, precise=product, fast=multiply_in_dtype)
