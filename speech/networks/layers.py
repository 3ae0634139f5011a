"""Quantizable dense and embedding layers.

A `Tensor` is a float array or a `Quantized` one: integer codes with a scale. Weights are used as
given, in either form, and multiplied with `tensor.matmul`. A layer only quantizes its activations,
by the quantizer that its `policy` has for each *site*: an activation's path, such as
"output/input". See ``core.quantization.in_layers.sites``.
"""

import math

import flax.linen as nn
import jax
import jax.numpy as jnp
from jax.typing import DTypeLike

from ...core.layers.mixed_precision import add_bias, cast, multiply
from ...core.quantization.in_layers.sites import check_weight, quantize_site, site_name
from ...core.quantization.modules.named_policies import needs_tracing
from ...core.quantization.policy import Policy
from ...core.quantization.tensor import Quantized, Tensor, dequantize, take


class Dense(nn.Module):
    """``x W + b``, like ``flax.linen.Dense``, with a quantized matmul if the policy asks for it.

    Attributes:
        features: size of the outputs.
        policy: rules for the site "input".
        dtype: precision of the matmul and the outputs; see `mixed_precision`.
    """

    features: int
    policy: Policy | None = None
    dtype: DTypeLike | None = None

    @nn.compact
    def __call__(self, x: Tensor) -> jax.Array:
        """``[..., in] -> [..., features]``."""
        x = quantize_site(self, self.policy, "input", x)  # unchanged if the policy has no rule
        shape = (x.shape[-1], self.features)
        kernel = self.param("kernel", nn.initializers.lecun_normal(), shape)
        # Raises if the policy quantizes this weight, but it has arrived in float.
        check_weight(self, self.policy, "kernel", kernel)
        bias = self.param("bias", nn.initializers.zeros, (self.features,))
        product = multiply(x, kernel, self.dtype, name=site_name(self, "kernel"))
        return add_bias(product, bias, self.dtype)


class Embedding(nn.Module):
    """An embedding table like ``flax.linen.Embed``; vectors stay quantized if they share a scale.

    Attributes:
        number: of symbols.
        features: size of a vector.
        dtype: precision of float vectors.
    """

    number: int
    features: int
    dtype: DTypeLike | None = None

    @nn.compact
    def __call__(self, indices: jax.Array) -> Tensor:
        """``[...] -> [..., features]``."""
        initializer = nn.initializers.variance_scaling(1.0, "fan_in", "normal", out_axis=0)
        embedding = self.param("embedding", initializer, (self.number, self.features))
        if isinstance(embedding, Quantized) and embedding.scale.size > 1:
            # The next layer's integer matmul needs a single scale for its whole input.
            embedding = dequantize(embedding)
        # The cast follows the lookup, so that the table's gradient is summed in float32.
        return cast(take(embedding, indices, name=site_name(self, "embedding")), self.dtype)


class LookAhead(nn.Module):
    """Adds future frames to each frame, per channel: y_t = x_t + sum_k w_k x_{t + k}.

    Attributes:
        frames: look-ahead in frames; their weights are initialized to zero.
        dtype: precision of the outputs.

    References:
        Wang et al., Lookahead convolution layer for unidirectional recurrent neural networks,
        ICLR 2016 workshop.
    """

    frames: int
    dtype: DTypeLike | None = None

    @nn.compact
    def __call__(self, x: jax.Array, past: jax.Array, *, is_last: bool) -> tuple[jax.Array, ...]:
        """Computes y_t = x_t + sum_k w_k x_{t + k}, k = 0..frames, for one chunk of a stream.

        The last `frames` frames lack their future, so they are buffered for the next call. With a
        look-ahead of 2, a first chunk of 5 frames gives 3 outputs, and a second one gives 5.

        Args:
            x: ``[batch, time, size]``, zero at padded frames.
            past: ``[batch, 0 or frames, size]``, the buffer from the previous call.
            is_last: pad with zeros and flush the buffer.

        Returns:
            The outputs for the frames of `past` and `x`, without the last `frames` unless
            `is_last`; and the new buffer, ``[batch, frames, size]``.
        """
        initializer = nn.initializers.zeros
        weights = self.param("weights", initializer, (self.frames + 1, x.shape[-1]))
        x = jnp.concatenate([past, x], axis=1)
        waiting = x[:, x.shape[1] - self.frames :]  # frames whose future has not arrived
        if is_last:
            x = jnp.pad(x, ((0, 0), (0, self.frames), (0, 0)))
        num_ready = x.shape[1] - self.frames
        weighted_frames = (
            weights[None, [k]] * x[:, k : k + num_ready] for k in range(self.frames + 1)
        )
        return cast(sum(weighted_frames, start=x[:, :num_ready]), self.dtype), waiting


def check_policy(policy: Policy | None) -> None:
    """Raises `ValueError` for a policy that these layers cannot apply, like `low_bits(4, 4)`.

    `gossamer.quantize` applies such a policy from outside, by tracing the model's matmuls.
    """
    if policy is not None and needs_tracing(policy):
        raise ValueError(
            "a speech model's `policy` cannot have the quantizers of `low_bits`. Create the model "
            "without `policy`, and wrap it: `gossamer.quantize(model, policy)`."
        )


def check_paddings(features: jax.Array, paddings: jax.Array) -> None:
    """Raises `ValueError` for lengths in place of `paddings`."""
    num_frames = features.shape[1]
    if jnp.ndim(paddings) == 1 and len(paddings) != num_frames:
        raise ValueError(
            f"`paddings` must be [batch, time], with 1 at padded frames, got the shape "
            f"{paddings.shape}. From lengths, make `jnp.arange({num_frames}) >= lengths[:, None]`."
        )


def zero_padding(x: jax.Array, paddings: jax.Array) -> jax.Array:
    """Sets padded frames ``[batch, time, ...]`` to zero; `paddings` is ``[batch, time]``."""
    is_valid = (paddings == 0).reshape(paddings.shape + (1,) * (x.ndim - 2))
    return jnp.where(is_valid, x, jnp.zeros((), x.dtype))  # a product would keep NaN


def draw_mask(key: jax.Array, probability: float, shape: tuple[int, ...]) -> jax.Array:
    """A mask equal to that of `jax.random.bernoulli`, faster to compile.

    It is drawn flat: 4-D draws take XLA ten times longer to compile on CPU, several seconds each.
    """
    return jax.random.bernoulli(key, probability, (math.prod(shape),)).reshape(shape)


def dropout(
    module: nn.Module, x: Tensor, rate: float, *, deterministic: bool, by_vector: bool = False
) -> Tensor:
    """Drops elements, or whole vectors ``[size]``; a quantized tensor stays quantized."""
    if deterministic or rate == 0:
        return x
    shape = (*x.shape[:-1], 1) if by_vector else x.shape
    keep = draw_mask(module.make_rng("dropout"), 1 - rate, shape)
    if isinstance(x, Quantized):
        return x.masked(keep, 1 - rate)  # zeroes dropped values, and divides the scale
    return jnp.where(keep, x / (1 - rate), 0)
