"""Parameters in the form in which a compiled program takes them fastest."""

import hashlib
from collections.abc import Sequence
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np

# Arrays up to this size are four fifths of a quantized MiniLM's, with a twentieth of its bytes.
_SMALL_BYTES = 32 * 1024


class Weights:
    """Parameters on the device as a flat list, which has less call overhead than a pytree.

    Args:
        params: a tree of arrays.
        embeds_small: whether small arrays become constants of the programs. That saves some
            microseconds for each in every call, but other weights cannot share those programs.
    """

    def __init__(self, params: Any, *, embeds_small: bool = False):
        """Puts the parameters on the device, and hashes their types and embedded constants."""
        leaves, self.tree = jax.tree.flatten(params)
        leaves = jax.device_put(leaves)
        self._constants = {
            index: np.asarray(leaf)
            for index, leaf in enumerate(leaves)
            if embeds_small and _is_small(leaf)
        }
        self.leaves = [leaf for index, leaf in enumerate(leaves) if index not in self._constants]
        # Weights with the same digest can share their programs.
        types = [(leaf.shape, str(leaf.dtype)) for leaf in leaves]
        values = b"".join(constant.tobytes() for constant in self._constants.values())
        self.digest = hashlib.sha256(f"{self.tree} {types}".encode() + values).hexdigest()

    def unflatten(self, leaves: Sequence[Any]) -> Any:
        """Rebuilds the parameter pytree inside a jitted function, from `leaves` and constants."""
        # The barrier prevents constant folding, which would change floating-point rounding.
        constants = jax.lax.optimization_barrier(self._constants)  # by their index among all leaves
        passed_leaves = iter(leaves)
        all_leaves = [
            constants[index] if index in constants else next(passed_leaves)
            for index in range(self.tree.num_leaves)
        ]
        return self.tree.unflatten(all_leaves)


def _is_small(array: jax.Array) -> bool:
    """Whether to embed an array as a NumPy constant, which excludes PRNG keys and weak types."""
    is_plain = jnp.issubdtype(array.dtype, jnp.number) and not array.weak_type
    return is_plain and array.nbytes <= _SMALL_BYTES
