"""Compares the result of a miniature with the sample that is kept under its version numbers."""

from pathlib import Path

import jax
import numpy as np
import pytest

from gossamer.core.quantization import deployed

NUM_SAMPLES = 2000
# Another processor or jax rounds a few ties the other way, and GPTQ passes that on to later rows.
# A change as small as twice the damping of GPTQ changes more.
MOST_CHANGED = 0.02


def check(name, arrays, *, tolerance=2e-3):
    """Fails if a sample of some arrays, each by its own root mean square, is not the kept one."""
    scaled = [np.ravel(x) / np.sqrt(np.mean(np.square(x, dtype=np.float32))) for x in arrays]
    values = np.concatenate(scaled)
    sample = values[np.linspace(0, len(values) - 1, NUM_SAMPLES).astype(int)]
    path = Path(__file__).with_name(f"{name}.npy")
    if not path.exists():
        np.save(path, sample.astype(np.float16))
        pytest.fail(f"{path.name} is new, and is now written; commit it.")
    changed = np.mean(~np.isclose(sample, np.load(path), rtol=tolerance, atol=tolerance))
    assert changed <= MOST_CHANGED, f"{changed:.1%} differ from {path.name}; see the README there."


def check_weights(name, params):
    """Holds the matrices that quantized parameters stand for."""
    dequantize = jax.jit(deployed(lambda tree: jax.tree.map(lambda x: 1.0 * x, tree)))
    check(name, [np.asarray(x) for x in jax.tree.leaves(dequantize(params)) if x.ndim > 1])
