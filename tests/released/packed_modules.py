"""Modules with more than weights, which their packed files hold in notes and further arrays.

Each is made with a `level`, which its statistics, buffers and numbers take. They are packed with
`LEVEL`, and loaded into modules of another one.
"""

from pathlib import Path

import equinox as eqx
import jax
import jax.numpy as jnp
import numpy as np
from flax import nnx

import gossamer

LEVEL = 3.0
ROW = np.random.default_rng(0).normal(size=32).astype(np.float32)


class NnxNet(nnx.Module):
    def __init__(self, level):
        self.layer = nnx.Linear(32, 32, rngs=nnx.Rngs(0))
        self.mean = nnx.BatchStat(jnp.full(32, level))
        self.buffer = jnp.full(32, level)

    def __call__(self, x):
        return self.layer(x - self.mean[...]) * self.buffer


class EquinoxNet(eqx.Module):
    layer: eqx.nn.Linear
    mean: eqx.nn.StateIndex
    gain: float

    def __init__(self, level):
        self.layer = eqx.nn.Linear(32, 32, key=jax.random.key(0))
        self.mean = eqx.nn.StateIndex(jnp.full(32, level))
        self.gain = level

    def __call__(self, x, state):
        return self.layer(x - state.get(self.mean)) * self.gain


def write() -> None:
    """Writes the folder `packed`. Activations stay in float, so all processors agree."""
    Path("packed").mkdir()
    module = gossamer.quantize(NnxNet(LEVEL), activation_bits=32)
    module.penalty = nnx.Variable(jnp.ones(()))  # as a call may leave it; a fresh module has none
    np.save("packed/nnx.npy", module(ROW))
    small = gossamer.pack_model(module)
    small.save("packed/nnx.safetensors")
    # A program of `jax.export` holds the static fields of its packed arguments.
    exported = jax.export.export(jax.jit(lambda weight: None))(small.params["layer/kernel"])
    Path("packed/program").write_bytes(exported.serialize())

    module, state = eqx.nn.make_with_state(EquinoxNet)(LEVEL)
    module = gossamer.quantize(module, activation_bits=32)
    np.save("packed/equinox.npy", module(ROW, state))
    gossamer.pack_model(module, state).save("packed/equinox.safetensors")
