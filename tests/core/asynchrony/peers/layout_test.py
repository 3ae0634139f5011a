"""Models of nnx, linen and equinox, as people hand them to `mix`."""

import flax.linen as nn
import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from flax.training.train_state import TrainState

from .network import are_at, gossip, mean_of


def linear(nnx, value):
    model = nnx.Linear(2, 2, rngs=nnx.Rngs(0))
    model.kernel[...] = jnp.full((2, 2), value)
    return model


def test_a_module_changes_in_place_for_its_cached_steps_and_its_views(network, nnx):
    models = [linear(nnx, 1.0), linear(nnx, 3.0)]
    cached = nnx.cached_partial(nnx.jit(lambda model: model.kernel[0, 0]), models[1])
    view = nnx.view(models[1], raise_if_not_found=False)
    peers, trees = network.start(*models)
    gossip(peers, trees, lambda: abs(cached() - 2) < 1e-5)
    assert trees[1] is models[1]
    np.testing.assert_allclose(view.kernel[...], 2, rtol=1e-4)


@pytest.mark.slow
def test_a_newcomer_changes_in_place_and_the_average_does_not(network, nnx):
    first, second, model = network.join(), network.join(), linear(nnx, 5.0)
    first.start(linear(nnx, 1.0), None)
    assert second.start(model, None)[0] is model
    np.testing.assert_array_equal(model.kernel[...], 1)
    network.cut_off = {first.name}
    first.mix(linear(nnx, 3.0))
    network.cut_off = set()
    np.testing.assert_array_equal(second.average().kernel[...], 2)
    np.testing.assert_array_equal(model.kernel[...], 1)


@pytest.mark.slow
def test_tied_variables_stay_one_also_between_modules(network, nnx):
    def create(value):
        layer = linear(nnx, value)
        return {"both": nnx.Sequential(layer, layer), "one": layer, "scale": jnp.full(2, value)}

    peers, trees = network.start(create(1.0), create(3.0))
    gossip(peers, trees, lambda: np.allclose(trees[1]["both"].layers[1].kernel[...], 2))
    for tree in trees[1], peers[1].average():
        assert tree["both"].layers[0] is tree["both"].layers[1] is tree["one"]
        np.testing.assert_allclose(tree["scale"], 2, rtol=1e-3)


@pytest.mark.release
@pytest.mark.parametrize("kind", ["TrainState", "pair", "nnx"])
def test_the_state_of_an_optimizer_stays_each_peers_own(network, nnx, kind):
    optimizer = optax.adam(0.1)

    def create(gradient):
        """A tree after one step, and what gives its first bias and that one's moment."""
        if kind == "nnx":
            model = linear(nnx, 1.0)
            state = nnx.Optimizer(model, optimizer, wrt=nnx.Param)
            state.update(model, jax.tree.map(lambda x: 0 * x + gradient, nnx.state(model)))
            return (model, state), lambda x: (x[0].bias[0], x[1].opt_state[0].mu["bias"][0])
        params = nn.Dense(2).init(jax.random.key(0), jnp.ones((1, 2)))["params"]
        state = TrainState.create(apply_fn=None, params=params, tx=optimizer)
        state = state.apply_gradients(grads=jax.tree.map(lambda x: 0 * x + gradient, params))
        if kind == "pair":
            pair = state.params, state.opt_state
            return pair, lambda x: (x[0]["bias"][0], x[1][0].mu["bias"][0])
        return state, lambda x: (x.params["bias"][0], x.opt_state[0].mu["bias"][0])

    (one, read), (other, _) = create(1.0), create(-1.0)
    peers, trees = network.start(one, other)
    gossip(peers, trees, lambda: all(abs(read(tree)[0]) < 1e-5 for tree in trees))
    np.testing.assert_allclose([read(tree)[1] for tree in trees], [0.1, -0.1], rtol=1e-5)


@pytest.mark.release
def test_modules_of_nnx_share_statistics_and_keep_their_random_keys(network, nnx):
    def create(seed):
        rngs = nnx.Rngs(seed)
        model = nnx.Sequential(nnx.BatchNorm(2, momentum=0, rngs=rngs), nnx.Dropout(0.5, rngs=rngs))
        model(jnp.full((4, 2), 2.0 * seed))
        return model

    peers, models = network.start(create(0), create(1))
    gossip(peers, models, lambda: all(np.allclose(x.layers[0].mean[...], 1) for x in models))
    keys = [jax.random.key_data(x.layers[1].rngs.key[...]) for x in (*models, create(1))]
    assert (keys[0] != keys[1]).any()
    np.testing.assert_array_equal(keys[1], keys[2])


@pytest.mark.release
def test_modules_of_equinox_keep_their_functions_and_share_their_state(network):
    eqx = pytest.importorskip("equinox")

    def create(seed):
        def layers():
            dense = eqx.nn.MLP(2, 2, 4, 1, key=jax.random.key(seed))
            return eqx.nn.Sequential([dense, eqx.nn.BatchNorm(2, "rows", momentum=0, mode="batch")])

        model, state = eqx.nn.make_with_state(layers)()
        apply = jax.vmap(model, (0, None), (0, None), axis_name="rows")
        return model, apply(jnp.ones((3, 2)), state)[1]

    def floats(tree):
        return jax.tree.leaves(eqx.filter(tree, eqx.is_inexact_array))

    starts = create(0), create(1)
    mean = dict(enumerate(mean_of([floats(x) for x in starts])))
    peers, trees = network.start(*starts)
    gossip(peers, trees, lambda: are_at([floats(x) for x in trees], mean, 1e-5))
    assert trees[1][0].layers[0].activation is starts[1][0].layers[0].activation
