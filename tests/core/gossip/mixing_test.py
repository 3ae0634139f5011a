"""The guard against gradients that are sums over the learners, and branches compiled once each.

That `pull` follows the dense matrix in every engine is tested by `gossip_engines_test.py`.
"""

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from jax.sharding import PartitionSpec

from gossamer.core import learners
from gossamer.core.gossip import (
    bias_correction,
    delayed_mean,
    gossip,
    hierarchical,
    local_sgd,
    mixing,
    push_sum,
    topology,
    topology_algebra,
)
from gossamer.core.gradient_compression import error_feedback, low_rank, sign, sparsification

from .gossip_cases import ENGINES, assert_trees_equal, one_update, random_tree

INPUTS = np.random.RandomState(0).rand(8, 4).astype(np.float32) + 0.5


def loss(weights, inputs):
    return jnp.sum(jnp.square(inputs * weights))


def train_on_mesh(params, spec, *, prepare=lambda x: x, check_vma=True):
    """(gradients, updates) of 8 learners, where the user maps over the mesh."""
    optimizer = gossip.dpsgd(optax.sgd(0.1), topology.ring(8), order="awc")

    def step(weights, inputs):
        weights = prepare(weights.reshape(4))
        gradient = jax.grad(loss)(weights, inputs[0])
        updates, _ = optimizer.update(gradient, optimizer.init(weights), weights)
        return gradient[None], updates[None]

    sharded = PartitionSpec("learner")
    mesh = learners.learner_sharding(8).mesh
    mapped = jax.shard_map(
        step, mesh=mesh, in_specs=(spec, sharded), out_specs=sharded, check_vma=check_vma
    )
    return jax.jit(mapped)(params, INPUTS)


def own(weights):
    return jax.lax.pcast(weights, "learner", to="varying")


@pytest.mark.slow
def test_the_gradient_of_shared_parameters_is_a_sum():
    """What the guard is for: the trap is a fact of JAX."""

    def gradient(weights, inputs):
        return jax.grad(loss)(weights, inputs[0])[None]

    specs = {"in_specs": (PartitionSpec(), PartitionSpec("learner"))}
    specs["out_specs"] = PartitionSpec("learner")
    mesh = learners.learner_sharding(8).mesh
    found = [
        jax.jit(jax.shard_map(gradient, mesh=mesh, check_vma=check_vma, **specs))(
            jnp.ones(4), INPUTS
        )
        for check_vma in (True, False)
    ]
    local = 2.0 * np.square(INPUTS)
    np.testing.assert_allclose(found[0], np.broadcast_to(local.sum(axis=0), (8, 4)), rtol=1e-6)
    np.testing.assert_allclose(found[1], local, rtol=1e-6)


@pytest.mark.slow
def test_shared_parameters_are_refused_where_types_are_checked():
    message = r"`params` must be a separate copy.*sum over the replicas.*to=\"varying\""
    with pytest.raises(ValueError, match=message):
        train_on_mesh(jnp.ones(4), PartitionSpec())


@pytest.mark.slow
@pytest.mark.parametrize(
    ("params", "spec", "options"),
    [
        (jnp.ones(4), PartitionSpec(), {"check_vma": False}),
        (jnp.ones(4), PartitionSpec(), {"prepare": own}),
        (jnp.ones((8, 4)), PartitionSpec("learner"), {}),
    ],
    ids=["unchecked", "pcast", "leading axis"],
)
def test_own_parameters_pass_with_local_gradients(params, spec, options):
    gradients, updates = train_on_mesh(params, spec, **options)
    np.testing.assert_allclose(gradients, 2.0 * np.square(INPUTS), rtol=1e-6)
    np.testing.assert_allclose(updates, -0.2 * np.square(INPUTS), rtol=1e-6)


@pytest.mark.slow
def test_a_mixing_that_comes_again_is_the_same_branch():
    graph = topology_algebra.reshuffle(topology.random_ring(8, seed=0, period=3), seed=0)
    x = np.random.default_rng(0).standard_normal((8, 5)).astype(np.float32)
    run = learners.parallelize(
        lambda x, step: mixing.pull(x, graph, step, "learner"), 8, engine="shard_map"
    )
    text = str(jax.make_jaxpr(run)(x, np.zeros(8, np.int32)))
    assert text.count("= ppermute[") == 3 * 2  # Three rings of two messages, not 48.
    for step in (0, 3, 17, 48):
        expected = (graph.matrix(step) - np.eye(8)) @ x
        found = run(x, np.full(8, step, np.int32))
        np.testing.assert_allclose(found, expected, rtol=1e-6, atol=1e-6)


def test_another_axis_size_is_refused():
    x = jnp.zeros((4, 2))
    run = learners.parallelize(lambda x: mixing.check_learners(x, 8, "learner"), 4)
    with pytest.raises(ValueError, match=r"`topology` has .* replicas, but the axis .* size 4"):
        run(x)


MOMENTUM = optax.sgd(0.1, momentum=0.9)
RING = topology.ring(4)
EXCHANGES = {
    "mean": optax.chain(gossip.all_reduce(), MOMENTUM),
    "gossip": gossip.dpsgd(MOMENTUM, RING),
    "delay by one": delayed_mean.delay_by_one(MOMENTUM, 4, form="B"),
    "nodes": hierarchical.node_dpsgd(MOMENTUM, topology.ring(2), 2),
    "tracking": bias_correction.gradient_tracking(MOMENTUM, RING),
    "D2": bias_correction.d2(MOMENTUM, topology_algebra.lazy(RING)),
    "push-sum": optax.chain(optax.sgd(0.1), push_sum.push_sum(RING.matrix())),
    "outer": local_sgd.outer_step(MOMENTUM, gossip.dpsgd(optax.sgd(1.0), RING, order="atc"), 2),
    "ScaleCom": optax.chain(sparsification.scalecom(4), MOMENTUM),
    "PowerSGD": optax.chain(error_feedback.error_feedback(low_rank.power_sgd(), 4), MOMENTUM),
    "signs": optax.chain(error_feedback.error_feedback(sign.sign_compressor(), 32), MOMENTUM),
}


def exchange(transform, spoilt, engine="vmap"):
    """Parameters after four updates; in the second one learner 2 has another gradient."""
    run = learners.parallelize(one_update(transform), 4, engine=engine)
    params = learners.replicate(jax.tree.map(lambda x: x[0], random_tree(0, 4)), 4)
    state = learners.replicate(transform.init(jax.tree.map(lambda x: x[0], params)), 4)
    for step in range(4):
        gradients = random_tree(step + 1, 4)
        if step == 1:
            for x in gradients.values():
                x[2] = spoilt
        params, state = run(params, gradients, state)
    return params


@pytest.mark.release
@pytest.mark.parametrize("name", EXCHANGES)
def test_a_bad_batch_counts_as_a_gradient_of_zero(name):
    found = exchange(EXCHANGES[name], np.nan)
    assert_trees_equal(found, exchange(EXCHANGES[name], 0.0))
    assert all(np.isfinite(x).all() for x in jax.tree.leaves(found))


@pytest.mark.release
@pytest.mark.parametrize("engine", ENGINES)
def test_a_bad_batch_stops_no_engine(engine):
    found = exchange(EXCHANGES["ScaleCom"], np.inf, engine)
    assert all(np.isfinite(x).all() for x in jax.tree.leaves(found))


@pytest.mark.slow
def test_nothing_is_good():
    assert mixing.leave_out_bad({"frozen": None}) == {"frozen": None}


@pytest.mark.slow
def test_an_accelerator_finds_a_bad_array_without_a_loop():
    traced = jax.jit(mixing.leave_out_bad).trace([jnp.ones(2)] * 3)
    assert "stablehlo.while" not in traced.lower(lowering_platforms=("cuda",)).as_text()


@pytest.mark.slow
def test_a_period_that_repeats_a_mixing_keeps_its_order():
    from_next, from_previous = (((1, 2, 0), 1.0),), (((2, 0, 1), 1.0),)
    graph = topology.Topology(3, (from_next, from_next, from_previous))
    run = learners.parallelize(
        lambda x, step: x + mixing.pull(x, graph, step, "learner"), 3, engine="shard_map"
    )
    x = np.array([10, 20, 30], np.float32)
    found = [run(x, np.full(3, step, np.int32)).tolist() for step in range(4)]
    assert found == [[20, 30, 10], [20, 30, 10], [30, 10, 20], [20, 30, 10]]


def pull_to_mean(x):
    graph = topology.complete(jax.lax.axis_size("learner"))
    return mixing.pull(x, graph, jnp.int32(0), "learner")


@pytest.mark.slow
def test_devices_average_half_precision_weights_in_float32():
    x = np.array([256, 258, 260, 262], jnp.bfloat16)  # bfloat16 lacks their mean, 259
    found = learners.parallelize(pull_to_mean, 4, engine="shard_map")(x)
    assert found.tolist() == [3, 1, -1, -3]


@pytest.mark.slow
def test_replicas_of_several_devices_sum_in_the_order_of_simulated_ones():
    x = np.random.default_rng(0).standard_normal((3, 64), np.float32)
    mesh = jax.sharding.Mesh(np.reshape(jax.devices()[:6], (3, 2)), ("learner", "fsdp"))
    rows = PartitionSpec("learner")
    on_devices = jax.shard_map(
        pull_to_mean, mesh=mesh, in_specs=rows, out_specs=rows, axis_names={"learner"}
    )
    found = jax.jit(on_devices)(x)
    np.testing.assert_allclose(found, x.mean(axis=0) - x, atol=1e-6)
    np.testing.assert_array_equal(found, learners.parallelize(pull_to_mean, 3)(x))
