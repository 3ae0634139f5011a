"""`assert_same_as_loop` passes right functions, and finds the faults that `shard_map` causes."""

import jax
import jax.numpy as jnp
import numpy as np
import pytest

from gossamer.testing import assert_same_as_loop

from ..arrays import draw

WEIGHTS, BATCHES = draw(4), draw(3, 2, 4, seed=1)


def predict(weights, batch):
    return jnp.tanh(batch @ weights)


def test_shared_weights_get_the_sum_of_the_gradients():
    assert_same_as_loop(predict, WEIGHTS, BATCHES, in_axes=(None, 0))


@pytest.mark.release
def test_keys_integers_and_complex_numbers_are_compared():
    def sample(key, state):
        noise = jax.random.normal(key, (4,))
        return {"key": jax.random.fold_in(key, state["step"]), "wave": noise * state["wave"]}

    state = {"step": np.arange(3), "wave": np.complex64(BATCHES[:, 0] + 1j * BATCHES[:, 1])}
    assert_same_as_loop(sample, jax.random.split(jax.random.key(0), 3), state)


@pytest.mark.slow
def test_half_precision_loosens_the_tolerances():
    weights, batches = WEIGHTS.astype(jnp.bfloat16), BATCHES.astype(jnp.bfloat16)
    assert_same_as_loop(predict, weights, batches, in_axes=(None, 0))


@pytest.mark.slow
def test_an_inner_gradient_that_is_summed_over_the_devices_fails():
    gradient = jax.grad(lambda weights, batch: predict(weights, batch).sum())
    with pytest.raises(AssertionError, match=r"(?s)under shard_map differs.*result: 12 of 12"):
        assert_same_as_loop(gradient, WEIGHTS, BATCHES, in_axes=(None, 0), gradients=False)


@pytest.mark.slow
def test_a_custom_gradient_that_is_wrong_only_on_many_devices_fails():
    @jax.custom_jvp
    def identity(x):
        return x

    identity.defjvp(lambda x, dx: (x[0], dx[0] * jax.sharding.get_abstract_mesh().size))
    assert_same_as_loop(identity, BATCHES, gradients=False)
    with pytest.raises(AssertionError, match="gradient of argument/0"):
        assert_same_as_loop(identity, BATCHES)


@pytest.mark.slow
def test_the_remedy_of_the_guide_passes():
    def gradient(weights, batch):
        own_weights = jax.lax.pcast(weights, "data", to="varying")
        return jax.grad(lambda weights: predict(weights, batch).sum())(own_weights)

    assert_same_as_loop(gradient, WEIGHTS, BATCHES, in_axes=(None, 0), axis_name="data")


@pytest.mark.slow
def test_nan_is_not_blamed_on_the_devices():
    with pytest.raises(AssertionError, match="NaN already on one device"):
        assert_same_as_loop(jnp.log, BATCHES)


@pytest.mark.slow
def test_an_error_names_the_engine():
    def total(batch):
        return jax.lax.scan(lambda total, row: (total + row, None), jnp.zeros(4), batch)[0]

    with pytest.raises(TypeError, match=r"failed under jax\.shard_map"):
        assert_same_as_loop(total, BATCHES)


@pytest.mark.parametrize(
    ("arguments", "in_axes", "message"),
    [
        ((WEIGHTS, BATCHES), 0, "same leading axis"),
        ((WEIGHTS, BATCHES), None, "same leading axis"),
        ((1.0, 2.0), 0, "same leading axis"),
        ((WEIGHTS, BATCHES), (None, 1), "must be 0 or None"),
        ((WEIGHTS, BATCHES), (0,), "each of the 2 arguments"),
        ((WEIGHTS, draw(99, 4)), (None, 0), r"simulate_devices\(99\)"),
    ],
)
def test_bad_arguments_are_refused(arguments, in_axes, message):
    with pytest.raises(ValueError, match=message):
        assert_same_as_loop(predict, *arguments, in_axes=in_axes)


def test_a_function_without_results_is_refused():
    with pytest.raises(ValueError, match="non-empty"):
        assert_same_as_loop(lambda batch: None, BATCHES)
