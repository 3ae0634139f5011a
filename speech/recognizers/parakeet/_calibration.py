"""Quantizes all of Parakeet after training, calibrated on the bundled recordings."""

import functools
from collections.abc import Iterator
from pathlib import Path

import jax
import jax.numpy as jnp
import numpy as np

from ....core.quantization import PretrainedNetwork, quantize_pretrained
from ...corpora import calibration_speech
from . import mel, network
from .checkpoint import Checkpoint

# Together three minutes of speech. With strong damping, twice as much gains little.
_BATCHES, _RECORDINGS = 4, 4
# Two voices cannot show how the inputs of a layer vary in all speech. Chosen by the layers' errors
# on development conversations, which are half as large again with the default damping.
_DAMPING = 0.7
_FRAMES = 128  # of the encoder in each recording, 10 s; the predictor reads as many tokens
_TURNS = 2  # in a recording, each with a voice and a room of its own
_MAX_FRAMES = 384  # whose distances are calibrated: those of the longest piece that is transcribed
# Filters of a few taps and the two biases of attention, which are no operands of matrix products.
_KEPT = r".*(depthwise_conv\.weight|subsampling\.layers\.[025]\.weight|bias_[uv])"


def quantize(checkpoint: Checkpoint, bits: int, blocks: Path) -> PretrainedNetwork:
    """Quantizes all matrices and tables to `bits`; the folder `blocks` keeps what is done."""
    # Matrices stay in their files, in the type that they have there.
    params = {
        name: tensor.astype(np.float32) if tensor.ndim == 1 else tensor
        for name, tensor in checkpoint.load_params(mapped=True).items()
    }
    return quantize_pretrained(
        functools.partial(_apply, len(checkpoint.tokens), checkpoint.scales_input),
        params,
        _make_batches(checkpoint),
        weight_bits=bits,
        mixed=False,
        keep=_KEPT,
        checkpoints=blocks,
        damping=_DAMPING,
        compare=False,  # a fifth of the time, for a figure on which no user can act
    )


def _apply(
    num_tokens: int,
    scales_input: bool,
    params: network.Params,
    features: jax.Array,
    lengths: jax.Array,
    tokens: jax.Array,
    pairs: jax.Array,
) -> jax.Array:
    """Returns the tokens' logits at each frame, after as many of `tokens` as `pairs` says."""
    encoded, _ = network.encode(
        params, features, lengths, scales_input=scales_input, max_frames=_MAX_FRAMES
    )
    predicted, _ = network.predict(params, tokens, network.initial_state(params, len(tokens)))
    # [batch, frames, size]: one prefix for each frame, in place of the whole lattice.
    paired = jnp.take_along_axis(predicted, pairs[..., None], axis=1)
    return network.join(params, encoded, paired)[..., :num_tokens]


def _make_batches(checkpoint: Checkpoint) -> Iterator[tuple[np.ndarray, ...]]:
    """Yields the inputs of `_apply`."""
    random = np.random.default_rng(0)
    num_samples = _FRAMES * network.SUBSAMPLING * mel.HOP
    lengths = np.full(_RECORDINGS, num_samples, np.int32)
    for _ in range(_BATCHES):
        waveforms = np.zeros((_RECORDINGS, num_samples), np.float32)
        tokens, pairs = np.zeros((2, _RECORDINGS, _FRAMES), np.int32)
        for row in range(_RECORDINGS):
            turns = [
                calibration_speech.draw_turn(random, mel.RATE, num_samples // _TURNS)
                for _ in range(_TURNS)
            ]
            waveforms[row] = np.concatenate([speech for speech, _ in turns])
            text = "".join(sentences for _, sentences in turns)
            tokens[row], pairs[row] = _make_tokens(checkpoint, text, random)
        yield *mel.extract(waveforms, lengths, checkpoint.num_filters), tokens, pairs


def _make_tokens(
    checkpoint: Checkpoint, text: str, random: np.random.Generator
) -> tuple[np.ndarray, np.ndarray]:
    """Makes the predictor's input, and for each frame the place in it that the joiner is given.

    The spoken text comes first. Random tokens follow, which stand for the other languages. Half of
    the frames meet the spoken text about where they are in it, and the others meet any token.
    """
    vocabulary = checkpoint.tokens
    spoken = np.append([0], vocabulary.encode(text))[:_FRAMES]  # the blank starts a text
    labels = np.append(spoken, random.integers(1, len(vocabulary), _FRAMES - len(spoken)))
    in_step = np.arange(_FRAMES) * len(spoken) // _FRAMES
    pairs = np.where(random.random(_FRAMES) < 0.5, in_step, random.integers(_FRAMES, size=_FRAMES))
    return (labels + vocabulary.blank) % len(vocabulary), pairs  # from labels to the model's ids
