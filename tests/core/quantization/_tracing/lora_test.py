"""A model with LoRA trains and saves the quantized sum of base weight and adapter."""

import equinox as eqx
import flax.linen as nn
import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from flax import nnx

import gossamer
from gossamer.core.quantization.formats._q4_0 import Q4Zero

from ....arrays import draw
from ....logs import logs, logs_nothing
from ..formats.q4_0_cases import by_gguf

X = draw(5, 64, seed=3)
PARAMS = {"w": draw(64, 64) / 8, "a": draw(64, 16, seed=1) / 8, "b": draw(16, 64, seed=2) / 8}
release = pytest.mark.release


def by_heads(x, w, a, b):
    x = x.reshape(-1, 2, 32)
    base = jnp.einsum("TNH,NHD->TD", x, w.reshape(2, 32, 64))
    return base + jnp.einsum("TAB,ABR->TR", x, a.reshape(2, 32, 16)) @ b / 2


# Each computes x @ (w + a @ b / 2).
FORMS = {
    "beside": lambda x, w, a, b: x @ w + 0.5 * (x @ a @ b),
    "summed": lambda x, w, a, b: x @ (w + 0.5 * a @ b),
    "update": lambda x, w, a, b: x @ (a @ b) / 2 + x @ w,
    "transposed": lambda x, w, a, b: (w.T @ x.T).T + (b.T @ (a.T @ x.T * 0.5)).T,
    "summed_transposed": lambda x, w, a, b: x @ (w + (b.T @ a.T).T / 2),
    "residual": lambda x, w, a, b: x + x @ w + 1 + 0.5 * x @ a @ b - x - 1,
    "mapped": jax.vmap(lambda x, w, a, b: x @ w + x @ a @ b / 2, (0, None, None, None)),
    "checkpoint": jax.checkpoint(jax.jit(lambda x, w, a, b: x @ w + x @ a @ b / 2)),
    "heads": by_heads,
}


def quantize(form, policy=None, **options):
    def function(params, x):
        return form(x, params["w"], params["a"], params["b"])

    return gossamer.quantize(function, policy or gossamer.q4_0(), **options)


def assert_close(actual, expected):
    # Sums of up to 64 float32 terms of order one, in different orders.
    jax.tree.map(lambda x, y: np.testing.assert_allclose(x, y, atol=2e-5), actual, expected)


@pytest.mark.parametrize(
    "name", [pytest.param(x, marks=() if x in ("beside", "summed") else release) for x in FORMS]
)
def test_outputs_gradients_and_saved_weights_are_those_of_the_merged_weight(name):
    network, cotangent = quantize(FORMS[name]), draw(5, 64, seed=4)
    served = by_gguf(PARAMS["w"] + PARAMS["a"] @ PARAMS["b"] / 2)

    @jax.jit
    def run(params, x):
        y, pull_back = jax.vjp(network, params, x)
        return y, *pull_back(cotangent)

    of_w = X.T @ cotangent
    gradients = {"w": of_w, "a": of_w @ PARAMS["b"].T / 2, "b": PARAMS["a"].T @ of_w / 2}
    assert_close(run(PARAMS, X), (X @ served, gradients, cotangent @ served.T))
    saved = gossamer.round_weights(network, PARAMS)
    np.testing.assert_array_equal(saved["w"], served)
    assert not (saved["a"] @ saved["b"]).any()


@pytest.mark.slow
@pytest.mark.parametrize("name", FORMS)
def test_each_form_is_merged_without_an_option(name):
    network = quantize(FORMS[name])
    with logs_nothing():
        jax.eval_shape(network, PARAMS, X)
    served = by_gguf(PARAMS["w"] + PARAMS["a"] @ PARAMS["b"] / 2)
    np.testing.assert_array_equal(gossamer.round_weights(network, PARAMS)["w"], served)


@pytest.mark.slow
def test_straight_through_trains_and_exports_the_merged_weight():
    def function(params, x):
        return FORMS["beside"](x, **params)

    tx = gossamer.straight_through(optax.sgd(0.01), function, X, policy=gossamer.q4_0())
    gradients = jax.tree.map(np.ones_like, PARAMS)
    updates, state = jax.jit(tx.update)(gradients, tx.init(PARAMS), PARAMS)
    w, a, b = (PARAMS[name] - np.float32(0.01) for name in "wab")
    served = by_gguf(w + a @ b / 2)
    assert_close(function(optax.apply_updates(PARAMS, updates), X), X @ served)
    assert_close(gossamer.round_weights(tx, state)["w"], served)
    assert_close(gossamer.pack_model(tx, state)(X), X @ served)


@pytest.mark.release
def test_calibration_exports_the_fine_tuning():
    layer = nnx.LoRALinear(64, 64, lora_rank=16, rngs=nnx.Rngs(0))
    layer.kernel[...], layer.lora.lora_a[...], layer.lora.lora_b[...] = PARAMS.values()
    options = {"policy": gossamer.q4_0(), "compare": False, "show_progress": False}
    small = gossamer.quantize_pretrained(layer, None, list(draw(2, 256, 64)), **options)
    values, scales, _ = gossamer.quantized_weights(small)["kernel"]
    exported = (np.float32(values) * np.repeat(np.float32(scales), 32, axis=-1)).T
    merged = PARAMS["w"] + PARAMS["a"] @ PARAMS["b"]
    # Four bits leave an error of a tenth; the adapter is almost half of the merged weight.
    assert np.linalg.norm(exported - merged) < 0.12 * np.linalg.norm(merged)


@pytest.mark.sampled(0, 1)
@pytest.mark.parametrize("name", ["beside", "summed"])
@pytest.mark.parametrize("rank", [48, 96])
def test_an_adapter_of_any_rank_is_merged(name, rank):
    params = PARAMS | {"a": draw(64, rank, seed=1) / 8, "b": draw(rank, 64, seed=2) / 8}
    network, served = quantize(FORMS[name]), by_gguf(params["w"] + params["a"] @ params["b"] / 2)
    assert_close(jax.jit(network)(params, X), X @ served)
    assert_close(gossamer.round_weights(network, params)["w"], served)


@pytest.mark.release
@pytest.mark.parametrize(("name", "is_merged"), [("beside", False), ("summed", True)])
def test_our_own_format_merges_only_what_the_model_sums_itself(name, is_merged):
    network = quantize(FORMS[name], gossamer.low_bits(activation_bits=32))
    with logs_nothing():
        outputs = jax.jit(network)(PARAMS, X)
    small = gossamer.pack_model(network, PARAMS)
    assert_close(small(X), outputs)
    assert small.report.bits["w"] == 4
    assert gossamer.round_weights(small)["b"].any() != is_merged


def test_other_models_and_separate_adapters_on_request_are_quiet():
    with logs_nothing():
        jax.eval_shape(quantize(FORMS["beside"], lora=False), PARAMS, X)
        jax.eval_shape(quantize(lambda x, w, a, b: x @ w + jnp.tanh(x @ a) @ b), PARAMS, X)
        jax.eval_shape(quantize(lambda x, w, a, b: (h := x @ w) + h @ a @ b), PARAMS, X)


@pytest.mark.parametrize(
    ("form", "reason"),
    [
        (lambda x, w, a, b: x @ w + jnp.where(x > 0, x, 0) @ a @ b, "more than dropout"),
        (lambda x, w, a, b: x @ w + x.sum() * (x @ a @ b), "scale is an array"),
        (lambda x, w, a, b: x @ w + x @ PARAMS["a"] @ PARAMS["b"], "not among the parameters"),
        (lambda x, w, a, b: x @ w + x @ a @ (1.0 * b), "scaled before"),
        (lambda x, w, a, b: (x @ w + x @ a @ b) @ w, "also used"),
        (lambda x, w, a, b: ((y := x @ w) + x @ a @ b, y), "also used"),
        (lambda x, w, a, b: (x @ w + (h := x @ a) @ b, h), "also used"),
        (lambda x, w, a, b: x @ w[:, :32] + x @ a @ b[:, :32], "sliced"),
        (lambda x, w, a, b: x @ w + (x @ a @ b).T.reshape(5, 64), "sliced"),
    ],
)
def test_an_adapter_that_merging_would_change_is_refused(form, reason):
    with pytest.raises(ValueError, match=f"cannot merge the adapter of w, because .*{reason}"):
        jax.eval_shape(quantize(form, lora=True), PARAMS, X)


@pytest.mark.slow
def test_by_default_such_an_adapter_is_named_and_saved_separately():
    def rectified(x, w, a, b):
        return x @ w + jnp.where(x > 0, x, 0) @ a @ b

    network = quantize(rectified, gossamer.q4_0(keep="a|b"))
    with logs(match="cannot merge the adapter of w, because .*inputs differ"):
        outputs = jax.jit(network)(PARAMS, X)
    served = PARAMS | {"w": by_gguf(PARAMS["w"])}
    assert_close(outputs, rectified(X, **served))
    assert_close(gossamer.round_weights(network, PARAMS), served)


def test_other_mistakes_are_reported():
    with pytest.raises(TypeError, match="True or False"):
        quantize(FORMS["beside"], lora=8)
    with logs(match="found no adapter"):
        jax.eval_shape(quantize(lambda x, w, a, b: x @ w, lora=True), PARAMS, X)
    with pytest.raises(ValueError, match="activation_bits=32"):
        jax.eval_shape(quantize(FORMS["summed"], gossamer.low_bits(), lora=True), PARAMS, X)
    network = gossamer.quantize(lambda p, s: X @ p["w"] + s * (X @ p["a"] @ p["b"]), lora=True)
    jax.eval_shape(lambda params: [network(params, scale) for scale in (1.0, 2.0)], PARAMS)
    with pytest.raises(ValueError, match="different LoRA adapters or scales"):
        gossamer.round_weights(network, PARAMS)


@release
@pytest.mark.usefixtures("optimized_code")  # last bits decide the many ties of bfloat16
def test_a_frozen_base_in_bfloat16_trains_its_adapter_and_a_kept_one_is_not_merged():
    def function(params, x):
        for layer in params:
            x = x @ jax.lax.stop_gradient(layer["w"]) + x @ layer["a"] @ layer["b"]
        return x

    params = [PARAMS | {"w": PARAMS["w"].astype(jnp.bfloat16)}, PARAMS]
    network = gossamer.quantize(function, gossamer.q4_0(keep="1/w"))
    merged = [layer["w"].astype(np.float32) + layer["a"] @ layer["b"] for layer in params]
    in_bfloat16 = merged[0].astype(jnp.bfloat16).astype(np.float32)
    served = X @ jax.jit(Q4Zero().apply)({}, in_bfloat16) @ merged[1]
    assert_close(jax.jit(network)(params, X), served)
    assert_close(gossamer.pack_model(network, params)(X), served)
    assert_close(network(network.deploy(params, {}, X), X), served)
    first, _ = jax.jit(jax.grad(lambda params: network(params, X).sum()))(params)
    assert first["b"].any()
    assert not first["w"].any()


class Layer(nn.Module):
    @nn.compact
    def __call__(self, x, _):
        down, up = nn.Dense(4, use_bias=False), nn.Dense(64, use_bias=False)
        return jnp.tanh(nn.Dense(64, name="base")(x) + 2 * up(down(x))), None


class Stack(nn.Module):
    @nn.compact
    def __call__(self, x):
        options = {"variable_axes": {"params": 1}, "split_rngs": {"params": True}, "length": 2}
        return nn.scan(nn.remat(Layer), **options)(name="layers")(x, None)[0]


@pytest.mark.release
def test_scanned_layers_of_linen():
    model = gossamer.quantize(Stack(), gossamer.q4_0())
    shapes = jax.eval_shape(model.init, jax.random.key(0), X)
    variables = jax.tree.map(lambda x: draw(*x.shape) / 8, shapes)
    layers, expected = variables["params"]["layers"], X
    for n in range(2):
        w, a, b = (layers[name]["kernel"][:, n] for name in ("base", "Dense_0", "Dense_1"))
        expected = np.tanh(expected @ by_gguf(w + 2 * a @ b) + layers["base"]["bias"][:, n])
    assert_close(jax.jit(model.apply)(variables, X), expected)
    rebuilt = gossamer.quantize(Stack(), gossamer.q4_0())
    assert_close(jax.jit(Stack().apply)(gossamer.round_weights(rebuilt, variables), X), expected)


@pytest.mark.slow
def test_lora_linear_of_nnx_with_quantized_inputs(tmp_path):
    layer = nnx.LoRALinear(64, 64, lora_rank=16, rngs=nnx.Rngs(0))
    layer.kernel[...], layer.lora.lora_a[...], layer.lora.lora_b[...] = PARAMS.values()
    dense = gossamer.quantize(lambda w, x: x @ w["w"])
    expected = dense({"w": PARAMS["w"] + PARAMS["a"] @ PARAMS["b"]}, X)

    model = gossamer.quantize(layer, lora=True)
    assert_close(model(X), expected)
    only_adapters = nnx.DiffState(0, nnx.LoRAParam)
    gradients = nnx.jit(nnx.grad(lambda model: model(X).sum(), argnums=only_adapters))(model)
    assert_close(gradients["lora"]["lora_b"][...], (X @ PARAMS["a"]).T @ np.ones((5, 64)))
    gossamer.pack_model(model).save(tmp_path / "merged")
    assert_close(gossamer.load_pretrained(tmp_path / "merged", layer)(X), expected)
    np.testing.assert_array_equal(model.lora.lora_b[...], PARAMS["b"])


class Rematerialized(nnx.Module):
    def __init__(self, depth):
        self.depth, self.layer = depth, nnx.LoRALinear(64, 64, lora_rank=16, rngs=nnx.Rngs(0))
        lora = self.layer.lora
        self.layer.kernel[...], lora.lora_a[...], lora.lora_b[...] = PARAMS.values()

    def __call__(self, x):
        def block(layer, x):
            return layer(x)

        for _ in range(self.depth):
            block = nnx.remat(block)
        return block(self.layer, x)


@pytest.mark.sampled(0, 1)
@pytest.mark.parametrize("depth", [1, 2])
def test_lora_under_nnx_remat_has_the_merged_weight_and_its_gradient(depth):
    model = gossamer.quantize(Rematerialized(depth), gossamer.q4_0())
    served = by_gguf(PARAMS["w"] + PARAMS["a"] @ PARAMS["b"])
    assert_close(nnx.jit(lambda model: model(X))(model), X @ served)
    only_adapters = nnx.DiffState(0, nnx.LoRAParam)
    gradients = nnx.jit(nnx.grad(lambda model: model(X).sum(), argnums=only_adapters))(model)
    expected = (X @ PARAMS["a"]).T @ np.ones((5, 64))
    assert_close(gradients["layer"]["lora"]["lora_b"][...], expected)


@release
def test_a_module_of_equinox():
    class Adapted(eqx.Module):
        w: jax.Array
        a: jax.Array
        b: jax.Array

        def __call__(self, x):
            return self.w @ x + self.b @ (self.a @ x)

    module = Adapted(*(jnp.asarray(x.T) for x in PARAMS.values()))
    model = gossamer.quantize(module, gossamer.q4_0())
    expected = X @ by_gguf(PARAMS["w"] + PARAMS["a"] @ PARAMS["b"])
    assert_close(jax.vmap(model)(X), expected)
    assert_close(jax.vmap(gossamer.round_weights(model))(X), expected)
