"""A weight under DropConnect is quantized, as are its inputs."""

import functools

import flax.linen as nn
import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import gossamer
from gossamer.core.jax_tools.jaxprs import WEIGHT_BASIS, walk
from gossamer.speech.networks.lstm import LSTM

from ....arrays import draw
from ....cli._devices.stand_ins import as_on_a_gpu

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


@pytest.mark.release
@pytest.mark.parametrize("is_accelerated", [False, True])
@pytest.mark.parametrize(("inputs", "dtype"), [(64, "float32"), (40, "float32"), (64, "bfloat16")])
def test_a_loop_multiplies_8_bit_inputs_by_the_masked_weight(
    inputs, dtype, is_accelerated, monkeypatch
):
    if is_accelerated:
        monkeypatch.setattr(jax.lax, "platform_dependent", as_on_a_gpu)
    params, frames = {"kernel": draw(inputs, 32, seed=1) / 8}, draw(3, 4, inputs)
    keep = draw(inputs, 32, seed=2) > -1

    def loop(params, frames, keep):
        masked = jnp.where(keep, params["kernel"] / 0.8, 0).astype(dtype)
        return jax.lax.map(lambda x: x.astype(dtype) @ masked, frames).astype(jnp.float32)

    def run(function, params, keep):
        outputs, pull_back = jax.vjp(lambda *args: function(*args, keep), params, frames)
        return outputs, pull_back(draw(3, 4, 32, seed=3))

    def assert_close(actual, expected, tolerance):
        tolerance = max(tolerance, 0.01 if dtype == "bfloat16" else 0)  # a few roundings of 2**-9
        error = optax.tree.norm(optax.tree.sub(actual, expected))
        assert error < tolerance * optax.tree.norm(expected)

    network = gossamer.quantize(loop)
    run_network = jax.jit(functools.partial(run, network))
    outputs, gradients = run_network(params, keep)
    rounded = gossamer.round_weights(network, params)
    expected = jax.jit(functools.partial(run, loop))(rounded, keep)
    assert_close(outputs, expected[0], 0.02)  # the inputs' 8 bits
    assert_close(gradients, expected[1], ATOL)
    # With a full mask, the inputs have the very error that they have without DropConnect.
    plain = gossamer.quantize(lambda params, x: x @ params["kernel"])
    unmasked, _ = run_network(params, np.ones_like(keep))
    # The exception is the error of padded inputs, whose weights are not quite zero when quantized.
    assert_close(0.8 * unmasked, jax.jit(plain)(params, frames), 1e-3 if inputs % 32 else ATOL)

    # The masked weight is rotated before the loop.
    equations = walk(jax.make_jaxpr(network)(params, frames, keep))
    (loop_body,) = (x.params["jaxpr"] for x in equations if x.params.get("length") == len(frames))
    assert not any(WEIGHT_BASIS in str(x.source_info.name_stack) for x in walk(loop_body))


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


@pytest.mark.release
@pytest.mark.parametrize("is_accelerated", [False, True])
@pytest.mark.parametrize("axis_type", ["Auto", "Explicit"])
def test_an_lstm_in_bfloat16_has_the_same_gradients_on_a_sharded_batch(
    axis_type, is_accelerated, monkeypatch
):
    if is_accelerated:
        monkeypatch.setattr(jax.lax, "platform_dependent", as_on_a_gpu)
    layer, x = LSTM(32, dropconnect=0.25, dtype=jnp.bfloat16), draw(4, 3, 32)
    params = jax.tree.map(lambda x: draw(*x.shape) / 6, jax.eval_shape(layer.init, KEY, x))

    @gossamer.quantize
    def network(params, x):
        paddings, zeros = jnp.zeros_like(x[..., 0]), jnp.zeros_like(x[None, :, 0])  # sharded as x
        return layer.apply(
            params, x, paddings, state=(zeros, zeros), deterministic=False, rngs=KEY
        )[0]

    def gradient(network):
        return jax.jit(jax.grad(lambda w, x: network(w, x).sum(dtype=jnp.float32)))

    expected = gradient(network)(params, x)
    with jax.set_mesh(jax.make_mesh((2,), ("data",), (jax.sharding.AxisType[axis_type],))):
        if axis_type == "Auto":
            network = jax.shard_map(
                network, in_specs=(jax.P(), jax.P("data")), out_specs=jax.P("data")
            )
        actual = jax.device_get(gradient(network)(params, jax.device_put(x, jax.P("data"))))
    for found, wanted in zip(jax.tree.leaves(actual), jax.tree.leaves(expected), strict=True):
        # Each device rounds its part of a sum to bfloat16.
        assert np.linalg.norm(found - wanted) < 0.02 * np.linalg.norm(wanted)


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
