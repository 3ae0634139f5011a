"""The train step against dense algebra."""

import chex
import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import gossamer
from gossamer.core import learners
from gossamer.core.gossip import delayed_mean, gossip, local_sgd, topology
from gossamer.core.gradient_compression import sparsification
from gossamer.core.training import loop
from gossamer.core.training.step import gradient_in_parts, init_state, staged, train_step


def loss(params, batch, key):
    rows = jnp.tanh(batch["x"] @ params["w"]) - batch["y"]
    noise = jax.random.normal(key)
    return jnp.mean(rows**2), {"error": jnp.mean(jnp.abs(rows)), "noise": noise}


@pytest.fixture
def problem():
    rng = np.random.default_rng(0)
    params = {"w": jnp.asarray(rng.normal(size=(3, 2)), jnp.float32)}
    batch = {
        "x": jnp.asarray(rng.normal(size=(12, 3)), jnp.float32),
        "y": jnp.asarray(rng.normal(size=(12, 2)), jnp.float32),
    }
    return params, batch


@pytest.mark.release
@pytest.mark.parametrize("num_parts", [2, 3, 5, 12, 16])
def test_parts_have_the_gradient_of_the_whole(problem, key, num_parts):
    params, batch = problem
    whole, expected = jax.value_and_grad(loss, has_aux=True)(params, batch, key)
    found, gradients = jax.jit(gradient_in_parts(loss, num_parts))(params, batch, key)
    np.testing.assert_allclose(gradients["w"], expected["w"], rtol=1e-5, atol=1e-7)
    np.testing.assert_allclose(found[0], whole[0], rtol=1e-5)
    np.testing.assert_allclose(found[1]["error"], whole[1]["error"], rtol=1e-5)
    assert found[1]["noise"] != whole[1]["noise"]  # each part has a key of its own


@pytest.mark.slow
@pytest.mark.usefixtures("optimized_code")
def test_a_part_at_a_time_is_in_memory(key):
    def wide(params, batch, key):
        return jnp.mean(jnp.tanh(jnp.tanh(batch @ params) @ params.T)), {}

    def temporary_bytes(num_parts):
        gradient = jax.jit(gradient_in_parts(wide, num_parts))
        shapes = (jax.ShapeDtypeStruct((8, 512), jnp.float32),
                  jax.ShapeDtypeStruct((1024, 8), jnp.float32), key)  # fmt: skip
        return gradient.lower(*shapes).compile().memory_analysis().temp_size_in_bytes

    assert temporary_bytes(8) < temporary_bytes(1) / 4


@pytest.mark.release
@pytest.mark.parametrize("engine", ["vmap", "shard_map"])
def test_learners_accumulate(problem, key, engine):
    params, batch = problem
    optimizer = optax.sgd(0.1)
    rows = jax.tree.map(lambda x: x.reshape(2, 6, -1), batch)
    state = loop.init_state(params, optimizer, key, num_learners=2)
    whole, parts = (
        learners.parallelize(
            loop.train_step(loss, optimizer, axis_name="learner", num_parts=num), 2,
            engine=engine,
        )(state, rows)[0]
        for num in (1, 3)
    )  # fmt: skip
    np.testing.assert_allclose(parts.params["w"], whole.params["w"], rtol=1e-5)


@pytest.mark.slow
def test_bad_numbers_of_parts_are_refused(problem, key):
    with pytest.raises(ValueError, match="`num_parts` must be at least 1, got 0"):
        gradient_in_parts(loss, 0)
    params, batch = problem
    with pytest.raises(ValueError, match=r"`num_parts` must divide .* got 4 for \[6, 12\] rows"):
        gradient_in_parts(loss, 4)(params, batch | {"class_weights": jnp.ones(6)}, key)


@pytest.mark.parametrize(("num_rows", "expected"), [(12, 3), (10, 2), (7, 1), (2, 1)])
def test_no_part_has_more_rows_than_asked_for(num_rows, expected, key):
    sizes = set()

    def watched(params, batch, key):
        sizes.add(len(batch))
        return params * batch.mean(), {}

    jax.eval_shape(gradient_in_parts(watched, 4), 1.0, np.ones(num_rows, np.float32), key)
    assert sizes == {expected}


def quadratic(params, batch, key):
    """0.5 |x - target|^2, whose gradient is x - target."""
    del key
    return 0.5 * jnp.sum(jnp.square(params["x"] - batch)), {"first": params["x"][0]}


@pytest.mark.slow
def test_single_learner_takes_an_sgd_step(key):
    optimizer = optax.sgd(0.1)
    state = init_state({"x": jnp.array([1.0, 2.0])}, optimizer, key)
    step = jax.jit(train_step(quadratic, optimizer))
    state, report = step(state, jnp.array([0.0, 4.0]))
    np.testing.assert_allclose(state.params["x"], [0.9, 2.2], rtol=1e-6)
    np.testing.assert_allclose(report["loss"], 2.5, rtol=1e-6)
    np.testing.assert_allclose(report["grad_norm"], np.sqrt(5.0), rtol=1e-6)
    assert report["finite"] == 1
    assert (int(state.step), int(state.skipped)) == (1, 0)


@pytest.mark.slow
def test_learners_follow_the_dense_mixing_matrix(key):
    ring = topology.ring(4)
    optimizer = gossip.dpsgd(optax.sgd(0.1), ring, order="awc")
    step = train_step(quadratic, optimizer, axis_name="learner", consensus_every=1)
    step = learners.parallelize(step, 4)
    state = init_state({"x": jnp.ones(3)}, optimizer, key, num_learners=4)
    targets = np.random.default_rng(0).normal(size=(3, 4, 3)).astype(np.float32)
    x = np.ones((4, 3))
    for number, target in enumerate(targets):
        state, report = step(state, jnp.asarray(target))
        losses = 0.5 * np.square(x - target).sum(axis=1)
        norms = np.linalg.norm(x - target, axis=1)
        x = ring.matrix(number) @ x - 0.1 * (x - target)
        distance = np.square(x - x.mean(axis=0)).sum(axis=1).mean()
        # Float32 against float64 over three steps of numbers of order one.
        np.testing.assert_allclose(state.params["x"], x, rtol=1e-6, atol=1e-6)
        np.testing.assert_allclose(report["loss"], np.full(4, losses.mean()), rtol=1e-6)
        np.testing.assert_allclose(report["grad_norm"], np.full(4, norms.mean()), rtol=1e-6)
        np.testing.assert_allclose(
            report["consensus_distance"], np.full(4, distance), rtol=1e-6, atol=1e-6
        )


@pytest.mark.release
def test_the_consensus_distance_is_measured_as_often_as_asked(key):
    optimizer = gossip.dpsgd(optax.sgd(0.1), topology.ring(4))
    batch = jnp.arange(12.0).reshape(4, 3)

    def run(every, engine="vmap"):
        step = train_step(quadratic, optimizer, axis_name="learner", consensus_every=every)
        step = learners.parallelize(step, 4, engine=engine)
        state = init_state({"x": jnp.ones(3)}, optimizer, key, num_learners=4)
        found = []
        for _ in range(6):
            state, report = step(state, batch)
            found.append(report.get("consensus_distance", np.full(4, -1.0))[0])
        return np.array(found)

    always = run(1)
    for engine in ("vmap", "shard_map"):
        found = run(3, engine)
        np.testing.assert_allclose(found[2::3], always[2::3], rtol=1e-6)
        np.testing.assert_array_equal(np.isnan(found), [True, True, False] * 2)
    np.testing.assert_array_equal(run(None), np.full(6, -1.0))
    with pytest.raises(ValueError, match="`consensus_every` must be at least 1, got 0"):
        run(0)


@pytest.mark.slow
def test_delayed_optimizer_gets_the_gradient_at_the_weights_of_one_step_before(key):
    optimizer = delayed_mean.delay_by_one(optax.sgd(0.1), 4, form="B")
    start = np.float32([1.0, 2.0, -1.0])
    batch = np.random.default_rng(0).standard_normal((4, 3)).astype(np.float32)

    def loss(params, batch, key):
        return jnp.sum(jnp.square(params - batch)) / 2.0, {}

    run = learners.parallelize(train_step(loss, optimizer, axis_name="learner"), 4)
    state = init_state(jnp.asarray(start), optimizer, key, num_learners=4)
    previous = x = np.tile(start, (4, 1))
    for _ in range(5):
        state, _ = run(state, batch)
        previous, x = x, x.mean(axis=0) - 0.1 * (previous - batch)
    np.testing.assert_allclose(state.params, x, rtol=1e-6, atol=1e-6)


@pytest.mark.slow
def test_statistics_follow_what_each_learner_saw(key):
    def loss(params, batch, key):
        value, metrics = quadratic(params, batch, key)
        return value, (metrics, {"mean": batch[0]})

    optimizer = optax.sgd(0.1)
    step = train_step(loss, optimizer, axis_name="learner", statistics_decay=0.75, num_parts=1)
    step = learners.parallelize(step, 2)
    state = init_state(
        {"x": jnp.zeros(2)}, optimizer, key, num_learners=2, statistics={"mean": jnp.ones([])}
    )
    batch = jnp.array([[1.0, 2.0], [5.0, 6.0]])
    state, report = step(state, batch)
    assert state.statistics["mean"].tolist() == [1.0, 0.75 + 0.25 * 5.0]
    assert set(report) >= {"loss", "first"}
    # A step that is skipped leaves them as they are.
    state, report = step(state, batch.at[0, 1].set(jnp.nan))
    assert report["finite"].tolist() == [0.0, 0.0]
    assert state.statistics["mean"].tolist() == [1.0, 0.75 + 0.25 * 5.0]


@pytest.mark.slow
def test_statistics_of_parts_are_averaged(key):
    def loss(params, batch, key):
        return jnp.mean(params * batch), ({}, jnp.mean(batch))

    step = train_step(loss, optax.sgd(0.1), num_parts=2, statistics_decay=0.0)
    state = init_state(jnp.ones([]), optax.sgd(0.1), key, statistics=jnp.zeros([]))
    state, _ = jax.jit(step)(state, jnp.arange(4.0))
    assert float(state.statistics) == 1.5
    with pytest.raises(ValueError, match=r"`statistics_decay` must be in \[0, 1\), got 1"):
        train_step(loss, optax.sgd(0.1), statistics_decay=1.0)


@pytest.mark.slow
def test_one_bad_learner_makes_all_skip_without_recompiling(key, assert_same_bits):
    optimizer = gossip.dpsgd(optax.adam(0.1), topology.ring(4))
    step = learners.parallelize(train_step(quadratic, optimizer, axis_name="learner"), 4)
    state = init_state({"x": jnp.ones(3)}, optimizer, key, num_learners=4)
    good = jnp.arange(12.0).reshape(4, 3)
    bad = good.at[2, 1].set(jnp.nan)
    before, report = step(state, good)
    np.testing.assert_array_equal(report["finite"], np.ones(4))

    after, report = step(before, bad)
    np.testing.assert_array_equal(report["finite"], np.zeros(4))
    assert_same_bits(
        (after.params, after.opt_state, after.key), (before.params, before.opt_state, before.key)
    )
    np.testing.assert_array_equal(after.step, np.full(4, 2))
    np.testing.assert_array_equal(after.skipped, np.ones(4))
    again, _ = step(after, bad)
    np.testing.assert_array_equal(again.skipped, np.full(4, 2))

    healed, _ = step(again, good)
    expected, _ = step(before, good)
    np.testing.assert_array_equal(healed.skipped, np.zeros(4))
    assert_same_bits((healed.params, healed.opt_state), (expected.params, expected.opt_state))
    assert step._cache_size() == 1


@pytest.mark.release
@pytest.mark.parametrize("engine", ["shard_map", "pmap"])
def test_engines_take_the_same_steps(engine, key):
    optimizer = gossip.dpsgd(optax.adam(0.1), topology.ring(4))
    one = train_step(quadratic, optimizer, axis_name="learner")
    state = init_state({"x": jnp.ones(3)}, optimizer, key, num_learners=4)
    batch = jnp.arange(12.0).reshape(4, 3)
    results = []
    for chosen in ("vmap", engine):
        step = learners.parallelize(one, 4, engine=chosen)
        results.append(step(step(state, batch)[0], batch)[0])
    expected, got = (jax.tree.map(np.asarray, result._replace(key=0)) for result in results)
    chex.assert_trees_all_close(expected, got, rtol=1e-6)


@pytest.mark.slow
@pytest.mark.parametrize("optimizer", [optax.adam(optax.cosine_onecycle_schedule(9, 0.1))])
def test_step_keeps_types_and_compiles_once(optimizer, key):
    state = init_state({"x": jnp.ones(2), "y": jnp.ones(2, jnp.bfloat16)}, optimizer, key)
    step = jax.jit(train_step(quadratic, optimizer))
    next_state, _ = step(state, jnp.zeros(2))
    step(next_state, jnp.zeros(2))
    assert step._cache_size() == 1
    assert jax.tree.map(lambda x: x.dtype, next_state) == jax.tree.map(lambda x: x.dtype, state)


@pytest.mark.release
def test_loss_receives_the_key_of_its_learner_and_step(key):
    def loss(params, batch, key):
        return jnp.sum(params["x"]), {"draw": jax.random.uniform(key)}

    optimizer = optax.sgd(0.0)
    step = jax.vmap(train_step(loss, optimizer), in_axes=(0, None))
    state = init_state({"x": jnp.ones(1)}, optimizer, key, num_learners=2)
    keys = jax.random.split(key, 2)
    for number in range(3):
        state, report = step(state, jnp.zeros(()))
        expected = [jax.random.uniform(jax.random.fold_in(k, number)) for k in keys]
        np.testing.assert_array_equal(report["draw"], np.stack(expected))


def test_old_style_key_is_refused():
    with pytest.raises(TypeError, match=r"`key` must be a typed random key.*jax.random.key"):
        init_state({}, optax.sgd(0.1), jax.random.PRNGKey(0))


def test_stages_hand_over_at_their_step(key):
    optimizer = optax.sgd(0.1)
    calls = []

    def named(name):
        step = jax.jit(train_step(lambda x, batch, key: (jnp.sum(x * batch), {}), optimizer))

        def call(state, batch):
            calls.append(name)
            return step(state, batch)

        return call

    step = staged(named("first"), 2, named("then"))
    state = init_state(jnp.ones(3), optimizer, key)
    for _ in range(4):
        state, _ = step(state, jnp.ones(3))
    assert calls == ["first", "first", "then", "then"]
    resumed = staged(named("first"), 2, named("then"))
    resumed(state, jnp.ones(3))
    assert calls[-1] == "then"


@pytest.mark.release
def test_options_reach_the_update_of_the_optimizer(key):
    optimizer = sparsification.scalecom(3.0)

    def loss(x, batch, key):
        return jnp.sum(x * batch), {}

    state = init_state(jnp.ones(6), optimizer, key, num_learners=2)
    for compress, count in ((False, 6), (True, 2)):
        step = train_step(loss, optimizer, axis_name="learner", compress=compress)
        moved, _ = learners.parallelize(step, 2)(state, jnp.ones((2, 6)))
        assert np.count_nonzero(moved.params[0] - 1.0) == count


def mean_of_valid(params, batch, key):
    total = jnp.sum(batch["valid"] * (params - batch["x"]) ** 2) / 2
    return total / jnp.maximum(jnp.sum(batch["valid"]), 1), {}


@pytest.mark.slow
@pytest.mark.parametrize("num_parts", [1, 2, 3, 8])
def test_learners_and_parts_count_by_their_weight(num_parts):
    batch = {"valid": np.zeros((4, 4), "f4"), "x": np.ones((4, 4), "f4")}
    batch["valid"][0], batch["valid"][1, 0], batch["x"][1] = 1, 1, 6  # five rows, of the mean 2
    optimizer = optax.chain(gossip.all_reduce(), optax.sgd(1.0))
    options = {"num_parts": num_parts, "weight": lambda batch: batch["valid"].sum()}
    step = train_step(mean_of_valid, optimizer, axis_name="learner", **options)
    state = init_state(jnp.zeros(()), optimizer, jax.random.key(0), num_learners=4)
    state, metrics = learners.parallelize(step, 4)(state, batch)
    np.testing.assert_allclose(state.params, 2.0, rtol=1e-6)
    np.testing.assert_allclose(metrics["loss"], (4 + 36) / 2 / 5, rtol=1e-6)


@pytest.mark.slow
def test_without_global_messages_a_bad_gradient_counts_as_zero():
    optimizer = optax.chain(optax.sgd(1.0, momentum=0.5), gossip.mix(topology.ring(4), order="atc"))
    step = train_step(mean_of_valid, optimizer, axis_name="learner", global_messages=False)
    state = init_state(jnp.zeros(()), optimizer, jax.random.key(0), num_learners=4)
    batch = {"valid": np.ones((4, 1), "f4"), "x": np.array([[3], [np.nan], [6], [9]], "f4")}
    state, metrics = learners.parallelize(step, 4)(state, batch)
    np.testing.assert_allclose(state.params, [4, 3, 5, 6], rtol=1e-6)
    assert (metrics["finite"].tolist(), state.skipped.tolist()) == ([1, 0, 1, 1], [0, 1, 0, 0])
    assert all(np.isfinite(x).all() for x in jax.tree.leaves(state.opt_state))


@pytest.mark.slow
def test_a_mean_that_acts_now_and_then_does_not_pass_for_consensus():
    optimizer = optax.chain(local_sgd.every(gossip.all_reduce(), 2), optax.sgd(1.0))
    state = init_state(jnp.zeros(()), optimizer, jax.random.key(0), num_learners=2)
    step = train_step(mean_of_valid, optimizer, axis_name="learner", consensus_every=1)
    step = learners.parallelize(step, 2)
    batch = {"valid": np.ones((2, 1), "f4"), "x": np.array([[0], [4]], "f4")}
    assert step(state, batch)[1]["consensus_distance"].tolist() == [4, 4]


@pytest.mark.slow
def test_no_default_metric_sends_the_weights(key):
    optimizer = gossamer.local_steps(optax.sgd(0.1), 50)
    state = init_state({"x": jnp.ones(2**16)}, optimizer, key, num_learners=4)
    step = jax.pmap(train_step(quadratic, optimizer, axis_name="learner"), "learner")
    traffic = gossamer.measure_traffic(step, state, jnp.ones((4, 2**16)))
    # One exchange in 50 steps, and a few scalars in each.
    assert traffic.num_bytes == pytest.approx(traffic.dense_bytes / 50, rel=0.01)


@pytest.mark.slow
def test_the_first_state_can_be_donated():
    optimizer = optax.sgd(1.0)
    step = jax.jit(train_step(mean_of_valid, optimizer), donate_argnums=0)
    batch = {"valid": np.ones(1, "f4"), "x": np.full(1, 2, "f4")}
    state, _ = step(init_state(jnp.zeros(()), optimizer, jax.random.key(0)), batch)
    assert (state.step, state.params) == (1, 2)


@pytest.mark.release
@pytest.mark.parametrize("agrees", [False, True])
def test_learners_stay_equal_after_an_overflow_if_none_undoes_its_step_alone(agrees, key):
    optimizer = optax.chain(sparsification.scalecom(4, dense=False), optax.sgd(0.1))

    def step(params, state, gradient):
        finite = jax.lax.pmin(jnp.isfinite(gradient).all().astype(int), "learner")
        updates, after = optimizer.update(gradient, state, params)
        new = optax.apply_updates(params, updates), after
        return optax.tree.where(finite, new, (params, state)) if agrees else new

    many, gradients = learners.parallelize(step, 4), jax.random.normal(key, (4, 16))
    carry = learners.replicate((jnp.zeros(16), optimizer.init(jnp.zeros(16))), 4)
    for each in (gradients, gradients.at[1, 0].set(jnp.inf), gradients):
        carry = many(*carry, each)
    assert np.any(carry[0])
    assert np.all(carry[0] == carry[0][:1])


@pytest.mark.slow
def test_float16_gradients_are_summed_and_squared_in_float32(key):
    def linear(weights, batch, key):
        return jnp.mean(batch * weights.astype(jnp.float32)), {}

    optimizer = optax.sgd(2**-14)
    state = init_state(jnp.zeros((), jnp.float16), optimizer, key)
    step = jax.jit(train_step(linear, optimizer, num_parts=4))
    state, report = step(state, jnp.full(4, 2.0**15))
    assert report["grad_norm"] == 2**15
    np.testing.assert_array_equal(state.params, np.float16(-2), strict=True)
