"""A weight whose matmul a barrier or a concatenation hides is named, however small its share is."""

import flax.linen as nn
import jax
import jax.numpy as jnp
import numpy as np
import pytest
from jax import lax

import gossamer
from gossamer.core.quantization import CHANNEL, max_abs

from .... import logs
from ....arrays import draw
from ..generated.weights import halve_gradient

X = jax.ShapeDtypeStruct((2, 32), "float32")
SHAPES = {"large": (32, 1024), "first": (32, 32), "second": (32, 32)}
PARAMS = {name: jax.ShapeDtypeStruct(shape, "float32") for name, shape in SHAPES.items()}


def join(first, second):
    return jnp.concatenate([first, second], 1)


HIDDEN = {
    "barrier": lambda x, *parts: x @ jnp.matmul(*lax.optimization_barrier(parts)),
    "heads": lambda x, *parts: jnp.einsum("td,dnk->tnk", x, join(*parts).reshape(32, 4, 16)),
    "sliced": lambda x, *parts: x @ join(*parts)[:, 8:],
    "with_zeros": lambda x, *parts: [x @ join(part, jnp.zeros((32, 8))) for part in parts],
    "padded": lambda x, *parts: [x @ jnp.pad(part, [(0, 0), (0, 8)]) for part in parts],
    "scanned": lambda x, *parts: lax.scan(lambda x, w: (x @ w, None), x, jnp.stack(parts))[0],
    "convolved": lambda x, *parts: lax.conv(x[..., None], jnp.stack(parts, -1), [1], "SAME"),
    "looked_up": lambda x, *parts: jnp.concatenate(parts)[x.argmax(1)],
}
VISIBLE = {
    "multiplied": lambda x, *parts: x @ join(*parts),
    "barrier_of_inputs": lambda x, first, second: lax.optimization_barrier(x @ first) @ second,
    "prompts": lambda x, *parts: jnp.concatenate([jnp.tile(p[None], (2, 1, 1)) for p in parts], 1),
    "positions": lambda x, *parts: jnp.concatenate(parts)[:2] + x,
    "added": lambda x, first, second: x[0, 0] * (first + second),
}


def make_model(layer):
    return lambda params, x: (x @ params["large"], layer(x, params["first"], params["second"]))


@pytest.mark.parametrize("name", HIDDEN)
def test_the_weights_are_named_once_with_the_cause(name):
    network = gossamer.quantize(make_model(HIDDEN[name]))
    cause = "optimization_barrier" if name == "barrier" else "concatenated"
    with logs.logs(f"stay in float: first, second. .*{cause}.*`keep`") as messages:
        jax.eval_shape(lambda params, x: [network(params, x), network(params, x)], PARAMS, X)
    assert len(messages) == 1


@pytest.mark.parametrize("name", [*VISIBLE, "kept"])
def test_other_models_get_no_message(name):
    layer, keep = (HIDDEN["barrier"], "first|second") if name == "kept" else (VISIBLE[name], None)
    with logs.logs_nothing():
        jax.eval_shape(gossamer.quantize(make_model(layer), keep=keep), PARAMS, X)


def test_a_module_names_them_too():
    class Module(nn.Module):
        @nn.compact
        def __call__(self, x):
            params = {name: self.param(name, nn.initializers.ones, SHAPES[name]) for name in SHAPES}
            return make_model(HIDDEN["barrier"])(params, x)

    with logs.logs("stay in float: params/first, params/second"):
        jax.eval_shape(gossamer.quantize(Module()).init, jax.random.key(0), X)


def test_a_weight_that_a_rule_then_takes_for_a_table_is_named():
    policy = gossamer.Policy(weights=((".*", max_abs(8, CHANNEL)),))
    model = make_model(lambda x, *parts: [x @ lax.optimization_barrier(p[:, :8]) for p in parts])
    with logs.logs("like embedding tables: first, second"):
        jax.eval_shape(gossamer.quantize(model, policy), PARAMS, X)


@pytest.mark.release
def test_a_custom_derivative_does_not_hide_a_concatenation_in_training():
    def model(params, x):
        return x @ halve_gradient(join(params["first"], params["second"]))

    params, x = {"first": draw(32, 32), "second": draw(32, 40, seed=1)}, draw(4, 32, seed=2)
    network = gossamer.quantize(model, activation_bits=4)
    y, pull_back = jax.vjp(jax.jit(network), params, x)
    # Float32 sums of 32 terms; quantizing the inputs changes them by about a tenth.
    np.testing.assert_allclose(y, gossamer.pack_model(network, params)(x), atol=1e-4)
    cotangent = draw(4, 72, seed=3)
    gradients, _ = pull_back(cotangent)
    np.testing.assert_allclose(join(*gradients.values()), x.T @ cotangent / 2, atol=1e-4)
