"""The LSTM transducer of the MLPerf benchmarks, with the weights of its PyTorch checkpoint.

    checkpoint = torch.load("rnnt.pt", map_location="cpu")["state_dict"]
    transducer = load({name: x.numpy() for name, x in checkpoint.items()})

Trained on LibriSpeech.  Unlike in `networks.transducer.Transducer`, the predictor has several
layers and starts from zeros, the joiner has a ReLU, and the blank is the last label.  See
`decoding.imported` for decoding and quantization.

References:
    https://github.com/mlcommons/inference, speech_recognition/rnnt, whose README names the weights.
"""

import functools
import re
from collections.abc import Mapping

import jax
import jax.numpy as jnp
import numpy as np

from ...core.layers import torch_layers
from ...core.layers.recurrence import LSTMState, lstm_scan
from .transducer import Params, Transducer, dense, find, in_order

CHARACTERS = " abcdefghijklmnopqrstuvwxyz'"  # the blank follows
HOP, FFT = 160, 512  # samples
SPLICED = 3  # spectrum frames per encoder input frame
JOINED = 2  # time reduction before the upper layers
PREEMPHASIS, FLOOR = 0.97, 1e-5
MAX_SYMBOLS = 30  # per frame


def load(tensors: Mapping[str, np.ndarray]) -> Transducer:
    """Builds MLPerf's transducer from the named arrays of its PyTorch checkpoint.

    The numbers of layers are read from the names. Raises `ValueError` if an array is missing.
    """
    named = {name.replace("joint_net", "joint.net"): x for name, x in tensors.items()}
    # Split names such as "lstm.weight_ih_l2" into a stem and the number of a layer.
    numbers = [re.findall(r"^(.*\D)(\d+)(?:\.weight)?$", name) for name in named]
    last = {
        matches[0][0]: int(matches[0][1]) for matches in numbers if matches
    }  # of layers by their name
    tensor = functools.partial(find, named, program="MLPerf's transducer")
    affine = functools.partial(torch_layers.dense, tensor)

    def lstm(name: str) -> Params:
        numbers = range(1 + last.get(f"{name}.weight_ih_l", 0))
        return {f"layer_{number}": torch_layers.lstm(tensor, name, number) for number in numbers}

    joint = affine("joint.net.0")  # takes both vectors, concatenated
    embedding = tensor("prediction.embed.weight")
    # A product with concatenated vectors is a sum of two products. So the joiner's first layer is
    # split between encoder and predictor, and is not computed for every pair.
    encoder_size = joint["kernel"].shape[0] - embedding.shape[1]
    params = {
        "features": {
            "window": tensor("audio_preprocessor.featurizer.window"),
            "filters": tensor("audio_preprocessor.featurizer.fb")[0],
        },
        "encoder": {
            "lower": lstm("encoder.pre_rnn.lstm"),
            "upper": lstm("encoder.post_rnn.lstm"),
            "output": {"kernel": joint["kernel"][:encoder_size], "bias": joint["bias"]},
        },
        "predictor": {
            "embedding": embedding,
            "layers": lstm("prediction.dec_rnn.lstm"),
            "output": {"kernel": joint["kernel"][encoder_size:]},
        },
        "joiner": {"output": affine(f"joint.net.{last['joint.net.']}")},
    }
    return Transducer(
        jax.tree.map(jnp.asarray, params),
        extract,
        encode,
        predict,
        join,
        symbols=(*CHARACTERS, ""),
        blank=len(CHARACTERS),
        max_symbols=MAX_SYMBOLS,
    )


def extract(params: Params, waveform: np.ndarray) -> np.ndarray:
    """Log-mel energies, three frames stacked, normalized over time.

    Args:
        params: "window" and "filters".
        waveform: ``[samples]`` at 16 kHz.

    Returns:
        ``[frames, features]``, 33 frames a second.
    """
    emphasized = np.append(waveform[:1], waveform[1:] - PREEMPHASIS * waveform[:-1])
    samples = np.lib.stride_tricks.sliding_window_view(
        np.pad(emphasized, FFT // 2, mode="reflect"), FFT
    )[::HOP]
    window = np.asarray(params["window"])
    before = (FFT - len(window)) // 2
    spectrum = np.fft.rfft(samples * np.pad(window, (before, FFT - len(window) - before)))
    energies = (np.abs(spectrum) ** 2 + FLOOR**2) @ np.asarray(params["filters"]).T
    logs = np.log(energies + 1e-20)
    later = [np.pad(logs[n:], ((0, n), (0, 0))) for n in range(SPLICED)]
    frames = np.hstack(later)[::SPLICED][: -(-len(waveform) // (HOP * SPLICED))]
    deviation = frames.std(0, ddof=1) + FLOOR
    return ((frames - frames.mean(0)) / deviation).astype(np.float32)


def encode(params: Params, features: jax.Array) -> jax.Array:
    """Runs MLPerf's encoder: LSTM layers, a halving of the frame rate, and more LSTM layers.

    Maps features ``[batch, frames, size]`` to vectors for the joiner,
    ``[batch, ceil(frames / 2), joiner size]``.
    """
    hidden = _run_layers(params["lower"], jnp.swapaxes(features, 0, 1))[0]
    # With time first, concatenate neighboring frames; zeros fill up the last group.
    hidden = jnp.pad(hidden, ((0, -len(hidden) % JOINED), (0, 0), (0, 0)))
    frames, batch, size = hidden.shape
    joined = hidden.reshape(frames // JOINED, JOINED, batch, size).swapaxes(1, 2)
    joined = joined.reshape(frames // JOINED, batch, JOINED * size)
    upper = _run_layers(params["upper"], joined)[0]
    return dense(params["output"], jnp.swapaxes(upper, 0, 1))


def predict(
    params: Params, labels: jax.Array, state: tuple[LSTMState, ...] | None = None
) -> tuple[jax.Array, tuple[LSTMState, ...]]:
    """Vectors for the joiner after each label, ``[batch, labels, size]``, and the state.

    Args:
        params: of the predictor.
        labels: ``[batch, labels]``; the blank is the start.
        state: before the first label; None at the start.
    """
    embedding = params["embedding"]
    is_label = (labels < len(embedding))[..., None]
    embedded = is_label * embedding[jnp.minimum(labels, len(embedding) - 1)]
    hidden, state = _run_layers(params["layers"], jnp.swapaxes(embedded, 0, 1), state)
    return dense(params["output"], jnp.swapaxes(hidden, 0, 1)), state


def join(params: Params, encoded: jax.Array, predicted: jax.Array) -> jax.Array:
    """Logits, ``[..., labels + 1]``, the blank last."""
    return dense(params["output"], jax.nn.relu(encoded + predicted))


def _run_layers(
    layers: Params, x: jax.Array, state: tuple[LSTMState, ...] | None = None
) -> tuple[jax.Array, tuple[LSTMState, ...]]:
    """Runs LSTM layers over ``[time, batch, features]``; returns outputs and final states."""
    after = []
    for layer, before in zip(in_order(layers), state or _zeros(layers, x.shape[1]), strict=True):
        x, last = lstm_scan(dense(layer["input"], x), layer["hidden"]["kernel"], before, {})
        after.append(last)
    return x, tuple(after)


def _zeros(layers: Params, batch: int) -> tuple[LSTMState, ...]:
    """The states at the start."""
    sizes = [layer["hidden"]["kernel"].shape[0] for layer in in_order(layers)]
    return tuple((jnp.zeros((batch, size)), jnp.zeros((batch, size))) for size in sizes)
