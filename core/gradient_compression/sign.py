"""One-bit gradient compression: signs with a common magnitude.

A learner sends the signs of u, eight in a byte, and the mean magnitude |u|, one for each array; all
learners average mean|u_i| sign(u_i).  What is sent grows with the number of learners.

References:
    F. Seide et al., "1-Bit Stochastic Gradient Descent and its Application to Data-Parallel
        Distributed Training of Speech DNNs", 2014, Interspeech.
    S. P. Karimireddy et al., "Error Feedback Fixes SignSGD and other Gradient Compression Schemes",
        2019, arXiv:1901.09847 (the magnitude).
"""

import functools

import jax
import jax.numpy as jnp

from ..jax_tools import trees
from ..jax_tools.accelerators import precise
from ..replicas import buckets, collectives
from .compressor import Compressor, Reduced


def sign_compressor() -> Compressor:
    """A compressor that sends the sign of each element, and the mean magnitude of each array.

    An element takes one bit at any rate above 1.

    Example:
        >>> from gossamer.core.gradient_compression import sign_compressor
        >>> from gossamer.core.gradient_compression.error_feedback import error_feedback
        >>> optimizer = optax.chain(error_feedback(sign_compressor(), 32), optax.sgd(0.1))
    """

    def reduce(arrays, rates, memory, step, axis_name):
        del rates, step
        trees.refuse_complex(arrays, "`sign_compressor`")
        magnitudes = [jnp.mean(jnp.abs(x)) for x in arrays]
        bits = [jnp.packbits(x.reshape(-1) >= 0) for x in arrays]
        rest = [
            x - jnp.where(x >= 0, magnitude, -magnitude)
            for x, magnitude in zip(arrays, magnitudes, strict=True)
        ]
        gather = functools.partial(collectives.all_gather, axis_name=axis_name)
        all_bits, all_magnitudes = buckets.map_packed(gather, (bits, magnitudes), axis_name)
        mean = list(map(_decode, all_bits, all_magnitudes, arrays))
        return Reduced(mean, rest, memory)

    def traffic(arrays, rates, num_learners):
        del rates
        return (num_learners - 1.0) * sum(-(-x.size // 8) + 4 for x in arrays)

    return Compressor(lambda arrays, rates: (), reduce, traffic)


@precise
def _decode(bits: jax.Array, magnitudes: jax.Array, like: jax.Array) -> jax.Array:
    """The mean over the learners of their signs [n, bytes] times their magnitudes [n]."""
    positive = jnp.unpackbits(bits, axis=1, count=like.size)
    signs = 2 * positive.astype(magnitudes.dtype) - 1
    return (magnitudes @ signs / len(magnitudes)).reshape(like.shape)
