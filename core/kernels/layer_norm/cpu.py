"""The call of the native kernel for layer normalization; see cpp/epilogue.cpp."""

import jax

from ..cpp import calls


def normalize(x: jax.Array, scale: jax.Array, bias: jax.Array, epsilon: jax.Array) -> jax.Array:
    """Normalizes the last axis of a float32 array, multiplies by `scale` and adds `bias`."""
    rows = x.reshape(-1, x.shape[-1])
    return jax.ffi.ffi_call(calls.LAYER_NORM, rows)(rows, scale, bias, epsilon).reshape(x.shape)
