"""Sizes and positional encoding of Whisper; without JAX."""

import numpy as np

from ..config.hybrid import Encoder

SIZES: dict[Encoder, tuple[int, int]] = {"whisper-tiny": (4, 384), "whisper-base": (6, 512)}
"""Layers of self-attention, and the size of hidden states."""
HEAD = 64
"""Size of an attention head."""
MAX_TOKENS = 448
"""Most tokens of a text with its prefix: the size of the decoder's table of positions."""
EPSILON = 1e-5
"""What layer normalization adds to the variance."""


def sinusoids(frames: int, size: int) -> np.ndarray:
    """Positional encoding ``[frames, size]`` float32, from 1 to 10^-4 radians per frame."""
    rates = 10_000.0 ** -np.linspace(0, 1, size // 2)
    angles = np.arange(frames)[:, None] * rates
    return np.concatenate([np.sin(angles), np.cos(angles)], axis=1).astype(np.float32)
