"""The LSTM recurrent neural network transducer: encoder, predictor and joiner.

    h = encoder(features)                one vector a frame
    g_u = predictor(blank, y_1 .. y_u)   one vector a label prefix; the blank is the start
    logits[t, u] = W_o tanh(J(A h_t, B g_u))

with ``J`` the sum (additive) or the element-wise product (multiplicative integration, the default
of Saon et al.).  ``encode`` and ``predict`` return their vectors already projected to the joiner's
size, so that the loss, which visits every pair (t, u), repeats only ``join``.  A small linear layer
on the encoder, ``connect``, gives the logits of an auxiliary CTC loss.

Between layers, an activation is a `Tensor`: a float array, or `Quantized` codes with a scale.

References:
    Graves, Sequence transduction with recurrent neural networks, 2012, arXiv:1211.3711.
    Saon, Tueske, Bolanos, Kingsbury, Advancing RNN transducer technology for speech recognition,
    2021, arXiv:2103.09935.
"""

import dataclasses
from collections.abc import Mapping
from typing import ClassVar, NamedTuple

import flax.linen as nn
import jax
import jax.numpy as jnp
from jax.typing import DTypeLike

from ...core.jax_tools.accelerators import unfused
from ...core.layers.mixed_precision import cast, widen
from ...core.layers.recurrence import LSTMState
from ...core.quantization.policy import Policy
from ...core.quantization.tensor import Quantized, Tensor, dequantize, map_codes
from ..config.transducer import TransducerConfig
from . import layers
from .bound_aware import has_bounded_input, quantize_before_dropout
from .layers import Dense, Embedding
from .lstm import LSTM
from .policies import LSTM_POLICIES


class EncoderState(NamedTuple):
    """The state of a unidirectional encoder between two chunks of a recording."""

    layers: tuple[LSTMState, ...]  # of each layer, both parts [1, batch, encoder_size]
    waiting: tuple[jax.Array, ...]  # of each layer, [batch, 0 or lookahead, encoder_size]


class Transducer(nn.Module):
    """The papers' RNN-T, as a Flax Linen module: an LSTM encoder, an LSTM predictor and a joiner.

    Call its parts through ``apply(..., method=...)`` or ``bind``. To train, pass `join` and the
    results of `encode` and `predict` to `joint_transducer_loss`. To decode, pass `predict_step`,
    `join` and `initial_state` to `greedy_decode` or `beam_search`. Dropout needs
    ``deterministic=False`` and the random key "dropout".

    Attributes:
        config: sizes and dropout rates; `TransducerConfig.preset` has the papers'.
        vocabulary_size: number of labels, the blank (index 0) included.
        policy: set by `quantize`, which quantizes the weights too; leave it out. For the papers'
            4-bit training, call ``gossamer.quantize(model, "int4_bac")``.
        dtype: precision of matmuls and activations, such as ``jnp.bfloat16``; by default that of
            the inputs and parameters. Parameters, LSTM states and all outputs stay in float32.
        learned: set by `load_trainable`; leave it out. It holds hashes of the recordings that the
            stored model was trained on, which `save` passes on.

    Example:
        >>> from gossamer.speech import Transducer, TransducerConfig
        >>> model = Transducer(TransducerConfig(encoder_layers=1), vocabulary_size=29)
        >>> features, paddings = jnp.zeros((1, 20, 240)), jnp.zeros((1, 20))
        >>> params = model.init(jax.random.key(0), features, paddings, jnp.zeros((1, 5), jnp.int32))
        >>> encoded, _ = model.apply(params, features, paddings, method="encode")
        >>> encoded.shape
        (1, 20, 256)
    """

    config: TransducerConfig
    vocabulary_size: int
    policy: Policy | None = None
    dtype: DTypeLike | None = dataclasses.field(default=None, kw_only=True)
    learned: str = dataclasses.field(default="", compare=False, repr=False, kw_only=True)

    named_policies: ClassVar[Mapping[str, Policy]] = LSTM_POLICIES
    """The policies that `quantize` accepts by name, which the layers apply themselves."""

    def setup(self):
        """Creates the layers of encoder, predictor and joiner, and the auxiliary CTC output."""
        layers.check_policy(self.policy)
        config = self.config
        self.encoder_layers = [
            LSTM(
                config.encoder_size,
                bidirectional=config.bidirectional,
                dropconnect=config.dropconnect,
                policy=self.policy,
                # Quantized codes pass only from one LSTM straight to the next.
                returns_codes=layer < config.encoder_layers and not config.lookahead,
                dtype=self.dtype,
                name=f"encoder_{layer}",
            )
            for layer in range(1, config.encoder_layers + 1)
        ]
        if config.lookahead and any(
            has_bounded_input(self.policy, lstm) for lstm in self.encoder_layers
        ):
            raise ValueError(
                "`quantize` must not fix the clips of inputs in an encoder with a look-ahead, "
                "whose sums have no bound; choose int4_pact or int4_paper."
            )
        self.lookaheads = [
            layers.LookAhead(config.lookahead, self.dtype, name=f"lookahead_{layer}")
            for layer in range(1, config.encoder_layers + 1)
            if config.lookahead
        ]
        self.encoder_projection = Dense(config.joiner_size, self.policy, self.dtype)
        self.embedding = Embedding(self.vocabulary_size, config.embedding_size, self.dtype)
        self.predictor = LSTM(
            config.predictor_size,
            dropconnect=config.dropconnect,
            policy=self.policy,
            dtype=self.dtype,
        )
        self.predictor_projection = Dense(config.joiner_size, self.policy, self.dtype)
        self.output = Dense(self.vocabulary_size, self.policy, self.dtype)
        self.ctc_output = Dense(self.vocabulary_size, self.policy, self.dtype)

    def __call__(
        self, features: jax.Array, paddings: jax.Array, labels: jax.Array
    ) -> tuple[jax.Array, jax.Array, jax.Array]:
        """Logits at every lattice node, all held at once: for initialization and small cases.

        Args:
            features: ``[batch, time, features]``.
            paddings: ``[batch, time]``.
            labels: ``[batch, U]``.

        Returns:
            Logits ``[batch, frames, U + 1, vocabulary]``, their paddings ``[batch, frames]``, and
            the logits of the auxiliary loss ``[batch, frames, vocabulary]``.
        """
        encoded, encoded_paddings = self.encode(features, paddings)
        predicted = self.predict(labels)
        logits = self.join(encoded[:, :, None, :], predicted[:, None, :, :])
        return logits, encoded_paddings, self.connect(encoded)

    def survey(self, features: jax.Array, paddings: jax.Array, labels: jax.Array) -> None:
        """Runs every layer on a batch for calibration, the joiner on a subsampled lattice."""
        encoded, _ = self.encode(features, paddings)
        predicted = self.predict(labels)
        # Every 8th frame and 4th prefix. Calibration records the inputs, so no result is needed.
        self.join(encoded[:, ::8, None, :], predicted[:, None, ::4, :])
        self.connect(encoded)

    def encode(
        self, features: jax.Array, paddings: jax.Array, *, deterministic: bool = True
    ) -> tuple[jax.Array, jax.Array]:
        """Runs the encoder.

        Args:
            features: ``[batch, time, features]``.
            paddings: ``[batch, time]``, 1 at padded frames.
            deterministic: turns dropout and DropConnect off.

        Returns:
            Encoded frames ``[batch, ceil(time / reduction), joiner]`` and their paddings.
        """
        encoded, paddings, _ = self.encode_part(
            features, paddings, None, is_last=True, deterministic=deterministic
        )
        return encoded, paddings

    def encode_part(
        self,
        features: jax.Array,
        paddings: jax.Array,
        state: EncoderState | None,
        *,
        is_last: bool,
        deterministic: bool = True,
    ) -> tuple[jax.Array, jax.Array, EncoderState]:
        """Runs the encoder over the next chunk of a recording; chunking does not change the result.

        Args:
            features: ``[batch, time, features]``.
            paddings: ``[batch, time]``, 1 at padded frames; only the last chunk may have any.
            state: from the previous call; None for the first chunk.
            is_last: whether the recording ends here; otherwise look-ahead frames are buffered.
            deterministic: turns dropout and DropConnect off.

        Returns:
            The encoded frames that are ready, their paddings, and the state.

        Raises:
            ValueError: if a bidirectional encoder gets a chunk, or a chunk splits a frame pair.
        """
        layers.check_paddings(features, paddings)
        if self.config.bidirectional and not (state is None and is_last):
            raise ValueError(
                "`features` must be whole recordings for an encoder that is bidirectional."
            )

        def halve_frame_rate(hidden, paddings):
            """Concatenates frames in pairs; only the last chunk may end within a pair."""
            if not is_last and hidden.shape[1] % 2:
                raise ValueError(
                    "`features` must not end within a pair of frames of the encoder, got "
                    f"{features.shape[1]} frames, {hidden.shape[1]} where they are joined."
                )
            return join_pairs(hidden, paddings)

        # Padded frames must be zero, since the last frame of an odd length is paired with one.
        hidden = layers.zero_padding(features, paddings)
        last_states, lookahead_buffers = [], []
        # `reduce_after` lists the layers after which the frame rate is halved; 0 is the input.
        if 0 in self.config.reduce_after:
            hidden, paddings = halve_frame_rate(hidden, paddings)
        next_layers = [*self.encoder_layers[1:], self.encoder_projection]
        for layer, lstm in enumerate(self.encoder_layers):
            layer_state = None if state is None else state.layers[layer]
            hidden, last_state = lstm(
                hidden, paddings, state=layer_state, deterministic=deterministic
            )
            last_states.append(last_state)
            if self.lookaheads:
                frames = dequantize(hidden)  # only for the type checker; it is float already
                # The look-ahead holds back a chunk's last frames until their future arrives.
                held_back = frames[:, :0] if state is None else state.waiting[layer]
                hidden, buffered = self.lookaheads[layer](frames, held_back, is_last=is_last)
                lookahead_buffers.append(buffered)
                # Shift the paddings alike: the output begins with `held_back`, which is all valid.
                paddings = jnp.pad(paddings, ((0, 0), (held_back.shape[1], 0)))
                paddings = paddings[:, : hidden.shape[1]]
            if layer + 1 in self.config.reduce_after:
                hidden, paddings = halve_frame_rate(hidden, paddings)
            # A fixed clipping threshold holds only before dropout has scaled the values up.
            hidden = quantize_before_dropout(self.policy, next_layers[layer], hidden)
            hidden = self._dropout(hidden, deterministic)
        state = EncoderState(tuple(last_states), tuple(lookahead_buffers))
        return _force_row_major_on_gpu(widen(self.encoder_projection(hidden))), paddings, state

    def predict(self, labels: jax.Array, *, deterministic: bool = True) -> jax.Array:
        """Runs the predictor over whole label sequences.

        Args:
            labels: ``[batch, U]``, without the start symbol.
            deterministic: turns dropout and DropConnect off.

        Returns:
            ``[batch, U + 1, joiner]``: entry u has seen u labels.
        """
        embedded = self.embedding(jnp.pad(labels, ((0, 0), (1, 0))))  # the blank is the start
        rate = self.config.embedding_dropout
        embedded = layers.dropout(self, embedded, rate, deterministic=deterministic, by_vector=True)
        hidden, _ = self.predictor(embedded, deterministic=deterministic)
        return _force_row_major_on_gpu(
            widen(self.predictor_projection(self._dropout(hidden, deterministic)))
        )

    def _dropout(self, x: Tensor, deterministic: bool) -> Tensor:
        return layers.dropout(self, x, self.config.dropout, deterministic=deterministic)

    def predict_step(self, tokens: jax.Array, state: LSTMState) -> tuple[jax.Array, LSTMState]:
        """Advances the predictor by one label.

        Args:
            tokens: ``[batch]``, the last label of each sequence, the blank at the start.
            state: ``initial_state`` or what the previous step returned.

        Returns:
            ``[batch, joiner]`` and the next state.
        """
        # A decoder keeps [batch, size] to select rows; the layer needs an axis of 1 direction.
        layer_state = (state[0][None], state[1][None])
        output, (hidden, cell) = self.predictor.step(self.embedding(tokens), layer_state)
        return widen(self.predictor_projection(output)), (hidden[0], cell[0])

    def initial_state(self, batch: int) -> LSTMState:
        """The predictor's state before the start symbol, each ``[batch, predictor_size]``."""
        zeros = jnp.zeros((batch, self.config.predictor_size))
        return zeros, zeros

    def join(self, encoded: jax.Array, predicted: jax.Array) -> jax.Array:
        """Logits ``[..., vocabulary]`` of two broadcastable ``[..., joiner]`` arrays."""
        if self.config.joiner == "multiplicative":
            joint = encoded * predicted
        else:
            joint = encoded + predicted
        # `unfused` changes no value; XLA fails on a GPU if it fuses this reshape into the matmul.
        rows = unfused(cast(jnp.tanh(joint), self.dtype).reshape(-1, joint.shape[-1]))
        logits = widen(self.output(rows))
        return logits.reshape(*joint.shape[:-1], logits.shape[-1])

    def connect(self, encoded: jax.Array) -> jax.Array:
        """Logits of the auxiliary CTC loss, ``[..., joiner] -> [..., vocabulary]``."""
        return widen(self.ctc_output(jnp.tanh(encoded)))


def _force_row_major_on_gpu(x: jax.Array) -> jax.Array:
    """Returns `x`, but makes a GPU store it and its gradient as a row-major matrix.

    Otherwise XLA may lay out the gradient of a joiner input with time last, and then fails to
    transpose it inside a matmul.
    """
    return unfused(x.reshape(-1, x.shape[-1])).reshape(x.shape)


def join_pairs(frames: Tensor, paddings: jax.Array) -> tuple[Tensor, jax.Array]:
    """Concatenates neighboring frames in pairs.

    Args:
        frames: ``[batch, time, size]``, float values or codes, zero at padded frames.
        paddings: ``[batch, time]``.

    Returns:
        ``[batch, ceil(time / 2), 2 size]`` and paddings; a pair is valid when its first frame is.
    """
    batch, num_frames, size = frames.shape
    num_missing = num_frames % 2  # an odd last frame is paired with zeros

    def join(values):
        values = jnp.pad(values, ((0, 0), (0, num_missing), (0, 0)))
        return values.reshape(batch, (num_frames + num_missing) // 2, 2 * size)

    joined = map_codes(join, frames)  # applies to a float array, or to quantized integers
    if isinstance(joined, Quantized) and joined.scale.ndim:
        # Each LSTM direction has its own scale: (forward, backward) repeats for the second frame.
        joined = joined.replace(joined.codes, jnp.tile(joined.scale, 2))
    return joined, paddings[:, ::2]
