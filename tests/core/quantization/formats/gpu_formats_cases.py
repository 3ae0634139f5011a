"""A matrix for the 4-bit GPU formats; tools/compressed_tensors_digests.py reads it too."""

import hashlib

import numpy as np


def draw_weight():
    """Returns ``[out, in]`` with ties, groups of zeros or of one sign, and tiny rows."""
    rng = np.random.RandomState(0)  # whose stream is frozen
    weight = rng.randint(-(2**23), 2**23, (512, 256)) * rng.randint(1, 9, (512, 256)) / 2**25
    weight[::2] = np.round(weight[::2] * 64) / 64  # few digits, as in bfloat16, give many ties
    weight[::5] = np.abs(weight[::5])
    weight[0, :128] = 0
    weight[-24:] = np.ldexp(weight[-24:], -np.arange(24)[:, None])
    return weight.astype(np.float32)


def digest(array):
    """Hashes the bits of an array's values; the sign of zero does not count."""
    values = np.asarray(array).astype(np.float32) + np.float32(0)
    return hashlib.sha256(values.tobytes()).hexdigest()[:16]
