"""A quantized weight as the floats that its codes stand for."""

import dataclasses
from typing import Any

import jax

from ._tracing.stored import all_numbers
from ._tracing.traced import as_stored
from ._tracing.trainable import Recipe, is_trainable


@jax.jit
def as_floats(weight: Any) -> jax.Array:
    """Returns the values of a packed or trainable weight, in the parameter's shape and dtype."""
    if is_trainable(weight) and isinstance(weight.rounding, Recipe):
        # No product takes these codes, so packing them would be in vain.
        unpacked = dataclasses.replace(weight.rounding, packs=False)
        weight = dataclasses.replace(weight, rounding=unpacked)
    stored = as_stored(weight)
    if stored.layout is None:
        raise ValueError(
            "the weights are from a file of release 0.2.0, which does not tell their axes; "
            "quantize the float weights again."
        )
    floats = stored.layout.restore(all_numbers(stored)).reshape(stored.shape).astype(stored.dtype)
    if is_trainable(weight) and any((sharding := jax.typeof(weight.weight).sharding).spec):
        return jax.sharding.reshard(floats, sharding)  # its explicit sharding, which codes lack
    return floats
