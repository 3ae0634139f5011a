"""Random arrays that depend on their arguments alone, not on the order in which tests run."""

import math

import jax
import jax.numpy as jnp
import numpy as np


def draw(*shape, seed=0, dtype=np.float32):
    """Normal numbers by NumPy, which compiles nothing."""
    return np.random.default_rng(seed).normal(size=shape).astype(dtype)


def draw_on_device(*shape, seed=0, dtype=jnp.float32):
    """The same numbers as an array of JAX."""
    return jnp.asarray(draw(*shape, seed=seed, dtype=np.float64), dtype)


def normal(key, *shape):
    """Normal numbers of a key, drawn in a row: four dimensions take ten times longer to compile."""
    return jax.random.normal(key, (math.prod(shape),)).reshape(shape)
