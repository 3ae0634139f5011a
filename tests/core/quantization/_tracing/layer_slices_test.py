"""Quantizing layer by layer gives the results of the whole stack, in the memory of float."""

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from jax.sharding import AxisType

import gossamer

from ....arrays import draw

POLICIES = {"q4_0": gossamer.q4_0(), "w4a8": gossamer.low_bits(4, 8), "nvfp4": gossamer.nvfp4()}
release = pytest.mark.release


@jax.checkpoint
def layer(x, weight):
    return jnp.tanh(x @ weight)


def scan(step, x, weights):
    return jax.lax.scan(lambda x, weight: (step(x, weight), None), x, weights)[0]


# Of inputs and a stack [4, 32, 32].
LOOPS = {
    "nested": lambda x, w: scan(lambda x, w: scan(layer, x, w), x, w.reshape(2, 2, 32, 32)),
    "in_part": lambda x, w: scan(layer, layer(x, w[0]), w[:0:-1]),
    "second_axis": lambda x, w: scan(layer, x, w.reshape(32, 4, 32).swapaxes(0, 1)),
    "by_index": lambda x, w: jax.lax.fori_loop(0, 4, lambda n, x: layer(x, w[3 - n]), x),
    "repeated": lambda x, w: jax.lax.fori_loop(0, 2, lambda _, x: scan(layer, x, w), x),
    "also_whole": lambda x, w: scan(lambda x, own: layer(x, own) @ w[1], x, w),
    "two_layers": lambda x, w: scan(lambda x, v: layer(x, v[0]) @ v[1], x, (w[:2], w[2:])),
    "fused": lambda x, w: scan(
        lambda x, parts: jnp.hstack([layer(x, part) for part in parts]), x, jnp.split(w, 2, axis=2)
    ),
}


@pytest.mark.parametrize(
    ("loop", "policy"),
    [
        ("nested", "q4_0"),
        ("in_part", "q4_0"),
        *(pytest.param(loop, "nvfp4", marks=release) for loop in LOOPS),
    ],
)
def test_loss_and_gradient_are_those_of_the_saved_weights(loop, policy):
    def loss(params):
        return LOOPS[loop](jnp.asarray(draw(3, 32)), params["w"]).var()

    network, params = gossamer.quantize(loss, POLICIES[policy]), {"w": draw(4, 32, 32) / 6}
    value, gradient = jax.jit(jax.value_and_grad(network))(params)
    expected = jax.jit(jax.value_and_grad(loss))(gossamer.round_weights(network, params))
    np.testing.assert_allclose(value, expected[0], rtol=1e-5)  # float32, through eight layers
    np.testing.assert_allclose(gradient["w"], expected[1]["w"], atol=1e-6)


def count_bytes(function, *shapes, **options):
    memory = jax.jit(jax.grad(function), **options).lower(*shapes).compile().memory_analysis()
    return memory.argument_size_in_bytes + memory.temp_size_in_bytes


@pytest.mark.release
@pytest.mark.usefixtures("optimized_code")
@pytest.mark.parametrize(
    ("axis_type", "policy"), [(AxisType.Auto, "w4a8"), (AxisType.Explicit, "q4_0")]
)
def test_a_billion_weights_stay_sharded(axis_type, policy):
    mesh = jax.make_mesh((8,), ("data",), (axis_type,))

    def dot(x, weight):
        if axis_type == AxisType.Explicit:
            return jnp.dot(x, weight, out_sharding=jax.P("data"))
        return jax.lax.with_sharding_constraint(x @ weight, jax.P("data"))

    def loss(params, x):
        return scan(jax.checkpoint(lambda x, w: x + jnp.tanh(dot(x, w))), x, params["w"]).mean()

    with jax.set_mesh(mesh):
        w = jax.ShapeDtypeStruct((64, 4096, 4096), "float32", sharding=jax.P(None, "data"))
        x = jax.ShapeDtypeStruct((8192, 4096), "float32", sharding=jax.P("data"))
        in_float, quantized = (
            count_bytes(function, {"w": w}, x, out_shardings=w.sharding)
            for function in (loss, gossamer.quantize(loss, POLICIES[policy]))
        )
    assert quantized <= 1.15 * in_float


@pytest.mark.release
@pytest.mark.usefixtures("optimized_code")
@pytest.mark.parametrize("merges", [True, False])
def test_lora_holds_no_copy_of_the_frozen_base(merges):
    def loss(params, x):
        step = jax.checkpoint(lambda x, w: x + jnp.tanh(x @ w[0] + x @ w[1] @ w[2]))
        return scan(step, x, params).mean()

    def count(function):
        shapes = (64, 4096, 4096), (64, 4096, 16), (64, 16, 4096), (512, 4096)
        w, a, b, x = (jax.ShapeDtypeStruct(shape, "float32") for shape in shapes)
        return count_bytes(lambda adapters, w, x: function((w, *adapters), x), (a, b), w, x)

    assert count(gossamer.quantize(loss, gossamer.q4_0(), lora=merges)) <= 1.3 * count(loss)


@pytest.mark.slow
def test_experts_of_scanned_layers_stay_on_their_devices_in_a_shard_map():
    mesh, by_expert = jax.make_mesh((2,), ("expert",), (AxisType.Auto,)), jax.P("expert")

    @jax.shard_map(mesh=mesh, in_specs=by_expert, out_specs=by_expert)
    def experts(x, weights):
        return jax.lax.ragged_dot(x, weights, jnp.array([1, 3]))

    def apply(params, x):
        return scan(experts, x, params["w"])

    params, x = {"w": draw(2, 4, 32, 32) / 6}, draw(8, 32)
    network = gossamer.quantize(apply, gossamer.q4_0())
    sharded = jax.device_put(params, jax.NamedSharding(mesh, jax.P(None, "expert")))
    compiled = jax.jit(network).lower(sharded, x).compile()
    assert "all-gather" not in compiled.as_text()
    expected = jax.jit(apply)(gossamer.round_weights(network, params), x)
    np.testing.assert_allclose(compiled(sharded, x), expected, atol=1e-5)
