"""What is saved from `straight_through` runs with the user's module, and is the trained model."""

import equinox as eqx
import flax.linen as nn
import jax
import numpy as np
import optax
import pytest
from flax import nnx

import gossamer

from ...arrays import draw
from ...logs import logs
from .formats.q4_0_cases import by_gguf

pytestmark = pytest.mark.slow

X, KERNEL = draw(4, 32) + 2, draw(32, 32, seed=1) / 6


def wrap(function):
    return gossamer.straight_through(optax.sgd(0.1, 0.9), function, X, policy=gossamer.q4_0())


def check_file(packed, module, expected, folder, x=X):
    packed.save(folder / "model")
    loaded = gossamer.load_pretrained(folder / "model", module)
    np.testing.assert_allclose(loaded(x), expected, atol=2e-5)  # sums of 32 terms up to 5


def test_averaged_weights_give_a_file_for_a_module_of_linen(tmp_path):
    module = nn.Dense(32, use_bias=False)
    tx = wrap(lambda params, x: module.apply({"params": params}, x))
    state = tx.init({"kernel": draw(32, 32)})
    assert optax.tree_map_params(tx, np.shape, state).float_params == {"kernel": (32, 32)}
    check_file(gossamer.pack_model(tx, {"kernel": KERNEL}), module, X @ by_gguf(KERNEL), tmp_path)


@pytest.mark.release
def test_linen_gets_its_trained_statistics(tmp_path):
    module = nn.Sequential([nn.Dense(32), nn.BatchNorm(use_running_average=True)])
    start = jax.jit(module.init)(jax.random.key(0), X)
    tx = wrap(lambda params, x: module.apply(start | {"params": params}, x))
    state = tx.init(start["params"])
    trained = {"batch_stats": jax.tree.map(lambda x: x + 1, start["batch_stats"])}
    with pytest.raises(ValueError, match=r"batch statistics.*variables="):
        gossamer.pack_model(tx, state, module=module)
    expected = module.apply(trained | {"params": gossamer.round_weights(tx, state)}, X)
    packed = gossamer.pack_model(tx, state, module=module, variables=trained)
    check_file(packed, module, expected, tmp_path)


def test_nnx_gets_its_trained_statistics(tmp_path):
    rngs = nnx.Rngs(0)
    model = nnx.Sequential(
        nnx.Linear(32, 32, rngs=rngs), nnx.BatchNorm(32, momentum=0.5, rngs=rngs)
    )
    fresh = nnx.clone(model)
    fresh.eval()
    graph, _, statistics = nnx.split(fresh, nnx.Param, ...)
    tx = wrap(lambda params, x: nnx.merge(graph, params, statistics)(x))
    optimizer = nnx.Optimizer(model, tx, wrt=nnx.Param)

    @nnx.jit
    def step(model, optimizer):
        optimizer.update(model, nnx.grad(lambda model: ((model(X) - X) ** 2).mean())(model))

    step(model, optimizer)
    model.eval()
    with logs(match="batch statistics .*module=model"):
        gossamer.pack_model(tx, optimizer.opt_state)
    check_file(
        gossamer.pack_model(tx, optimizer.opt_state, module=model), fresh, model(X), tmp_path
    )
    with pytest.raises(ValueError, match="`module` has no parameter layers/0/bias"):
        gossamer.pack_model(tx, optimizer.opt_state, module=model.layers[0])


def test_files_without_statistics_open_with_nnx_and_equinox(tmp_path):
    module = nnx.Linear(32, 32, rngs=nnx.Rngs(0))
    graph, params = nnx.split(module)
    tx = wrap(lambda params, x: nnx.merge(graph, params)(x))
    expected = X @ by_gguf(module.kernel[...])
    check_file(gossamer.pack_model(tx, tx.init(params)), module, expected, tmp_path)

    module = eqx.nn.Linear(32, 32, use_bias=False, key=jax.random.key(0))
    tx = wrap(lambda module, x: jax.vmap(module)(x))
    for options in {}, {"module": module}:
        packed = gossamer.pack_model(tx, tx.init(module), **options)
        check_file(packed, module, X[0] @ by_gguf(module.weight.T), tmp_path, X[0])
