"""The encoder-decoder Transformer.

    encoder layer    x <- norm(x + attention(x)),   x <- norm(x + feed_forward(x))
    decoder layer    the same with causal self-attention, and between the two
                     x <- norm(x + attention(memory))
    logits           x E^T, with E the embeddings of both sides, which the inputs take
                     times sqrt(size), plus sines and cosines of the position

The decoder's layers run over whole texts in training, and in decoding over one token at a time,
with the keys and values of earlier tokens in a cache: the same code, so that both give the same.

References:
    A. Vaswani et al., "Attention Is All You Need", 2017, arXiv:1706.03762 (sections 3.1 to 3.5).
"""

import dataclasses
from typing import NamedTuple

import flax.linen as nn
import jax
import jax.numpy as jnp
import numpy as np
from jax.typing import DTypeLike

from ...core.layers.mixed_precision import cast, widen
from ..networks import EPSILON, Attention, EncoderLayer, FeedForward, KeysValues
from .byte_pairs import PAD, START
from .config import TransformerConfig


class Memory(NamedTuple):
    """The encoded source, projected for cross-attention."""

    layers: tuple[KeysValues, ...]  # of each decoder layer, [batch, S, heads, size / heads]
    valid: jax.Array  # [batch, S] bool


Cache = tuple[KeysValues, ...]  # of each decoder layer, [batch, T, heads, size / heads]


class DecoderLayer(nn.Module):
    """Causal self-attention, cross-attention, and a feed-forward network."""

    config: TransformerConfig
    dtype: DTypeLike | None = None  # of matmuls and activations

    def setup(self):
        """See `flax.linen.Module.setup`."""
        config = self.config
        self.attention = Attention(config.size, config.heads, self.dtype)
        self.source_attention = Attention(config.size, config.heads, self.dtype)
        self.feed_forward = FeedForward(config.size, config.hidden, nn.relu, self.dtype)
        self.attention_norm, self.source_norm, self.output_norm = (
            nn.LayerNorm(epsilon=EPSILON, dtype=self.dtype) for _ in range(3)
        )
        self.drop = nn.Dropout(config.dropout)

    def project(self, memory: jax.Array) -> KeysValues:
        """Keys and values of the source, [..., S, size]."""
        return self.source_attention.project(memory)

    def __call__(
        self,
        x: jax.Array,
        source: KeysValues,
        valid: jax.Array,
        cache: KeysValues | None = None,
        position: jax.Array | int = 0,
        *,
        deterministic: bool = True,
    ) -> tuple[jax.Array, KeysValues]:
        """Runs over texts from their beginning, or continues from a cache.

        Args:
            x: [batch, Q, size].
            source: result of `project`.
            valid: [batch, S] bool, the valid source positions.
            cache: keys and values of T positions, of which those before `position` are valid.
            position: where in the text `x` begins.
            deterministic: turns dropout off.

        Returns:
            [batch, Q, size], and the cache with the new positions in it.
        """

        def drop(y):
            return self.drop(y, deterministic=deterministic)

        keys_values = self.attention.project(x)
        if cache is not None:
            keys_values = jax.tree.map(
                lambda old, new: jax.lax.dynamic_update_slice_in_dim(old, new, position, axis=1),
                cache,
                keys_values,
            )
        written = position + jnp.arange(x.shape[1])[:, None]
        visible = jnp.arange(keys_values.keys.shape[1])[None] <= written
        x = self.attention_norm(x + drop(self.attention(x, keys_values, visible[None])))
        x = self.source_norm(x + drop(self.source_attention(x, source, valid[:, None])))
        return self.output_norm(x + drop(self.feed_forward(x))), keys_values


class Transformer(nn.Module):
    """Logits of each token of a translation, from the source and the tokens before it.

    With a `dtype` such as ``jnp.bfloat16``, matmuls and activations use that precision. Parameters,
    the softmax, the statistics of layer normalization and the logits stay in float32.

    Example:
        >>> from gossamer.language.translation.config import TransformerConfig
        >>> from gossamer.language.translation.transformer import Transformer
        >>> model = Transformer(TransformerConfig(layers=1, size=8, heads=2), 100)
        >>> source, target = jnp.ones((3, 5), jnp.int32), jnp.ones((3, 7), jnp.int32)
        >>> params = model.init(jax.random.key(0), source, target)
        >>> model.apply(params, source, target).shape
        (3, 7, 100)
    """

    config: TransformerConfig  # sizes and regularization
    vocabulary_size: int  # number of tokens of both languages together
    dtype: DTypeLike | None = dataclasses.field(default=None, kw_only=True)

    def setup(self):
        """See `flax.linen.Module.setup`."""
        config = self.config
        initial = nn.initializers.normal(config.size**-0.5)
        self.tokens = self.param("tokens", initial, (self.vocabulary_size, config.size))
        self.encoder = [
            EncoderLayer(
                config.size, config.heads, config.hidden, config.dropout, nn.relu, dtype=self.dtype
            )
            for _ in range(config.layers)
        ]
        self.decoder = [DecoderLayer(config, self.dtype) for _ in range(config.layers)]
        self.drop = nn.Dropout(config.dropout)

    def __call__(
        self, source: jax.Array, target: jax.Array, *, deterministic: bool = True
    ) -> jax.Array:
        """Logits of whole translations.

        Args:
            source: [batch, S] int, padded with `PAD`.
            target: [batch, T] int, padded with `PAD`.
            deterministic: turns dropout off; otherwise a ``dropout`` random key is needed.

        Returns:
            [batch, T, vocabulary_size], at ``t`` the logits for ``target[:, t]`` given the tokens
            before it.
        """
        memory = self.read(source, deterministic=deterministic)
        earlier = jnp.pad(target[:, :-1], ((0, 0), (1, 0)), constant_values=START)
        return self.write(earlier, memory, deterministic=deterministic)[0]

    def read(self, source: jax.Array, *, deterministic: bool = True) -> Memory:
        """Runs the encoder over source texts [batch, S]."""
        valid = source != PAD
        x = self._embed(source, 0, deterministic)
        for layer in self.encoder:
            x = layer(x, valid, deterministic=deterministic)
        return Memory(tuple(layer.project(x) for layer in self.decoder), valid)

    def write(
        self,
        tokens: jax.Array,
        memory: Memory,
        cache: Cache | None = None,
        position: jax.Array | int = 0,
        *,
        deterministic: bool = True,
    ) -> tuple[jax.Array, Cache]:
        """Runs the decoder over tokens, each of which sees those before it.

        Args:
            tokens: [batch, Q] int, `START` the first of a text.
            memory: result of `read`.
            cache: earlier keys and values, from `empty_cache` with this model's `dtype`; None at
                the beginning of a text.
            position: where in the text `tokens` begin.
            deterministic: turns dropout off.

        Returns:
            Logits of the tokens that follow, [batch, Q, vocabulary_size], and the cache.
        """
        x = self._embed(tokens, position, deterministic)
        caches = []
        for number, layer in enumerate(self.decoder):
            old = None if cache is None else cache[number]
            x, new = layer(
                x, memory.layers[number], memory.valid, old, position, deterministic=deterministic
            )
            caches.append(new)
        return widen(x @ cast(self.tokens, self.dtype).T), tuple(caches)

    def _embed(
        self, tokens: jax.Array, position: jax.Array | int, deterministic: bool
    ) -> jax.Array:
        """Embeds tokens [batch, T] whose first one is at `position`: [batch, T, size].

        The embeddings are scaled by sqrt(size), and get sinusoids of their positions and dropout.
        """
        size = self.config.size
        x = self.tokens[tokens] * size**0.5
        places = sinusoids(position + jnp.arange(tokens.shape[-1]), size)
        x = cast(x + jnp.broadcast_to(places, x.shape), self.dtype)
        return self.drop(x, deterministic=deterministic)


def sinusoids(positions: jax.Array, size: int) -> jax.Array:
    """[T, size] sines, then cosines of positions [T], at wavelengths from 2 pi to 10,000 * 2 pi.

    The paper interleaves them, which only permutes the elements.
    """
    rates = 10_000.0 ** (-np.arange(0, size, 2) / size)
    angles = positions[:, None] * jnp.asarray(rates, jnp.float32)[None]
    return jnp.concatenate([jnp.sin(angles), jnp.cos(angles)], axis=-1)


def empty_cache(
    config: TransformerConfig, batch: int, length: int, dtype: DTypeLike | None = None
) -> Cache:
    """Room for `length` tokens of `batch` translations."""
    zeros = jnp.zeros((batch, length, config.heads, config.size // config.heads), dtype)
    return tuple(KeysValues(zeros, zeros) for _ in range(config.layers))
