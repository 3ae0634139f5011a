"""A fused program gives what `deployed` gives, and leaves to XLA only what the kernels lack."""

import jax
import jax.numpy as jnp
import numpy as np
import pytest

from gossamer.core.kernels.cpp import calls
from gossamer.core.quantization import deployed, quantize_pretrained
from gossamer.core.quantization.packed.network import for_inference

pytestmark = pytest.mark.skipif(
    not calls.register() or jax.default_backend() != "cpu", reason="needs the kernels of a CPU"
)

SIZE = 32  # of all axes, so that shapes cannot tell one from another
MOVES = {"reshape", "transpose", "broadcast_in_dim", "squeeze", "pad", "copy"}


def dense(p, x):
    return x @ p["matrix"]


def convolve(p, x):
    return jax.lax.conv(x, p["filter"], (1,), "SAME")  # channels come before time


def bias(p, axis=2):
    return jnp.expand_dims(p["bias"], [other for other in range(3) if other != axis])


def layer_norm(p, x, axis=-1, power=2, of_mean=lambda x: x):
    centered = x - of_mean(x).mean(axis, keepdims=True)
    variance = jnp.mean(centered**power, axis, keepdims=True)
    return centered * jax.lax.rsqrt(variance + 0.1) * bias(p) + x[:1, :1]


def exported_layer_norm(p, x, root=jnp.sqrt):
    """The nodes that PyTorch writes for ONNX's older opsets."""
    centered = x - x.mean(-1, keepdims=True)
    variance = jnp.mean(centered**2, -1, keepdims=True)
    return centered / root(variance + 0.1) * bias(p) + x[:1, :1]


def exported_gelu(x, divisor=1.4142135):
    return x * (jax.lax.erf(x / np.float32(divisor)) + 1) * 0.5


def used_twice(p, x):
    y = dense(p, x) + bias(p)
    return y, jax.nn.relu(y)


def gelu_beside_attention(p, x):
    mixed = jax.nn.softmax(x @ x.mT) @ x
    return jax.nn.gelu(dense(p, mixed) + bias(p), approximate=False)


OF_WEIGHT = "reduce_sum div mul"  # by which a convolution prepares its smoothing and scales
# Each with the arithmetic that stays outside the kernels.
PROGRAMS = {
    "all four": (lambda p, x: jax.nn.silu(x + 0.3 * (dense(p, x) + bias(p))), ""),
    "convolution": (lambda p, x: jax.nn.relu(convolve(p, x) + bias(p, 1) + x), OF_WEIGHT),
    "two products": (
        lambda p, x: (dense(p, x) + bias(p)) + (convolve(p, x) + bias(p, 1)),
        OF_WEIGHT,
    ),
    "heads": (lambda p, x: (dense(p, x) + bias(p)).reshape(4, 256, 4, 8).swapaxes(1, 2) * 2, ""),
    "transposed": (lambda p, x: dense(p, x).transpose(2, 0, 1) + bias(p, 0) + x, ""),
    "one row": (lambda p, x: dense(p, x[:1, :1]) + bias(p) + x[:1, 1:2], "slice"),
    "gelu": (gelu_beside_attention, ""),
    "layer norm": (lambda p, x: layer_norm(p, dense(p, x) + x), "slice"),
    "exported gelu": (lambda p, x: exported_gelu(dense(p, x) + bias(p)), ""),
    "exported layer norm": (lambda p, x: exported_layer_norm(p, dense(p, x) + x), "slice"),
    "wider gelu": (lambda p, x: exported_gelu(dense(p, x), 1.5), "div erf add mul"),
    "bias of rows": (lambda p, x: dense(p, x) + bias(p, 1), "add"),
    "bias of time": (lambda p, x: convolve(p, x) + bias(p), f"{OF_WEIGHT} add"),
    "bias after factor": (lambda p, x: 2 * dense(p, x) + bias(p), "add"),
    "factor after residual": (lambda p, x: 2 * (dense(p, x) + x), "mul"),
    "residual after activation": (lambda p, x: jax.nn.relu(dense(p, x)) + x, "add"),
    "gate": (lambda p, x: dense(p, x) * jax.nn.sigmoid(x), "mul logistic"),
    "other floor": (lambda p, x: jnp.maximum(dense(p, x), 0.5), "max"),
    "doubled": (lambda p, x: (y := dense(p, x)) + y, "add"),
    "broadcast": (lambda p, x: dense(p, x[:1, :1]) + x, "slice add"),
    "used twice": (used_twice, "custom_jvp_call"),
    "loop": (lambda p, x: jax.lax.map(lambda y: jax.nn.relu(dense(p, y)), x), "iota scan"),
}


@pytest.fixture(scope="module")
def operands():
    random = np.random.default_rng(0)
    shapes = {"matrix": (SIZE, SIZE), "filter": (SIZE, SIZE, 3), "bias": (SIZE,)}
    params = {name: jnp.float32(random.normal(size=shape) / 4) for name, shape in shapes.items()}
    batches = list(jnp.float32(random.normal(size=(3, SIZE, SIZE, SIZE))))

    def both(p, x):
        return dense(p, x) + convolve(p, x) + bias(p)

    return quantize_pretrained(both, params, batches, logits=False).params, batches[0]


def compare(function, operands):
    """Asserts equal results, and returns the arithmetic that is left to XLA."""
    fused = jax.jit(for_inference(function))
    found, expected = fused(*operands), jax.jit(deployed(function))(*operands)
    jax.tree.map(lambda a, b: np.testing.assert_allclose(a, b, atol=1e-5), found, expected)
    names = {equation.primitive.name for equation in fused.trace(*operands).jaxpr.eqns}
    return names - MOVES - {"convert_element_type", "ffi_call"}


@pytest.mark.sampled(0, 11)
@pytest.mark.slow
@pytest.mark.parametrize("name", PROGRAMS)
def test_a_program_keeps_its_results(name, operands):
    function, left = PROGRAMS[name]
    assert compare(function, operands) == set(left.split())


@pytest.mark.release
@pytest.mark.parametrize("change", [{"axis": 1}, {"power": 4}, {"of_mean": jnp.abs}])
def test_what_only_resembles_a_layer_norm_is_left_alone(change, operands):
    assert "rsqrt" in compare(lambda p, x: layer_norm(p, dense(p, x), **change), operands)


@pytest.mark.slow
def test_what_only_resembles_an_exported_layer_norm_is_left_alone(operands):
    assert "cbrt" in compare(lambda p, x: exported_layer_norm(p, dense(p, x), jnp.cbrt), operands)
