"""Replicas on several named axes give the results of JAX's own `shard_map`, on any devices."""

import functools

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import gossamer
from gossamer.core import learners
from gossamer.core.replicas import device_layout
from gossamer.core.training import fit

from ...logs import logs_nothing

SIZES, AXES = {"site": 2, "host": 4}, ("site", "host")
TARGETS = np.random.default_rng(0).normal(1, size=(8, 40, 32)).astype("f4")
WEIGHTS = np.zeros((40, 32), "f4")


@pytest.mark.parametrize(
    ("sizes", "max_devices", "expected"),
    [
        (SIZES, 1, {}),
        (SIZES, 2, {"site": 2}),
        (SIZES, 7, {"site": 2, "host": 2}),
        (SIZES, 9, SIZES),
        ({"site": 4, "host": 4}, 3, {"site": 2}),
        ({"site": 3, "host": 4}, 2, {}),
        ({"site": 1, "host": 4}, 2, {"site": 1, "host": 2}),
    ],
)
def test_a_device_gets_consecutive_replicas(sizes, max_devices, expected):
    assert device_layout.choose_mesh_shape(sizes, max_devices) == expected


def under_shard_map(function):
    mesh = jax.make_mesh((2, 4), AXES, (jax.sharding.AxisType.Auto,) * 2)

    @jax.jit
    @jax.shard_map(mesh=mesh, in_specs=jax.P(AXES), out_specs=jax.P(AXES))
    def step(*arguments):
        return jax.tree.map(lambda x: x[None], function(*jax.tree.map(lambda x: x[0], arguments)))

    return step, mesh


def on_devices(function, num_devices):
    devices = jax.devices()[:num_devices]
    return gossamer.parallelize(function, SIZES, engine="auto", devices=devices)


def collectives(x):
    ring = [(i, (i + 1) % 4) for i in range(4)]
    return [
        jax.lax.psum(x, "site"),
        jax.lax.pmax(x, "host"),
        jax.lax.pmean(x, AXES),
        jax.lax.axis_index(AXES),
        jax.lax.ppermute(x, "host", ring),
        jax.lax.all_gather(x, "site"),
    ]


@pytest.mark.parametrize("num_devices", [1, 2, 4, 8])
def test_collectives_give_the_results_of_shard_map(num_devices):
    rows = np.arange(24.0, dtype="f4").reshape(8, 3) ** 2
    with logs_nothing():
        found = on_devices(collectives, num_devices)(rows)
    jax.tree.map(np.testing.assert_array_equal, found, under_shard_map(collectives)[0](rows))
    assert len(found[0].devices()) == num_devices


def make_optimizer():
    sparse = gossamer.sparse_adamw(0.1, rate=4, axis_name="site")
    return gossamer.dpsgd(sparse, gossamer.topology.one_peer_exponential(4), axis_name="host")


def update(optimizer, replica, target):
    weights, state = replica
    updates, state = optimizer.update(weights - target, state, weights)
    return optax.apply_updates(weights, updates), state


def train(step, optimizer):
    replicas = gossamer.replicate((WEIGHTS, optimizer.init(WEIGHTS)), 8)
    for _ in range(5):
        replicas = jax.block_until_ready(step(replicas, TARGETS))
    return replicas[0]


@pytest.mark.slow
@pytest.mark.parametrize("num_devices", [1, 2, 4])
def test_the_transforms_train_as_under_shard_map(num_devices):
    optimizer = make_optimizer()
    expected = train(under_shard_map(functools.partial(update, optimizer))[0], optimizer)
    with logs_nothing():
        found = train(on_devices(functools.partial(update, optimizer), num_devices), optimizer)
        mean = gossamer.average(found)  # which must not doubt the replica axis
    np.testing.assert_allclose(found, expected, atol=1e-6)
    np.testing.assert_allclose(mean, np.mean(expected, axis=0), atol=1e-6)


@pytest.mark.slow
@pytest.mark.parametrize(("num_devices", "axis"), [(1, "site"), (1, "host"), (4, "host")])
def test_the_traffic_is_that_of_separate_devices(num_devices, axis):
    optimizer = make_optimizer()
    step = functools.partial(update, optimizer)
    replicas = gossamer.replicate((WEIGHTS, optimizer.init(WEIGHTS)), 8)
    separate, mesh = under_shard_map(step)
    expected = gossamer.measure_traffic(separate, replicas, TARGETS, mesh=mesh, axis_name=axis)
    shared = on_devices(step, num_devices)
    found = gossamer.measure_traffic(shared, replicas, TARGETS, axis_name=axis)
    assert found.num_bytes == expected.num_bytes > 0
    assert found.dense_bytes == expected.dense_bytes
    # The trace for the report must not take the place of the real one.
    assert shared(replicas, TARGETS)[0].devices() == set(jax.devices()[:num_devices])


@pytest.mark.parametrize("num_devices", [1, 2])
def test_a_periodic_exchange_stays_a_branch(num_devices):
    optimizer = gossamer.local_steps(optax.sgd(0.1), 10, axis_name="site")
    replicas = gossamer.replicate((WEIGHTS, optimizer.init(WEIGHTS)), 8)
    step = on_devices(functools.partial(update, optimizer), num_devices)
    text = step.lower(replicas, TARGETS).as_text()
    assert "stablehlo.case" in text or "stablehlo.while" in text


@pytest.mark.slow
def test_a_checkpoint_resumes_on_other_devices(tmp_path):
    def loss(weights, batch, key):
        return jnp.sum((weights - batch + jax.random.normal(key)) ** 2), {}

    def run(folder, num_devices, num_steps):
        optimizer, devices = make_optimizer(), jax.devices()[:num_devices]
        step = on_devices(gossamer.train_step(loss, optimizer, axis_name=AXES), num_devices)
        state = gossamer.init_state(WEIGHTS, optimizer, jax.random.key(0), num_learners=8)
        state = learners.place(state, SIZES, engine="auto", devices=devices)
        options = {"num_steps": num_steps, "checkpoint_every": 9, "log_every": 9}
        return fit(step, state, iter([TARGETS] * 6), run_folder=tmp_path / folder, **options)

    run("moved", 4, 2)
    run("moved", 1, 4)
    # The third step's noise would differ by about 0.1, had the keys or the residuals been lost.
    np.testing.assert_allclose(run("moved", 2, 6).params, run("whole", 1, 6).params, atol=1e-5)


@pytest.mark.parametrize(
    ("options", "remedy"),
    [({"engine": "pmap"}, 'engine="auto"'), ({"axis_name": "site"}, "leave out `axis_name`")],
)
def test_options_that_contradict_the_axes_are_refused(options, remedy):
    with pytest.raises(ValueError, match=remedy):
        gossamer.parallelize(collectives, SIZES, **options)


def test_a_gather_over_several_axes_names_the_remedy():
    with pytest.raises(AssertionError, match="one axis after the other"):
        on_devices(lambda x: jax.lax.all_gather(x, AXES), 1)(np.zeros(8))
