"""`pack_model` refuses lost batch statistics, logs doubtful ones, and packs all others."""

import equinox as eqx
import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import gossamer

from ....arrays import draw
from ....logs import logs, logs_nothing

X, KERNEL = draw(8, 64), draw(64, 64, seed=1) / 8


def standardized(params, x):
    return ((x - params["own"]["mean"]) / params["own"]["scale"][None]) @ params["kernel"]


def prototypes(params, x):
    distances = (x @ params["kernel"])[:, None] - params["own"]["mean"][None]
    return -jnp.mean((distances / params["own"]["scale"][None, None]) ** 2, axis=-1)


def gaussian_policy(params, x):
    return (x @ params["kernel"] @ params["own"]["mean"]) * params["own"]["scale"][None]


@pytest.mark.release
@pytest.mark.parametrize(
    ("function", "mean"), [(standardized, X[:1]), (prototypes, X), (gaussian_policy, KERNEL)]
)
def test_an_array_named_mean_is_packed_quietly(function, mean):
    params = {"kernel": KERNEL, "own": {"mean": mean, "scale": np.ones(64, np.float32)}}
    model = gossamer.quantize(function, activation_bits=32)
    expected = jax.jit(model)(params, X)
    with logs_nothing():
        packed = gossamer.pack_model(model, params)
    np.testing.assert_allclose(packed(X), expected, atol=1e-5)  # sums of 64 terms


@pytest.mark.release
def test_statistics_left_in_a_split_state_are_logged_and_the_remedy_works(nnx):
    rngs = nnx.Rngs(0)
    layers = nnx.Linear(64, 32, rngs=rngs), nnx.BatchNorm(32, momentum=0.5, rngs=rngs)
    model = nnx.Sequential(*layers)
    graph, params, initial = nnx.split(model, nnx.Param, ...)
    tx = gossamer.straight_through(
        optax.sgd(0.1), lambda params, x: nnx.merge(graph, params, initial, copy=True)(x), X
    )
    state = tx.init(params)
    trained = nnx.merge(graph, params, initial, copy=True)
    trained(X)
    statistics = nnx.state(trained, nnx.BatchStat)

    with logs(match=r"initial values: layers/1/mean.*nnx\.update"):
        gossamer.pack_model(tx, state, module=model)
    nnx.update(model, statistics)
    with logs_nothing():
        packed = gossamer.pack_model(tx, state, module=model)
    np.testing.assert_array_equal(packed.params["layers/1/mean"], trained.layers[1].mean[...])


def make_network(nnx, use="batch", **options):
    """A layer whose batch norm uses each "batch", is "frozen" in its call, or is "unused"."""

    class Network(nnx.Module):
        def __init__(self):
            self.dense = nnx.Linear(64, 32, rngs=nnx.Rngs(0))
            self.norm = nnx.BatchNorm(32, rngs=nnx.Rngs(0), **options)

        def __call__(self, x):
            y = self.dense(x)
            if use == "unused":
                return y
            return self.norm(y, use_running_average=True) if use == "frozen" else self.norm(y)

    return Network()


def train_only_parameters(nnx, plain, method):
    """Takes a step that drops the statistics; returns its outputs, and a call of `pack_model`."""
    model = gossamer.quantize(plain, activation_bits=32) if method == "quantize" else plain
    graph, params, rest = nnx.split(model, nnx.Param, ...)

    def apply(params, x):
        return nnx.merge(graph, params, rest, copy=True)(x)

    tx = optax.adamw(0.01, weight_decay=0.1)
    tx = tx if method == "quantize" else gossamer.straight_through(tx, apply, X)

    @jax.jit
    def step(params, state):
        gradients = jax.grad(lambda params: jnp.sum(apply(params, X) * X[:, :32]))(params)
        updates, state = tx.update(gradients, state, params)
        params = optax.apply_updates(params, updates)
        return params, state, apply(params, X)

    params, state, outputs = step(params, tx.init(params))
    nnx.update(model, params)
    if method == "quantize":
        return outputs, lambda: gossamer.pack_model(model)
    return outputs, lambda: gossamer.pack_model(tx, state, module=model)


@pytest.mark.release
@pytest.mark.parametrize(
    ("method", "options"),
    [
        ("quantize", {}),
        ("quantize", {"use_bias": False, "use_scale": False}),
        ("straight_through", {}),
    ],
)
def test_statistics_that_training_dropped_are_refused(nnx, method, options):
    _, pack = train_only_parameters(nnx, make_network(nnx, **options), method)
    with pytest.raises(ValueError, match=r"statistics of norm were never updated.*nnx\.update"):
        pack()


@pytest.mark.slow
@pytest.mark.parametrize("method", ["quantize", "straight_through"])
@pytest.mark.parametrize(
    "options", [{"use_running_average": True}, {"use": "frozen"}, {"use": "unused"}], ids=str
)
def test_a_frozen_or_unused_norm_is_packed_with_its_initial_statistics(nnx, method, options):
    expected, pack = train_only_parameters(nnx, make_network(nnx, **options), method)
    small = pack()
    found = jax.jit(small.apply)(small.params, X)
    np.testing.assert_allclose(found, expected, atol=1e-5)  # sums of 64 terms


@pytest.mark.release
@pytest.mark.parametrize("mode", ["batch", "ema"])
def test_the_first_state_of_a_trained_equinox_module_is_refused(mode):
    def make():
        linear = eqx.nn.Linear(64, 32, key=jax.random.key(0))
        return eqx.nn.Sequential([linear, eqx.nn.BatchNorm(32, "batch", mode=mode)])

    @eqx.filter_jit
    @eqx.filter_grad(has_aux=True)
    def differentiate(model, state):
        y, state = jax.vmap(model, (0, None), (0, None), axis_name="batch")(X, state)
        return jnp.sum(y * X[:, :32]), state

    plain, first = eqx.nn.make_with_state(make)()
    model = gossamer.quantize(plain)
    gradients, last = differentiate(model, first)
    model = eqx.apply_updates(model, gradients)
    with pytest.raises(ValueError, match=r"layers/1 were never updated.*last `State`"):
        gossamer.pack_model(model, first)
    gossamer.pack_model(model, last)
    # The weights alone need no statistics.
    assert gossamer.round_weights(model).layers[0].weight.shape == (32, 64)
