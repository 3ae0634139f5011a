"""Tells whether two lowered computations are the same, so that one executable can serve both."""

import hashlib
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np


def fingerprint(lowered: jax.stages.Lowered) -> bytes | None:
    """Returns a digest of all that a computation does; None if that cannot be known here.

    Its StableHLO text is not enough: JAX passes closed-over arrays of over a kilobyte as hidden
    arguments, whose values the executable keeps and the text lacks.
    """
    text = lowered.as_text()
    if "callback" in text:  # The text does not tell which Python function it calls.
        return None
    digest = hashlib.sha256(text.encode())
    lowering: Any = lowered._lowering  # JAX has no public name for those arguments.
    for constant in lowering.const_args:
        if isinstance(constant, jax.Array) and not constant.is_fully_addressable:
            return None  # Other processes hold parts of it.
        is_key = jnp.issubdtype(constant.dtype, jax.dtypes.prng_key)
        values = jax.random.key_data(constant) if is_key else constant
        digest.update(np.asarray(values).tobytes())  # The text has its shape and dtype.
    return digest.digest()
