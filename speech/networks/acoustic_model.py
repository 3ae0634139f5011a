"""The acoustic model of a hybrid recognizer: posteriors of tied states for each frame.

    log p(s | x_1 .. x_T)_t = log softmax(W bottleneck(BLSTM(x)_t))

Bidirectional LSTM layers, a linear bottleneck, and a wide output layer that the bottleneck makes
cheap.  Decoders need likelihoods: by Bayes' rule, up to a constant for each frame,

    log p(x_t | s) = log p(s | x)_t - log p(s),

with the prior p(s) from the share of frames that were aligned to s.

Consecutive frames may be stacked into one LSTM step; the bottleneck then has one part for each.

References:
    Bourlard and Morgan, Connectionist speech recognition: a hybrid approach, 1994.
    Fasoli et al., 4-bit quantization of LSTM-based speech recognition models, 2021,
    arXiv:2108.12074.
    Vanhoucke, Devin and Heigold, Multiframe deep neural networks for acoustic modeling, ICASSP 2013
    (shared steps).
"""

import dataclasses
from collections.abc import Mapping
from typing import ClassVar

import flax.linen as nn
import jax
import jax.numpy as jnp
import numpy as np
from jax.typing import DTypeLike

from ...core.layers.mixed_precision import widen
from ...core.quantization.policy import Policy
from ..config.hybrid import AcousticModelConfig
from ..features.mel import stack_frames
from . import layers
from .bound_aware import quantize_before_dropout
from .layers import Dense
from .lstm import LSTM
from .policies import LSTM_POLICIES


class AcousticModel(nn.Module):
    """The papers' deep bidirectional LSTM (DBLSTM), as a Flax Linen module.

    It classifies each frame of features into the tied HMM states of a hybrid recognizer, and is
    trained with cross-entropy. Dropout needs ``deterministic=False`` and the random key "dropout".

    Attributes:
        config: sizes and dropout rates; `AcousticModelConfig.preset` has the papers'.
        num_pdfs: number of classes (tied states); the papers have 32,000.
        policy: set by `quantize`, which quantizes the weights too; leave it out. For the papers'
            4-bit training, call ``gossamer.quantize(model, "int4_bac")``.
        dtype: precision of matmuls and activations, such as ``jnp.bfloat16``; by default that of
            the inputs and parameters. Parameters, LSTM states and all outputs stay in float32.
        learned: set by `load_trainable`; leave it out. It holds hashes of the recordings that the
            stored model was trained on, which `save` passes on.

    Example:
        >>> from gossamer.speech import AcousticModel, AcousticModelConfig
        >>> model = AcousticModel(AcousticModelConfig(layers=1, size=8), num_pdfs=100)
        >>> features, paddings = jnp.zeros((1, 20, 240)), jnp.zeros((1, 20))
        >>> params = model.init(jax.random.key(0), features, paddings)
        >>> model.apply(params, features, paddings).shape
        (1, 20, 100)
    """

    config: AcousticModelConfig
    num_pdfs: int
    policy: Policy | None = None
    dtype: DTypeLike | None = dataclasses.field(default=None, kw_only=True)
    learned: str = dataclasses.field(default="", compare=False, repr=False, kw_only=True)

    named_policies: ClassVar[Mapping[str, Policy]] = LSTM_POLICIES
    """The policies that `quantize` accepts by name, which the layers apply themselves."""

    def setup(self):
        """See `flax.linen.Module.setup`."""
        layers.check_policy(self.policy)
        config = self.config
        self.encoder_layers = [
            LSTM(
                config.size,
                bidirectional=True,
                dropconnect=config.dropconnect,
                policy=self.policy,
                returns_codes=layer < config.layers,
                dtype=self.dtype,
                name=f"encoder_{layer}",
            )
            for layer in range(1, config.layers + 1)
        ]
        self.bottleneck = Dense(config.frames_per_step * config.bottleneck, self.policy, self.dtype)
        self.states = Dense(self.num_pdfs, self.policy, self.dtype)

    def __call__(
        self, features: jax.Array, paddings: jax.Array, *, deterministic: bool = True
    ) -> jax.Array:
        """Runs over recordings, or over segments in isolation.

        Args:
            features: ``[batch, time, features]``.
            paddings: ``[batch, time]``, 1 at padded frames.
            deterministic: turns dropout and DropConnect off.

        Returns:
            ``[batch, time, num_pdfs]``.
        """
        layers.check_paddings(features, paddings)
        step = self.config.frames_per_step
        hidden, paddings = stack_frames(features, paddings, stack=step, skip=step)
        next_layers = [*self.encoder_layers[1:], self.bottleneck]
        for lstm, next_layer in zip(self.encoder_layers, next_layers, strict=True):
            hidden, _ = lstm(hidden, paddings, deterministic=deterministic)
            hidden = quantize_before_dropout(self.policy, next_layer, hidden)
            hidden = layers.dropout(self, hidden, self.config.dropout, deterministic=deterministic)
        parts = self.bottleneck(hidden).reshape(len(features), -1, self.config.bottleneck)
        return widen(self.states(parts[:, : features.shape[1]]))

    def survey(self, features: jax.Array, paddings: jax.Array) -> None:
        """Runs the network on a batch, so that every site of quantization can be calibrated."""
        self(features, paddings)


def unroll(x: jax.Array, length: int) -> jax.Array:
    """Cuts sequences into independent segments.

    Args:
        x: ``[batch, time, ...]``.
        length: of a part; the last one is filled with zeros.

    Returns:
        ``[batch * parts, length, ...]``.
    """
    missing = -x.shape[1] % length
    x = jnp.pad(x, [(0, 0), (0, missing)] + [(0, 0)] * (x.ndim - 2))
    return x.reshape(-1, length, *x.shape[2:])


def count_priors(targets: list[np.ndarray], num_pdfs: int) -> np.ndarray:
    """Log priors of tied states with add-one smoothing, ``[num_pdfs]``.

    Args:
        targets: tied states of the frames of each utterance; -1 is no state.
        num_pdfs: number of tied states.
    """
    counts = np.ones(num_pdfs)
    for frames in targets:
        counts += np.bincount(frames[frames >= 0], minlength=num_pdfs)
    return np.log(counts / counts.sum()).astype(np.float32)
