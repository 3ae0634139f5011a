"""A language model of labels: an embedding, long short-term memory layers, a linear output.

    log P(y_1 ... y_U) = sum_u log softmax(logits_{u-1})[y_u],    logits_u = lm(blank, y_1 .. y_u)

The transducer's blank (index 0) starts a sequence; its logit is unused and only keeps the indices
aligned. A density ratio takes two such models: one of the recognizer's training transcripts, one of
more text.

A `policy` chooses the quantizer of each weight and activation; None means float.

References:
    Saon, Tueske, Bolanos, Kingsbury, Advancing RNN transducer technology for speech recognition,
    2021, arXiv:2103.09935.
    Fasoli et al., Accelerating inference and language model fusion of recurrent neural network
    transducers via end-to-end 4-bit quantization, 2022, arXiv:2206.07882.
"""

import dataclasses
from collections.abc import Mapping
from typing import ClassVar

import flax.linen as nn
import jax
import jax.numpy as jnp
from jax.typing import DTypeLike

from ...core.layers.mixed_precision import widen
from ...core.layers.recurrence import LSTMState
from ...core.quantization.policy import Policy
from ..config.language_model import LanguageModelConfig
from . import layers
from .bound_aware import quantize_before_dropout
from .layers import Dense, Embedding
from .lstm import LSTM
from .policies import LSTM_POLICIES

State = tuple[LSTMState, ...]  # of each layer, both parts [batch, size]


class LanguageModel(nn.Module):
    """The papers' LSTM language model, as a Flax Linen module.

    It returns the logits of the next label after each prefix. For fusion in `beam_search`, pass
    ``model.bind(params)`` to `shallow_fusion` or `density_ratio`.

    Attributes:
        config: sizes and dropout rate; `LanguageModelConfig.preset` has the papers'.
        vocabulary_size: number of labels, the blank (index 0) included.
        policy: set by `quantize`, which quantizes the weights too; leave it out. For the papers'
            4-bit training, call ``gossamer.quantize(model, "int4_bac")``.
        dtype: precision of matmuls and activations, such as ``jnp.bfloat16``; by default that of
            the inputs and parameters. Parameters, LSTM states and all outputs stay in float32.

    Example:
        >>> from gossamer.speech import LanguageModel, LanguageModelConfig
        >>> model = LanguageModel(LanguageModelConfig(size=16, embedding_size=8), 29)
        >>> labels = jnp.zeros((2, 5), jnp.int32)
        >>> params = model.init(jax.random.key(0), labels)
        >>> model.apply(params, labels).shape
        (2, 6, 29)
    """

    config: LanguageModelConfig
    vocabulary_size: int
    policy: Policy | None = None
    dtype: DTypeLike | None = dataclasses.field(default=None, kw_only=True)

    named_policies: ClassVar[Mapping[str, Policy]] = LSTM_POLICIES
    """The policies that `quantize` accepts by name, which the layers apply themselves."""

    def setup(self):
        """See `flax.linen.Module.setup`."""
        layers.check_policy(self.policy)
        config = self.config
        self.embedding = Embedding(self.vocabulary_size, config.embedding_size, self.dtype)
        self.lstm_layers = [
            LSTM(
                config.size,
                policy=self.policy,
                # Quantized hidden states pass only from one LSTM to the next.
                returns_codes=layer < config.layers,
                dtype=self.dtype,
                name=f"layer_{layer}",
            )
            for layer in range(1, config.layers + 1)
        ]
        self.output = Dense(self.vocabulary_size, self.policy, self.dtype)

    def __call__(self, labels: jax.Array, *, deterministic: bool = True) -> jax.Array:
        """Runs over whole sequences.

        Args:
            labels: ``[batch, U]``, without the start symbol.
            deterministic: turns dropout off; otherwise a ``dropout`` random key is needed.

        Returns:
            Logits ``[batch, U + 1, vocabulary]``: entry u has seen u labels.
        """
        hidden = self.embedding(jnp.pad(labels, ((0, 0), (1, 0))))  # the blank is the start
        next_layers = [*self.lstm_layers[1:], self.output]
        for lstm, next_layer in zip(self.lstm_layers, next_layers, strict=True):
            hidden, _ = lstm(hidden)
            # A fixed clipping threshold holds only before dropout has scaled the values up.
            hidden = quantize_before_dropout(self.policy, next_layer, hidden)
            hidden = layers.dropout(self, hidden, self.config.dropout, deterministic=deterministic)
        return widen(self.output(hidden))

    def survey(self, labels: jax.Array) -> None:
        """Runs every layer on ``[batch, U]`` labels, to calibrate the activation quantizers."""
        self(labels)

    def step(self, tokens: jax.Array, state: State) -> tuple[jax.Array, State]:
        """Advances by one label.

        Args:
            tokens: ``[batch]``, the last label of each sequence, the blank at the start.
            state: ``initial_state`` or what the previous step returned.

        Returns:
            Logits of the next label ``[batch, vocabulary]`` and the next state.
        """
        hidden = self.embedding(tokens)
        states = []
        for lstm, (h, c) in zip(self.lstm_layers, state, strict=True):
            # A decoder keeps [batch, size] to select rows; the layer needs an axis of 1 direction.
            hidden, (h, c) = lstm.step(hidden, (h[None], c[None]))
            states.append((h[0], c[0]))
        return widen(self.output(hidden)), tuple(states)

    def initial_state(self, batch: int) -> State:
        """The state before the start symbol."""
        zeros = jnp.zeros((batch, self.config.size))
        return ((zeros, zeros),) * self.config.layers
