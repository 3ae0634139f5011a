"""The argument `dtype` of our layers: the precision of their matmuls and activations.

As in Flax, parameters stay in float32, and a layer casts them and its inputs where it uses them.
None casts nothing. Quantized operands keep their exact integer matmul, so `dtype` applies to its
result and, on an accelerator, to the matmuls of its gradient.
"""

import jax
import jax.numpy as jnp
from jax.typing import DTypeLike

from ..quantization.tensor import Quantized, Tensor, mark, unmarked_matmul


def cast[T: Tensor](x: T, dtype: DTypeLike | None) -> T | jax.Array:
    """Casts a float array to `dtype`; returns a quantized tensor as it is."""
    if dtype is None or isinstance(x, Quantized):
        return x
    if not jnp.issubdtype(dtype, jnp.floating):
        raise ValueError(
            f"`dtype` must be a floating-point type such as jnp.bfloat16, got {jnp.dtype(dtype)}. "
            "For integer matmuls, use `gossamer.quantize`."
        )
    return jnp.asarray(x, dtype)


def widen(x: jax.Array) -> jax.Array:
    """Casts half precision to float32, the dtype of a model's outputs and so of its loss."""
    return x.astype(jnp.promote_types(x.dtype, jnp.float32))


def multiply(x: Tensor, weight: Tensor, dtype: DTypeLike | None, *, name: str) -> jax.Array:
    """Computes ``x @ weight`` as `tensor.matmul` does, with its float operands in `dtype`."""
    x, weight = cast(x, dtype), cast(weight, dtype)
    is_quantized = isinstance(x, Quantized) or isinstance(weight, Quantized)
    dtype_of_dequantized = jnp.dtype(dtype) if is_quantized and dtype is not None else None
    with mark(name, weight, x):
        return unmarked_matmul(x, weight, dtype_of_dequantized)


def add_bias(x: jax.Array, bias: jax.Array, dtype: DTypeLike | None) -> jax.Array:
    """Adds a bias to the last axes of `x`, and returns the sum in `dtype`."""
    # The bias is not cast: a CPU would then sum its gradient over the batch in half precision.
    return cast(x + jnp.expand_dims(bias, range(x.ndim - bias.ndim)), dtype)
