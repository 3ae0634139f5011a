"""What `straight_through` passes to its optimizer, and which outside changes it keeps."""

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import gossamer

from ..replicas.shared_rules_test import scale_by_argument
from .formats.q4_0_cases import by_gguf
from .qat_transform_test import PARAMS, round_by_gguf, wrap

pytestmark = pytest.mark.slow

ONES = jax.tree.map(np.ones_like, PARAMS)


def test_after_the_first_step_only_float_arrays_follow_outside_changes():
    tx = wrap(optax.sgd(0.0))
    update = jax.jit(tx.update)
    _, state = update(ONES, tx.init(PARAMS), PARAMS)
    updates, state = update(ONES, state, ONES)
    assert state.step == 2
    np.testing.assert_array_equal(state.float_params["kernel"], PARAMS["kernel"])
    np.testing.assert_array_equal(state.float_params["bias"], 1)
    np.testing.assert_allclose(1 + updates["kernel"], by_gguf(PARAMS["kernel"]), atol=1e-6)


def test_the_first_step_tells_rounded_weights_from_changed_ones():
    tx, rounded = wrap(optax.sgd(0.0)), round_by_gguf(PARAMS)
    update, largest = jax.jit(tx.update), np.abs(rounded["kernel"]).max()
    for share, is_changed in (7e-6, False), (-7e-6, False), (1.4e-5, True), (-1.4e-5, True):
        given = rounded | {"kernel": rounded["kernel"] + np.float32(share * largest)}
        _, state = update(ONES, tx.init(PARAMS), given)
        expected = given if is_changed else PARAMS
        np.testing.assert_array_equal(state.float_params["kernel"], expected["kernel"])


@pytest.mark.release
def test_half_precision_weights_have_float32_gradients_and_momenta():
    tx = wrap(optax.chain(optax.scale(-1 / 3), optax.trace(0.5)))
    params, gradients = optax.tree.cast((PARAMS, ONES), jnp.bfloat16)
    state = tx.init(params)
    assert state.inner_state[1].trace["kernel"].dtype == np.float32
    # The rounded weights are recognized, although bfloat16 rounds them once more.
    updates, state = jax.jit(tx.update)(gradients, state, gossamer.round_weights(tx, state))
    assert updates["kernel"].dtype == updates["bias"].dtype == jnp.bfloat16
    expected = np.float32(params["kernel"]) - 1 / 3
    np.testing.assert_allclose(state.float_params["kernel"], expected, atol=1e-6)


@pytest.mark.release
@pytest.mark.parametrize("dtype", [jnp.bfloat16, jnp.float16])
def test_unquantized_half_precision_parameters_add_up_small_updates(dtype):
    tx, ones = wrap(optax.sgd(-1e-4)), optax.tree.cast(ONES, dtype)

    def step(carry, _):
        params, state = carry
        updates, state = tx.update(ones, state, params)
        return (optax.apply_updates(params, updates), state), None

    # Each update is below half the spacing of these types near 1.
    (params, state), _ = jax.lax.scan(step, (ones, tx.init(ones)), length=2500)
    assert params["bias"].dtype == gossamer.round_weights(tx, state)["bias"].dtype == dtype
    np.testing.assert_array_equal(np.float32(params["bias"]), 1.25)

    _, state = jax.jit(tx.update)(ones, state, params | {"bias": 2 * ones["bias"]})
    np.testing.assert_allclose(state.float_params["bias"], 2.0001, rtol=1e-6)


@pytest.mark.parametrize("accumulates", [False, True])
def test_extra_arguments_reach_the_optimizer(accumulates):
    inner = scale_by_argument()
    tx = wrap(optax.MultiSteps(inner, 1) if accumulates else inner)
    _, state = jax.jit(tx.update)(ONES, tx.init(PARAMS), PARAMS, factor=-0.5)
    np.testing.assert_allclose(state.float_params["kernel"], PARAMS["kernel"] - 0.5, atol=1e-6)


def test_the_state_shares_no_buffer_with_weights_that_may_be_donated():
    params = jax.tree.map(jnp.array, PARAMS)
    state = wrap(optax.sgd(0.1)).init(params)
    for array in params.values():
        array.delete()
    assert not any(x.is_deleted() for x in jax.tree.leaves(state))


def test_two_states_and_another_number_of_arrays_are_refused():
    tx = wrap(optax.sgd(0.1))
    state = tx.init(PARAMS)
    with pytest.raises(ValueError, match="found 2 such states"):
        gossamer.round_weights(tx, (state, state))
    with pytest.raises(ValueError, match="initialized with 2 parameter arrays, got 3"):
        tx.init(PARAMS | {"gain": np.ones(1)})


def test_an_unknown_release_is_refused():
    with pytest.raises(ValueError, match="`release`"):
        gossamer.straight_through(optax.sgd(0.1), lambda params: params, release="latest")
