"""A weight under DropConnect is quantized, as are its inputs."""

import flax.linen as nn
import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import gossamer

from ....arrays import draw

pytestmark = pytest.mark.slow

KEY = jax.random.key(0)
PARAMS = {"kernel": draw(40, 32, seed=1) / 6}  # whose inputs are padded to whole groups
INPUTS = draw(4, 40)
ATOL = 1e-5  # rotations and sums of 64 float32 terms


def dropped(params, x, keep):
    return x @ jnp.where(keep, params["kernel"] / 0.8, 0)


def flax_dropped(params, x, keep):
    del keep
    return x @ nn.Dropout(0.2, deterministic=False).apply({}, params["kernel"], rng=KEY)


class Dropped(nn.Module):
    @nn.compact
    def __call__(self, x, keep):
        return dropped({"kernel": self.param("kernel", nn.initializers.zeros, (64, 32))}, x, keep)


@pytest.mark.release
@pytest.mark.parametrize("function", [dropped, flax_dropped])
def test_the_mask_applies_to_the_quantized_weight_and_to_its_gradient(function):
    keep = draw(40, 32, seed=2) > -1
    network = gossamer.quantize(function, activation_bits=32)

    def run(function, params):
        return jax.jit(jax.value_and_grad(lambda p: jnp.sin(function(p, INPUTS, keep)).sum()))(
            params
        )

    actual = run(network, PARAMS)
    rounded = gossamer.round_weights(network, PARAMS)
    assert np.abs(rounded["kernel"] - PARAMS["kernel"]).max() > 0.01
    expected = run(function, rounded)
    np.testing.assert_allclose(actual[0], expected[0], atol=1e-4)  # a sum of 128 such outputs
    np.testing.assert_allclose(actual[1]["kernel"], expected[1]["kernel"], atol=ATOL)


@pytest.mark.release
@pytest.mark.parametrize("is_eager", [False, True])
def test_with_a_full_mask_the_inputs_are_quantized_as_without_dropconnect(is_eager):
    kernel, x = draw(64, 32, seed=1) / 8, draw(4, 64)
    variables = {"params": {"kernel": kernel}}
    # A call with dropout comes first, as after restoring a checkpoint.
    model = gossamer.quantize(Dropped(), gossamer.low_bits(4, 4 - is_eager))
    apply = model.apply if is_eager else jax.jit(model.apply)
    actual = apply(variables, x, np.ones((64, 32), bool))
    plain = gossamer.quantize(lambda w, x: x @ w["kernel"], gossamer.low_bits(4, 4 - is_eager))
    np.testing.assert_allclose(0.8 * actual, jax.jit(plain)(variables["params"], x), atol=ATOL)


def test_straight_through_covers_the_weight():
    tx = gossamer.straight_through(optax.sgd(0.1), flax_dropped, INPUTS, None)
    assert gossamer.pack_model(tx, jax.jit(tx.init)(PARAMS)).report.bits == {"kernel": 4}


@pytest.mark.release
def test_each_device_may_draw_its_own_mask():
    masks, network = draw(2, 40, 32, seed=2) > -1, gossamer.quantize(dropped, activation_bits=4)
    mesh = jax.make_mesh((2,), ("data",), (jax.sharding.AxisType.Auto,))

    @jax.shard_map(mesh=mesh, in_specs=(jax.P(), jax.P("data")), out_specs=jax.P("data"))
    def run(params, keep):
        return network(params, INPUTS, keep[0])[None]

    actual = jax.jit(run)(PARAMS, masks)
    np.testing.assert_allclose(actual[1], jax.jit(network)(PARAMS, INPUTS, masks[1]), atol=ATOL)


@pytest.mark.parametrize(
    "change",
    [
        lambda w: w / 0.8,
        lambda w: jnp.where(np.tri(40, 32, dtype=bool), w, 0),
        lambda w: jnp.where(np.tri(40, 32, dtype=bool), w / 6.0, 0),
    ],
    ids=["scaled", "masked", "normalized and masked"],
)
def test_a_weight_that_the_deployed_model_changes_too_stays_in_float(change):
    network = gossamer.quantize(lambda params, x: x @ change(params["kernel"]))
    with pytest.raises(ValueError, match="not multiplied as it stands"):
        jax.eval_shape(network, PARAMS, INPUTS)
