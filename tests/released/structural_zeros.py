"""Matrices with structural zeros, which release 0.12.0 recognized by their first values.

zeros/NAME.npz            the weight of each model in `MODELS` after training; the outputs of its
                          packed file, and those of a new process that restored the weight
zeros/NAME.safetensors    its packed file
zeros/optimizer.*         a state of `straight_through` with a causal matrix, and its packed outputs
defaults/                 the models of `defaults_of_0_11.py`, under this release's defaults

Activations stay in float where possible, so that all processors agree. Write the archive as
`write_archive.py` says, by running this module.
"""

from pathlib import Path

import jax
import numpy as np
import optax
from flax import serialization

import gossamer

from . import defaults_of_0_11
from .defaults_of_0_11 import INPUTS, WIDTH, dense, draw

_DENSE = draw(1, WIDTH, WIDTH)
_DISTANCES = np.subtract.outer(np.arange(WIDTH), np.arange(WIDTH))
_ORDER = np.argsort(draw(2, WIDTH))
CAUSAL = np.triu(_DENSE)
MODELS = {
    "causal": CAUSAL,
    "permuted": CAUSAL[_ORDER][:, _ORDER],
    "banded": _DENSE * (np.abs(_DISTANCES) < 3),
    "dilated": _DENSE * (_DISTANCES % 4 == 0),
    "blocks": _DENSE * np.kron(np.eye(4, dtype=np.float32), np.ones((16, 16), np.float32)),
    "pruned": _DENSE * (draw(3, WIDTH, WIDTH) > 0),  # no pattern, so it was rotated
    "activations": CAUSAL,  # with the default of 8 bits
    "filled": CAUSAL,  # only at first: trained without the rotation, but restored with it
    "scanned": CAUSAL,  # in `lax.scan`: trained with the rotation, but restored without it
}
"""The initial weights."""
_NUM_STEPS = 2


def quantize(name, **options):
    policy = None if name == "activations" else defaults_of_0_11.weights_only()
    return gossamer.quantize(dense, policy, **options)


def create_optimizer(**options):
    return gossamer.straight_through(optax.sgd(1e-2), dense, INPUTS, **options)


def _train(name, model):
    is_trained = (MODELS[name] != 0) | (name == "filled")

    def step(params, _=None):
        gradients = jax.grad(lambda params: model(params, INPUTS).var())(params)
        return {"kernel": params["kernel"] - is_trained * gradients["kernel"]}, None

    params = {"kernel": MODELS[name]}
    if name == "scanned":
        return jax.jit(lambda params: jax.lax.scan(step, params, length=_NUM_STEPS)[0])(params)
    for _ in range(_NUM_STEPS):
        params, _ = jax.jit(step)(params)
    return params


def write():
    """Writes the folder `zeros`."""
    folder = Path("zeros")
    folder.mkdir()
    for name in MODELS:
        model = quantize(name)
        params = _train(name, model)
        packed = gossamer.pack_model(model, params)
        packed.save(folder / f"{name}.safetensors")
        restored = jax.jit(quantize(name))(params, INPUTS)
        np.savez(folder / f"{name}.npz", **params, packed=packed(INPUTS), restored=restored)

    optimizer, params = create_optimizer(), {"kernel": CAUSAL}
    _, state = jax.jit(optimizer.update)(params, optimizer.init(params), params)
    (folder / "optimizer.msgpack").write_bytes(serialization.to_bytes(state))
    np.savez(folder / "optimizer.npz", packed=gossamer.pack_model(optimizer, state)(INPUTS))


if __name__ == "__main__":
    from . import write_archive  # which imports all fields, and the tests of this module need none

    write()
    defaults_of_0_11.write()
    for kind in "zeros", "defaults":
        write_archive._pack(f"{kind}-{write_archive.RELEASE}", [kind])
