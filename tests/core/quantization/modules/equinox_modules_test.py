"""A quantized module of equinox, with its functions and flags among its leaves."""

import equinox as eqx
import jax
import numpy as np
import optax
import pytest

import gossamer

X = np.random.default_rng(0).normal(size=(32, 48)).astype(np.float32)


class Model(eqx.Module):
    network: eqx.nn.MLP
    dropout: eqx.nn.Dropout

    def __init__(self, seed):
        self.network = eqx.nn.MLP(48, 48, 64, 1, key=jax.random.key(seed))
        self.dropout = eqx.nn.Dropout(0.1)

    def __call__(self, x, key=None):
        return self.network(self.dropout(x, key=key))


@pytest.mark.release
def test_an_unchanged_loop_trains_and_the_file_gives_the_trained_outputs(tmp_path):
    keys = jax.random.split(jax.random.key(0), len(X))
    model, optimizer = gossamer.quantize(Model(0)).init(X[0], key=keys[0]), optax.adam(1e-2)
    state, losses = optimizer.init(eqx.filter(model, eqx.is_array)), []

    @eqx.filter_jit
    def step(model, state):
        loss = eqx.filter_value_and_grad(lambda m: ((jax.vmap(m)(X, keys) - X) ** 2).mean())
        value, gradients = loss(model)
        updates, state = optimizer.update(gradients, state)
        return eqx.apply_updates(model, updates), state, value

    for _ in range(40):
        model, state, loss = step(model, state)
        losses.append(float(loss))
    assert losses[-1] < losses[0] / 4

    gossamer.pack_model(model).save(path := tmp_path / "model.safetensors")
    loaded = gossamer.load_pretrained(path, Model(1)).module
    run = eqx.filter_jit(lambda model: jax.vmap(model)(X))
    np.testing.assert_array_equal(run(loaded), run(model.network))
