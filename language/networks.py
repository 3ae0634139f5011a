"""The Transformer encoder with a classification head, and its layers, which translators share.

Every dense layer can be tapped (see `gossamer.core.attribution.kronecker`): its inputs are sown
into the collection "inputs", and the collection "taps" is added to its outputs.

The encoder is that of BERT: embeddings of tokens and positions, then layers of self-attention and
a feed-forward network, each followed by a residual sum and layer normalization.  A text is the mean
of its hidden states, and its logits are a linear function of that.  The same module is the small
model that is trained from scratch and the encoder of BERT's family, whose weights `hub` loads.
The classifiers of that family read the first token instead of the mean.

References:
    A. Vaswani et al., "Attention Is All You Need", 2017, arXiv:1706.03762.
    J. Devlin et al., "BERT: Pre-training of Deep Bidirectional Transformers for Language
        Understanding", 2018, arXiv:1810.04805.
    W. Wang et al., "MiniLM: Deep Self-Attention Distillation for Task-Agnostic Compression of
        Pre-Trained Transformers", 2020, arXiv:2002.10957.
"""

import dataclasses
import functools
from collections.abc import Callable, Mapping
from typing import Any, NamedTuple

import flax.linen as nn
import jax
import jax.numpy as jnp
from jax.typing import DTypeLike

from ..core.layers.attention import attend
from ..core.layers.mixed_precision import add_bias, cast
from ..core.quantization.tensor import dequantized_matmul
from .config import EncoderConfig

EPSILON = 1e-12  # of layer normalization, as in BERT


class KeysValues(NamedTuple):
    """Keys and values, split into heads."""

    keys: jax.Array  # [..., K, heads, size / heads]
    values: jax.Array  # [..., K, heads, size / heads]


class Dense(nn.Module):
    """A linear layer that can be tapped."""

    size: int
    dtype: DTypeLike | None = None  # of the matmul and the outputs

    @nn.compact
    def __call__(self, x: jax.Array) -> jax.Array:
        """[..., in] -> [..., size]."""
        kernel = self.param("kernel", nn.initializers.lecun_normal(), (x.shape[-1], self.size))
        bias = self.param("bias", nn.initializers.zeros, (self.size,))
        self.sow("inputs", "x", x)
        outputs = dequantized_matmul(cast(x, self.dtype), cast(kernel, self.dtype))
        outputs = add_bias(outputs, bias, self.dtype)
        if self.has_variable("taps", "y"):
            outputs = outputs + self.get_variable("taps", "y")
        return outputs


class Attention(nn.Module):
    """Multi-head attention; keys and values are projected separately, so they can be cached."""

    size: int  # of inputs and outputs, a multiple of `heads`
    heads: int
    dtype: DTypeLike | None = None  # of matmuls and activations; the softmax is in float32

    def setup(self):
        """See `flax.linen.Module.setup`."""
        self.query = Dense(self.size, self.dtype)
        self.key = Dense(self.size, self.dtype)
        self.value = Dense(self.size, self.dtype)
        self.output = Dense(self.size, self.dtype)

    def project(self, x: jax.Array) -> KeysValues:
        """Keys and values of what is attended to, [..., K, size]."""
        return KeysValues(self._by_heads(self.key(x)), self._by_heads(self.value(x)))

    def __call__(self, x: jax.Array, to: KeysValues, visible: jax.Array) -> jax.Array:
        """Attends from `x` [..., Q, size] to a result of `project`; returns [..., Q, size].

        `visible` is the attention mask, [..., Q or 1, K] bool.
        """
        return self.output(attend(self._by_heads(self.query(x)), *to, visible))

    def _by_heads(self, x: jax.Array) -> jax.Array:
        return x.reshape(*x.shape[:-1], self.heads, -1)


class FeedForward(nn.Module):
    """Two linear layers with an activation between them."""

    size: int  # of inputs and outputs
    hidden: int  # size between the layers
    activation: Callable[[jax.Array], jax.Array]  # element by element
    dtype: DTypeLike | None = None  # of matmuls and activations

    @nn.compact
    def __call__(self, x: jax.Array) -> jax.Array:
        """[..., size] -> [..., size]."""
        wide = self.activation(Dense(self.hidden, self.dtype, name="expand")(x))
        return Dense(self.size, self.dtype, name="contract")(wide)


def exact_gelu(x: jax.Array) -> jax.Array:
    """GELU without the tanh approximation: x Phi(x)."""
    return nn.gelu(x, approximate=False)


class EncoderLayer(nn.Module):
    """Self-attention and a feed-forward network."""

    size: int  # of hidden states, a multiple of `heads`
    heads: int
    hidden: int  # size inside the feed-forward network
    dropout: float = 0.0  # after each of the two
    activation: Callable[[jax.Array], jax.Array] = exact_gelu  # of the feed-forward network
    epsilon: float = dataclasses.field(default=EPSILON, kw_only=True)
    dtype: DTypeLike | None = dataclasses.field(default=None, kw_only=True)  # of activations

    @nn.compact
    def __call__(self, x: jax.Array, valid: jax.Array, *, deterministic: bool = True) -> jax.Array:
        """Maps states [..., T, size]; `valid` is the mask of keys, [..., T] or [..., T, T]."""
        visible = valid if valid.ndim == x.ndim else valid[..., None, :]
        drop = nn.Dropout(self.dropout, deterministic=deterministic)
        attention = Attention(self.size, self.heads, self.dtype)
        feed_forward = FeedForward(self.size, self.hidden, self.activation, self.dtype)
        # Their layers are this layer's own: "query" stands beside "expand", as in BERT.
        nn.share_scope(self, attention)
        nn.share_scope(self, feed_forward)
        mixed = drop(attention(x, attention.project(x), visible))
        norm = functools.partial(nn.LayerNorm, epsilon=self.epsilon, dtype=self.dtype)
        x = norm(name="attention_norm")(x + mixed)
        return norm(name="output_norm")(x + drop(feed_forward(x)))


class Encoder(nn.Module):
    """Hidden states of texts."""

    config: EncoderConfig
    vocabulary_size: int
    num_segments: int = dataclasses.field(default=0, kw_only=True)  # with embeddings of their own
    epsilon: float = dataclasses.field(default=EPSILON, kw_only=True)

    @nn.compact
    def __call__(
        self,
        ids: jax.Array,
        *,
        deterministic: bool = True,
        positions: jax.Array | None = None,
        segments: jax.Array | None = None,
    ) -> jax.Array:
        """[..., T] int, 0 for padding, to [..., T, size].

        With `positions` [..., T] a row packs several texts, which do not see each other: one
        begins at every position 0, which is also that of padding.  `segments` [..., T] is 1 in the
        second text of a pair.
        """
        config, initial = self.config, nn.initializers.normal(0.05)
        tokens = self.param("tokens", initial, (self.vocabulary_size, config.size))[ids]
        table = self.param("positions", initial, (config.max_length, config.size))
        if positions is None:
            x, valid = tokens + jnp.broadcast_to(table[: ids.shape[-1]], tokens.shape), ids > 0
        else:
            texts = jnp.cumsum(positions == 0, axis=-1)
            x, valid = tokens + table[positions], texts[..., None] == texts[..., None, :]
        if self.num_segments:
            kinds = self.param("segments", initial, (self.num_segments, config.size))
            x = x + kinds[jnp.zeros_like(ids) if segments is None else segments]
        x = nn.LayerNorm(epsilon=self.epsilon, name="norm")(x)
        x = nn.Dropout(config.dropout, deterministic=deterministic)(x)
        for number in range(config.layers):
            sizes = config.size, config.heads, config.hidden, config.dropout
            layer = EncoderLayer(*sizes, epsilon=self.epsilon, name=f"layer_{number}")
            x = layer(x, valid, deterministic=deterministic)
        return x


class Classifier(nn.Module):
    """Logits of classes, from the mean hidden state of a text.

    Example:
        >>> from gossamer.language.config import EncoderConfig
        >>> from gossamer.language.networks import Classifier
        >>> model = Classifier(EncoderConfig(layers=1, size=8, heads=2), 100, 2)
        >>> params = model.init(jax.random.key(0), jnp.ones((3, 5), jnp.int32))["params"]
        >>> model.apply({"params": params}, jnp.ones((3, 5), jnp.int32)).shape
        (3, 2)
    """

    config: EncoderConfig  # sizes and regularization of the encoder
    vocabulary_size: int  # number of tokens, [PAD] (0) included
    num_classes: int

    def setup(self):
        """See `flax.linen.Module.setup`."""
        self.encoder = Encoder(self.config, self.vocabulary_size)
        self.head = Dense(self.num_classes)

    def __call__(self, ids: jax.Array, *, deterministic: bool = True) -> jax.Array:
        """[..., T] int, 0 for padding, to logits [..., num_classes]."""
        return self.head(self.features(ids, deterministic=deterministic))

    def features(self, ids: jax.Array, *, deterministic: bool = True) -> jax.Array:
        """The input of the last layer, [..., size]."""
        return pool(self.encoder(ids, deterministic=deterministic), ids)


class FirstTokenClassifier(nn.Module):
    """The classifiers of BERT's family: two dense layers on the state of a text's first token."""

    config: EncoderConfig
    vocabulary_size: int
    num_classes: int
    num_segments: int
    epsilon: float
    activation: str  # between the two layers: "tanh" or "relu"

    @nn.compact
    def __call__(self, rows: Mapping[str, Any], *, deterministic: bool = True) -> jax.Array:
        """Logits [..., T, classes] of "ids", "positions" and "segments" [..., T], see `Encoder`.

        Every token gets logits, so that rows may pack any number of texts.
        """
        options: dict[str, Any] = {"num_segments": self.num_segments, "epsilon": self.epsilon}
        states = Encoder(self.config, self.vocabulary_size, **options, name="encoder")(
            rows["ids"],
            deterministic=deterministic,
            positions=rows["positions"],
            segments=rows["segments"],
        )
        pooled = getattr(nn, self.activation)(Dense(self.config.size, name="pooler")(states))
        pooled = nn.Dropout(self.config.dropout, deterministic=deterministic)(pooled)
        return Dense(self.num_classes, name="head")(pooled)


def pool(states: jax.Array, ids: jax.Array) -> jax.Array:
    """The mean of hidden states [..., T, size] over the tokens of a text, [..., size]."""
    valid = jnp.broadcast_to((ids > 0)[..., None], states.shape)
    total = jnp.maximum(jnp.sum(ids > 0, -1, keepdims=True), 1)
    summed = jnp.sum(states, -2, where=valid)
    return summed / jnp.broadcast_to(total, summed.shape)
