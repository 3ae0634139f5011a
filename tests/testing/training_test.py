import functools

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import gossamer
from gossamer import testing
from gossamer.core.mesh_nodes.partitioning import conversions
from gossamer.core.mesh_nodes.report import Traffic

ROWS = np.random.default_rng(0).normal(size=(8, 4)).astype(np.float32)


def train(optimizer, wrap):
    def step(weights, state, rows):
        gradient = jax.grad(lambda w: jnp.mean(rows @ w))(weights)
        updates, state = optimizer.update(gradient, state, weights)
        return {"weights": optax.apply_updates(weights, updates), "state": state}

    return jax.jit(wrap(step))(ROWS[0], optimizer.init(ROWS[0]), ROWS)


@pytest.fixture
def check(simulated_mesh):
    return functools.partial(testing.assert_same_training, mesh=simulated_mesh, batch="rows")


def test_other_weights_fail_but_not_another_state_of_the_optimizer(check):
    with pytest.raises(AssertionError, match=r"\):\n  weights: 4 of 4 values differ[^\n]*$"):
        check(train, optax.adamw(0.1), gossamer.sparse_adamw(0.101, rate=1))


@pytest.mark.slow
def test_a_comparison_that_could_not_fail_is_refused(check):
    optimizers = optax.adamw(0.1), gossamer.sparse_adamw(0.1, rate=1)
    with pytest.raises(ValueError, match="never ran a wrapped step"):
        check(lambda optimizer, wrap: 1.0, *optimizers)
    with pytest.raises(ValueError, match="must return"):
        check(lambda optimizer, wrap: train(optimizer, wrap)["state"], *optimizers)


@pytest.mark.slow
def test_a_program_of_nnx_may_return_its_model_and_optimizer(check, nnx):
    def step(model, optimizer, rows):
        optimizer.update(model, nnx.grad(lambda model: model(rows).mean())(model))

    def train(tx, wrap):
        model = nnx.Linear(4, 2, kernel_init=nnx.initializers.ones, rngs=nnx.Rngs(0))
        optimizer = nnx.Optimizer(model, tx, wrt=nnx.Param)
        nnx.jit(wrap(step))(model, optimizer, ROWS)
        return model, optimizer

    check(train, optax.adamw(0.1), gossamer.sparse_adamw(0.1, rate=1))


def train_on_a_sum(optimizer, wrap, num_updates=1):
    def step(weights, state, rows):
        loss, gradient = jax.value_and_grad(lambda w: jnp.sin(rows.sum(0) @ w))(weights)
        updates, state = optimizer.update(gradient, state, weights)
        return optax.apply_updates(weights, updates), state, loss

    results, step = (ROWS[0], optimizer.init(ROWS[0])), jax.jit(wrap(step))
    for _ in range(num_updates):
        results = step(*results[:2], ROWS)
    return results


def test_the_first_step_shows_a_part_of_a_sum_that_is_taken_for_the_total(monkeypatch):
    check = functools.partial(
        testing.assert_same_first_step, mesh=gossamer.make_mesh((2,), ("data",)), batch="rows"
    )
    check(train_on_a_sum)
    monkeypatch.setattr(conversions, "convert", lambda array, *route: array)
    with pytest.raises(AssertionError, match=r"(?s)with local steps differs.*0: 4 of 4.*2: 1 of 1"):
        check(train_on_a_sum)


@pytest.mark.release
def test_a_first_step_of_several_updates_is_refused(simulated_mesh):
    train = functools.partial(train_on_a_sum, num_updates=2)
    with pytest.raises(ValueError, match="must take one update, got 2"):
        testing.assert_same_first_step(train, mesh=simulated_mesh, batch="rows")


def test_each_bound_on_the_bytes_is_held():
    traffic = Traffic(100, 1, 1000, (), (), causes=("large results",))
    testing.assert_sends_at_most(traffic, num_bytes=100, share_of_dense=0.1)
    for bounds in {"num_bytes": 99}, {"num_bytes": 100, "share_of_dense": 0.099}:
        with pytest.raises(AssertionError, match=r"(?s)bound of 99 bytes.*large results"):
            testing.assert_sends_at_most(traffic, **bounds)
    with pytest.raises(TypeError, match="give a bound"):
        testing.assert_sends_at_most(traffic)
    with pytest.raises(AssertionError, match="compresses nothing"):
        testing.assert_sends_at_most(Traffic(0, 0, None, (), ()), share_of_dense=0.1)
    with pytest.raises(ValueError, match="at least two nodes"):
        testing.assert_sends_at_most(Traffic(0, 0, 0, (), ()), share_of_dense=0.1)


@pytest.fixture(scope="module")
def check_on_shared_mesh(session_mesh):
    return functools.partial(testing.assert_same_training, mesh=session_mesh, batch="rows")


@pytest.mark.slow
def test_half_precision_widens_only_the_default_tolerances(check_on_shared_mesh):
    def in_half(*arguments):
        return train(*arguments)["weights"].astype(jnp.float16)

    arguments = in_half, optax.adamw(0.1), gossamer.sparse_adamw(0.1003, rate=1)
    check_on_shared_mesh(*arguments, local_batch=True)
    with pytest.raises(AssertionError, match="values differ"):
        check_on_shared_mesh(*arguments, rtol=1e-4, atol=2e-5)


@pytest.mark.slow
def test_options_reach_per_node(simulated_mesh):
    with pytest.raises(ValueError, match="`summed` must name results"):
        testing.assert_same_first_step(train, mesh=simulated_mesh, batch="rows", summed="tokens")
