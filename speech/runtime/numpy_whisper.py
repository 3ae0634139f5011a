"""`speech.networks.whisper` in NumPy, for one recording at a time."""

import functools

import numpy as np

from ..config.hybrid import Encoder
from ..features import whisper_mel
from ..features.filter_bank import frame_size
from ..hub.whisper_constants import EPSILON, HEAD, SIZES, sinusoids
from ..hub.whisper_encoder import encoder_layers
from .numpy_layers import Layers, join_pairs


def read(layers: Layers, encoder: Encoder, waveform: np.ndarray, sample_rate: int) -> np.ndarray:
    """Tied-state logits ``[frames, states]`` of a waveform ``[samples]`` in [-1, 1]."""
    features = read_features(waveform, sample_rate)
    if not len(features):
        return np.zeros((0, len(layers.parameter("states/bias"))), np.float32)
    return layers.project("states", encode(layers, encoder, features))


def encode(layers: Layers, encoder: Encoder, features: np.ndarray) -> np.ndarray:
    """Encoder outputs ``[frames, size]`` of features ``[frames, 160]``."""
    frames = features.reshape(-1, whisper_mel.FILTERS)
    x = _gelu(layers.project("convolution_1", _with_neighbors(frames)))
    x = _gelu(layers.project("convolution_2", _with_neighbors(x)[::2]))
    x += sinusoids(*x.shape)
    parts = {"dense": layers.project, "norm": functools.partial(_normalize, layers)}
    return encoder_layers(x, SIZES[encoder][0], **parts, attend=_attend, gelu=_gelu)


def read_features(waveform: np.ndarray, sample_rate: int) -> np.ndarray:
    """The input features of a recording, ``[frames, 160]``."""
    if len(waveform) < frame_size(sample_rate)[0]:
        return np.zeros((0, 2 * whisper_mel.FILTERS), np.float32)
    energies, paddings = whisper_mel.log_mel(waveform, np.zeros_like(waveform), sample_rate)
    return np.asarray(join_pairs(whisper_mel.normalize(energies, paddings)))


def _with_neighbors(frames: np.ndarray) -> np.ndarray:
    """Joins each frame with both neighbors: a dense layer on that is a convolution of width 3."""
    before = np.pad(frames, [(1, 1), (0, 0)])
    return np.hstack([before[:-2], frames, before[2:]])


def _normalize(layers: Layers, name: str, x: np.ndarray) -> np.ndarray:
    """Layer normalization of each row of ``[frames, size]``, with the scale and bias of `name`."""
    x = x - x.mean(axis=1, keepdims=True)
    x /= np.sqrt(np.mean(x**2, axis=1, keepdims=True) + EPSILON)
    return x * layers.parameter(f"{name}/scale") + layers.parameter(f"{name}/bias")


def _attend(query: np.ndarray, key: np.ndarray, value: np.ndarray) -> np.ndarray:
    """Attention of ``[frames, size]``, head by head: the weights of one stay in the cache."""
    heads = (np.hsplit(x, x.shape[1] // HEAD) for x in (query, key, value))
    return np.hstack([_attend_head(*head) for head in zip(*heads, strict=True)])


def _attend_head(query: np.ndarray, key: np.ndarray, value: np.ndarray) -> np.ndarray:
    """One head's attention, softmax(Q K^T / sqrt(d)) V, unmasked; all are ``[frames, d]``."""
    weights = query / np.float32(HEAD**0.5) @ key.T
    # Subtracting each row's maximum leaves the softmax as it is, and avoids overflow.
    weights -= weights.max(axis=1, keepdims=True)
    np.exp(weights, out=weights)
    # Normalizing after the product divides [frames, d] values, not [frames, frames].
    return weights @ value / weights.sum(axis=1, keepdims=True)


def _gelu(x: np.ndarray) -> np.ndarray:
    """GELU by tanh. The cube is a product, since NumPy's power of negative numbers is slow."""
    return x * (0.5 * np.tanh(np.float32((2 / np.pi) ** 0.5) * (x + 0.044715 * x * x * x)) + 0.5)
