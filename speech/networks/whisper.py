"""An acoustic model with the encoder of Whisper.

Two convolutions, the second with stride 2, then pre-norm Transformer layers.  A linear layer
predicts the tied states, as in `acoustic_model`.

The released encoder was trained on 680,000 hours of speech, so a few hours suffice to fine-tune it
on phone states.

References:
    A. Radford et al., "Robust Speech Recognition via Large-Scale Weak Supervision", 2022,
        arXiv:2212.04356.
"""

import functools
from collections.abc import Mapping
from typing import Any, ClassVar

import flax.linen as nn
import jax
import jax.numpy as jnp
import numpy as np
from jax.typing import DTypeLike
from safetensors.numpy import load_file

from ...core.layers import attention, torch_layers
from ...core.layers.mixed_precision import widen
from ...core.models import hub
from ...core.quantization.policy import Policy
from ..config.hybrid import AcousticModelConfig, Encoder
from ..features.whisper_mel import FILTERS
from ..hub.whisper_constants import EPSILON, HEAD, SIZES, sinusoids
from ..hub.whisper_encoder import DENSE as DENSE
from ..hub.whisper_encoder import NORMS as NORMS
from ..hub.whisper_encoder import encoder_layers
from .layers import Dense, zero_padding
from .policies import TRANSFORMER_POLICIES


class WhisperModel(nn.Module):
    """Logits of tied states.

    Attributes:
        config: which encoder, and its dropout.
        num_pdfs: number of tied states.
        policy: set by `quantize`, which quantizes the weights too; leave it out.
        dtype: precision of matmuls and of the activations within a layer. Parameters, residual
            sums and logits stay in float32.
    """

    config: AcousticModelConfig
    num_pdfs: int
    policy: Policy | None = None
    dtype: DTypeLike | None = None

    named_policies: ClassVar[Mapping[str, Policy]] = TRANSFORMER_POLICIES
    """The policies that `quantize` accepts by name, which the layers apply themselves."""

    @nn.compact
    def __call__(
        self, features: jax.Array, paddings: jax.Array, *, deterministic: bool = True
    ) -> jax.Array:
        """Runs over recordings, or over segments in isolation.

        Args:
            features: ``[batch, time, 160]``, of two frames each, see `features.whisper_mel`.
            paddings: ``[batch, time]``, 1 at padded frames.
            deterministic: turns dropout off.

        Returns:
            ``[batch, time, num_pdfs]``.
        """
        number, size = SIZES[self.config.encoder]
        drop = nn.Dropout(self.config.dropout, deterministic=deterministic)

        def dense(name: str, x: jax.Array) -> jax.Array:
            outputs = 4 * size if name.startswith("expand") else size
            return Dense(outputs, self.policy, self.dtype, name=name)(x)

        def norm(name: str, x: jax.Array) -> jax.Array:
            return nn.LayerNorm(epsilon=EPSILON, name=name)(x)

        frames = features.reshape(len(features), -1, FILTERS)
        halves = jnp.repeat(paddings, 2, axis=1)
        x = _gelu(dense("convolution_1", with_neighbors(frames)))
        x = _gelu(dense("convolution_2", with_neighbors(zero_padding(x, halves))[:, ::2]))
        x = zero_padding(x + sinusoids(x.shape[1], size)[None], paddings)
        heads = functools.partial(attend, paddings=paddings)
        x = encoder_layers(x, number, dense=dense, norm=norm, attend=heads, gelu=_gelu, drop=drop)
        return widen(Dense(self.num_pdfs, self.policy, self.dtype, name="states")(x))

    def survey(self, features: jax.Array, paddings: jax.Array) -> None:
        """Runs the network on a batch, so that every site of quantization can be calibrated."""
        self(features, paddings)


def lowest_layers(number: int) -> list[str]:
    """Parameter names of the convolutions and the first `number` layers."""
    parts = [f"{name}_{layer + 1}" for layer in range(number) for name in DENSE | NORMS]
    return ["convolution_1", "convolution_2", *parts]


def with_neighbors(frames: jax.Array) -> jax.Array:
    """Joins each frame with both neighbors, ``[batch, time, size] -> [batch, time, 3 size]``.

    A dense layer on the result is a convolution of width 3.
    """
    before = jnp.pad(frames, [(0, 0), (1, 1), (0, 0)])
    return jnp.concatenate([before[:, :-2], frames, before[:, 2:]], axis=2)


def attend(query: jax.Array, key: jax.Array, value: jax.Array, paddings: jax.Array) -> jax.Array:
    """Multi-head attention over ``[batch, time, size]``, masking padded frames."""
    heads = (x.reshape(*x.shape[:2], -1, HEAD) for x in (query, key, value))
    return attention.attend(*heads, paddings[:, None] == 0)


@jax.jit
def _gelu(x: jax.Array) -> jax.Array:
    return nn.gelu(x, approximate=True)  # within 0.0005 of the release's exact GELU


def load_weights(encoder: Encoder) -> dict[str, Any]:
    """The released weights, downloaded once: all parameters of `WhisperModel` except "states".

    Raises:
        ValueError: if they cannot be downloaded.
    """
    return convert(load_file(hub.download(f"openai/{encoder}", "model.safetensors")))


def convert(tensors: dict[str, np.ndarray]) -> dict[str, Any]:
    """Converts the encoder of a Hugging Face checkpoint to the parameters of `WhisperModel`.

    Layers count from 0 in the checkpoint, and from 1 in the result, which lacks the output layer
    "states".
    """

    def tensor(name: str) -> np.ndarray:
        if name.endswith("k_proj.bias"):  # keys have none
            return np.zeros_like(tensor(name.replace("k_proj", "q_proj")))
        return tensors[f"model.encoder.{name}"]

    def dense(name: str) -> dict[str, np.ndarray]:
        layer = torch_layers.dense(tensor, name)
        # A convolution becomes a dense layer on three neighboring frames, [3 in, out].
        return layer | {"kernel": layer["kernel"].reshape(-1, len(layer["bias"]))}

    params = {"norm": torch_layers.norm(tensor, "layer_norm")}
    params |= {f"convolution_{number}": dense(f"conv{number}") for number in (1, 2)}
    layer = 0
    while f"model.encoder.layers.{layer}.fc1.weight" in tensors:
        for name, checkpoint_name in DENSE.items():
            params[f"{name}_{layer + 1}"] = dense(f"layers.{layer}.{checkpoint_name}")
        for name, checkpoint_name in NORMS.items():
            params[f"{name}_{layer + 1}"] = torch_layers.norm(
                tensor, f"layers.{layer}.{checkpoint_name}"
            )
        layer += 1
    return params
