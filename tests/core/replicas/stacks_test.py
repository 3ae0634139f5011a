"""A GPU's stacks give the results of single arrays, in as many operations at any depth."""

import collections

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import gossamer
from gossamer.core.jax_tools import accelerators, jaxprs
from gossamer.core.quantization import qat_transform
from gossamer.core.replicas import stacks

from ...arrays import draw

AXES = "site", "host"
ROWS = draw(4, 64, seed=9)


@pytest.fixture
def platform(monkeypatch):
    """Returns a function that makes programs take the paths of a platform."""
    return lambda name: monkeypatch.setattr(accelerators, "find_platform", lambda: name)


def draw_layers(depth, *leading, seed=0):
    shapes = {"kernel": (64, 64), "bias": (64,)}
    return [
        {name: draw(*leading, *shape, seed=seed + layer) / 8 for name, shape in shapes.items()}
        for layer in range(depth)
    ]


def apply(layers, x):
    for layer in layers:
        x = jnp.tanh(x @ layer["kernel"] + layer["bias"][None])
    return x


def on_devices(function):
    mesh = jax.sharding.Mesh(np.reshape(jax.devices()[:8], (2, 4)), AXES)

    @jax.shard_map(mesh=mesh, in_specs=jax.P(AXES), out_specs=jax.P(AXES))
    def mapped(*arguments):
        results = function(*jax.tree.map(lambda x: x[0], arguments))
        return jax.tree.map(lambda x: x[None], results)

    return jax.jit(mapped)


def three_transforms():
    sparse = gossamer.sparse_adamw(1e-2, rate=20, axis_name="site")
    mixed = gossamer.dpsgd(sparse, gossamer.topology.ring(4), axis_name="host")
    return gossamer.straight_through(mixed, apply, ROWS)


def make_step(tx):
    def step(params, state, gradients):
        updates, state = tx.update(gradients, state, params)
        return optax.apply_updates(params, updates), state

    return on_devices(step)


def count_operations(depth):
    tx, params = three_transforms(), draw_layers(depth, 8)
    state = jax.eval_shape(jax.vmap(tx.init), params)
    program = make_step(tx).trace(params, state, params).jaxpr
    return collections.Counter(x.primitive.name for x in jaxprs.walk(program.jaxpr))


@pytest.mark.slow
def test_more_layers_add_no_reduction_product_or_message(platform):
    platform("gpu")
    shallow, deep = count_operations(3), count_operations(7)
    for name in "reduce_sum", "reduce_max", "dot_general", "gather":
        assert deep[name] == shallow[name] > 0, name
    assert deep["scatter"] == deep["scatter-add"] == 0
    # Two neighbors get one vector of the small arrays, and one stack of the kernels if it is large.
    assert (shallow["ppermute"], deep["ppermute"]) == (2, 4)


@pytest.mark.slow
@pytest.mark.parametrize(("name", "branches"), [("gpu", False), ("tpu", True), ("cpu", True)])
def test_only_a_gpu_takes_the_first_step_without_a_branch(name, branches, platform):
    platform(name)
    tx, params = gossamer.straight_through(optax.sgd(0.1), apply, ROWS), draw_layers(3, 8)
    traced = make_step(tx).trace(params, jax.eval_shape(jax.vmap(tx.init), params), params)
    text = traced.lower().as_text()
    assert text.count("stablehlo.while") == branches


@pytest.mark.slow
def test_a_large_model_takes_its_first_step_in_several_branches(platform, monkeypatch):
    platform("gpu")
    monkeypatch.setattr(qat_transform, "_MOST_AT_ONCE", 2 * 64 * 64)
    tx, loaded = gossamer.straight_through(optax.sgd(0.0), apply, ROWS), draw_layers(5, 8)
    arguments = loaded, jax.vmap(tx.init)(optax.tree.zeros_like(loaded)), loaded
    step = make_step(tx).lower(*arguments)
    assert step.as_text().count("stablehlo.while") == 3
    _, state = step.compile()(*arguments)
    jax.tree.map(np.testing.assert_array_equal, state.float_params, loaded)


@pytest.mark.release
def test_stacks_train_as_single_arrays_do(platform):
    params, gradients = draw_layers(3), draw_layers(3, 8, seed=10)
    gradients[1]["kernel"][5, 0, 0] = np.nan
    results = []
    for name in "cpu", "gpu":
        platform(name)
        tx = three_transforms()
        replicas, step = gossamer.replicate((params, jax.jit(tx.init)(params)), 8), make_step(tx)
        results.append(jax.tree.leaves(step(*jax.device_get(replicas), gradients)))
    for expected, found in zip(*results, strict=True):
        assert np.isfinite(found).all()
        np.testing.assert_allclose(found, expected, atol=1e-6)


@pytest.mark.release
@pytest.mark.parametrize("name", ["cpu", "gpu"])
def test_the_first_step_keeps_the_floats_of_rounded_weights_and_takes_other_ones(name, platform):
    platform(name)
    tx, floats = gossamer.straight_through(optax.sgd(0.0), apply, ROWS), draw_layers(3)
    state = tx.init(floats)
    given = jax.tree.map(np.array, gossamer.round_weights(tx, state))
    expected = jax.tree.map(np.array, floats)
    for layers in given, expected:
        layers[1]["kernel"][7] = 3.0  # a row that is changed after rounding
        layers[2]["kernel"] = floats[0]["kernel"] + np.float32(2)  # a loaded weight
    step = make_step(tx)
    params, state = gossamer.replicate((given, state), 8)
    for _ in range(2):  # The second step ignores `params`.
        _, state = step(params, jax.device_get(state), params)
        found = jax.tree.map(lambda x: x[0], jax.device_get(state.float_params))
        jax.tree.map(np.testing.assert_array_equal, found, expected)
        params = [layer | {"kernel": 2 * layer["kernel"]} for layer in params]


@pytest.mark.release
@pytest.mark.parametrize("bits", [4, 8])
def test_a_gpu_rounds_weights_as_a_cpu_does(bits, platform):
    # Padded inputs, an input with tiny weights, and a matrix with too many zeros for the rotation.
    dense, tiny_input = draw(2, 80, 64, seed=1)
    tiny_input[3] /= 1000
    floats, rows = [dense, tiny_input, np.triu(dense)], draw(4, 80, seed=2)
    policy = gossamer.low_bits(weight_bits=bits, activation_bits=32)
    results = []
    for name in "cpu", "gpu":
        platform(name)
        jax.clear_caches()  # `as_floats` keeps its trace
        tx = gossamer.straight_through(
            optax.sgd(0.0), lambda weights, x: sum(x @ w for w in weights), rows, policy=policy
        )
        step = jax.jit(tx.update).trace(floats, tx.init(floats), floats)
        assert ("bf16" in str(step.jaxpr)) == (name == "gpu")
        results.append(step.lower().compile()(floats, tx.init(floats), floats)[0])
    jax.clear_caches()
    for expected, found in zip(*results, strict=True):
        assert np.abs(expected).max() > 1e-3
        np.testing.assert_allclose(found, expected, atol=2e-6)  # a few last bits of weights up to 4


@pytest.mark.slow
@pytest.mark.parametrize("name", ["cpu", "gpu"])
def test_a_first_step_can_be_differentiated(name, platform):
    platform(name)
    tx = gossamer.straight_through(optax.sgd(0.25), apply, ROWS)

    def after_step(params):  # The gradient equals the weights, so a quarter of them goes.
        return tx.update(params, tx.init(params), params)[1].float_params[0]["kernel"].sum()

    slopes = jax.jit(jax.grad(after_step))(draw_layers(2))
    np.testing.assert_allclose(slopes[0]["kernel"], 0.75)


def test_groups_keep_types_and_labels_apart_and_bound_their_size():
    found = []

    def group(small, medium, large):
        items = [small, small.astype(jnp.bfloat16), small, small, large, large, *[medium] * 17]
        found.extend(stacks.find_groups(items, [0, 0, 1, *[0] * 20]))

    shapes = [jax.ShapeDtypeStruct((8, size), np.float32) for size in (4, 2**22, 2**22 + 1)]
    on_devices(group).trace(*shapes)
    assert found == [[0, 3], [1], [2], [4], [5], list(range(6, 22)), [22]]


def test_arrays_that_may_be_sharded_stay_alone():
    mesh = jax.sharding.Mesh(np.array(jax.devices()[:2]), ("model",))
    sharded = jax.device_put(ROWS, jax.NamedSharding(mesh, jax.P("model")))
    found = []
    jax.jit(lambda x: found.extend(stacks.find_groups([x, x]))).trace(sharded)
    assert found == [[0], [1]]
