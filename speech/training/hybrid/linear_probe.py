"""Linear probing: initializes the last layer on top of a pretrained encoder.

At the small learning rate that such an encoder tolerates, a random last layer takes hundreds of
steps to fit, while its gradients distort the encoder. So it is first fitted alone, by logistic
regression on hidden states computed once, with the masks and dropout of the training that follows.

References:
    A. Kumar et al., "Fine-Tuning can Distort Pretrained Features and Underperform
        Out-of-Distribution", 2022, arXiv:2202.10054.
"""

import functools
from collections.abc import Iterable
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
import optax

from ...config.run import SpeechConfig
from ...decoding.hybrid import Hybrid
from ...features.front_end import WHISPER
from ...networks.acoustic import Network
from ..frame_targets import NO_TARGET
from ..perturbation import augmented_features

SECONDS = 3600.0  # of speech; a few minutes would be memorized
STEPS, ROWS = 900, 512  # of the regression, and the frames of each
LEARNING_RATE = 5e-3


def fit(
    config: SpeechConfig, hybrid: Hybrid, batches: Iterable[dict[str, np.ndarray]], key: jax.Array
) -> Hybrid:
    """The recognizer with a fitted last layer.

    Args:
        config: of the run, for its augmentation.
        hybrid: with a Whisper encoder, in float.
        batches: with frame targets, see `loader`; only the first `SECONDS` of speech are read.
        key: of masks, dropout and the order of frames.
    """
    encode = jax.jit(functools.partial(_encode, config, hybrid.model))
    frames, states, seconds = [], [], 0.0
    for rows in batches:
        key, batch_key = jax.random.split(key)
        hidden = np.asarray(encode(hybrid.params, rows, batch_key))
        targets = np.where(rows["target_paddings"], NO_TARGET, rows["targets"])[
            :, : hidden.shape[1]
        ]
        frames.append(hidden[targets != NO_TARGET])
        states.append(targets[targets != NO_TARGET])
        seconds += np.sum(rows["waveform_paddings"] == 0) / config.data.sample_rate
        if seconds >= SECONDS:
            break
    layer = regress(np.concatenate(frames), np.concatenate(states), hybrid.tying.num_pdfs, key)
    return hybrid._replace(params={"params": hybrid.params["params"] | {"states": layer}})


@functools.partial(jax.jit, static_argnums=2)
def regress(
    frames: jax.Array, states: jax.Array, num_pdfs: int, key: jax.Array
) -> dict[str, jax.Array]:
    """Kernel and bias of a logistic regression of states ``[N]`` on frames ``[N, size]``.

    It is fitted by Adam on random minibatches of standardized frames. The kernel
    ``[size, num_pdfs]`` and the bias ``[num_pdfs]`` apply to the frames as they are given.
    """
    mean = jnp.mean(frames, 0, keepdims=True)
    deviation = jnp.std(frames, 0, keepdims=True) + 1e-3
    optimizer = optax.adam(optax.linear_schedule(LEARNING_RATE, 0, STEPS))

    def loss(layer, rows):
        kernel, bias = layer
        logits = (frames[rows] - mean) / deviation @ kernel + bias[None]
        return optax.softmax_cross_entropy_with_integer_labels(logits, states[rows]).mean()

    def step(carry, rows):
        layer, state = carry
        updates, state = optimizer.update(jax.grad(loss)(layer, rows), state)
        return (optax.tree.add(layer, updates), state), None

    # Start from the states' priors; the added 1 keeps that of an unseen state finite.
    counts = 1 + jnp.bincount(states, length=num_pdfs)
    initial_layer = jnp.zeros((frames.shape[1], num_pdfs)), jnp.log(counts / counts.sum())
    minibatches = jax.random.randint(key, (STEPS, ROWS), 0, len(states))
    ((kernel, bias), _), _ = jax.lax.scan(
        step, (initial_layer, optimizer.init(initial_layer)), minibatches
    )
    # Fold the standardization into the layer.
    kernel = kernel / deviation.T
    return {"kernel": kernel, "bias": bias - mean[0] @ kernel}


def _encode(
    config: SpeechConfig, model: Network, variables: Any, rows: Any, key: jax.Array
) -> jax.Array:
    """The last layer's input in training, ``[rows, frames, size]``."""
    feature_key, dropout_key = jax.random.split(key)
    inputs = augmented_features(config, rows, feature_key, WHISPER)
    kept: Any = model.apply(
        variables,
        *inputs,
        deterministic=False,
        rngs={"dropout": dropout_key},
        capture_intermediates=True,
    )[1]
    return kept["intermediates"]["norm"]["__call__"][0]
