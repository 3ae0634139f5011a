"""`quantize_pretrained` in the formats of llama.cpp and vLLM."""

import functools

import chex
import flax.linen as nn
import gguf
import jax
import jax.numpy as jnp
import numpy as np
import pytest

import gossamer
from gossamer.core.quantization import Policy, gptq, max_abs
from gossamer.core.quantization.pretrained import _format_rounding

from ....arrays import draw

calibrate = functools.partial(gossamer.quantize_pretrained, logits=False, show_progress=False)
POLICIES = {name: getattr(gossamer, name)() for name in ("q4_0", "int4", "mxfp4", "nvfp4")}
MIXING = draw(128, 128, seed=1) / np.arange(1, 129, dtype=np.float32)[:, None] ** 0.7
*BATCHES, TEST = draw(5, 256, 128, seed=2) @ MIXING  # correlated inputs
WEIGHT = draw(128, 64)
LAYERS = {"up": draw(3, 128, 128, seed=3) / 4, "down": draw(3, 128, 128, seed=4) / 32}
ADAPTER = {"a": draw(3, 128, 4, seed=5) / 8, "b": draw(3, 4, 128, seed=6) / 8}


def dense(params, x):
    return x @ params["w"]


def residual(params, x, up=lambda x, own: x @ own["up"]):
    def layer(x, own):
        return x + jnp.tanh(up(x, own)) @ own["down"], None

    return jax.lax.scan(layer, x, params)[0]


def decode(weight):
    """Computes ``[..., in, out]`` from the exported arrays alone."""
    values, scales = np.float32(weight.values), np.float32(weight.scales)
    scales = scales if weight.global_scale is None else scales / weight.global_scale
    return (values * scales.repeat(values.shape[-1] // scales.shape[-1], -1)).swapaxes(-1, -2)


def error(function, found, exact):
    return float(np.mean((function(found, TEST) - function(exact, TEST)) ** 2))


def nearest(function, policy, params):
    model = gossamer.quantize(function, policy)
    jax.eval_shape(model, params, TEST)
    return model, gossamer.round_weights(model, params)


@pytest.fixture(scope="module", params=POLICIES)
def calibrated(request):
    policy = POLICIES[request.param]
    return policy, calibrate(dense, {"w": WEIGHT}, BATCHES, policy=policy)


def test_q4_0_beats_plain_gptq():
    small = calibrate(dense, {"w": WEIGHT}, BATCHES, policy=gossamer.q4_0(), compare=False)
    kind = gguf.GGMLQuantizationType.Q4_0
    scales = gguf.quantize(WEIGHT.T.copy(), kind).reshape(64, 4, 18)[..., :2].copy().view("f2")
    steps, rows = np.float32(scales[..., 0].T).repeat(32, 0), np.concatenate(BATCHES)
    # Undamped, its condition number is 2e8, too much for float32. This damping suits GPTQ best.
    hessian = rows.T @ rows + 1e-4 * np.sum(rows**2) / 128 * np.eye(128, dtype=np.float32)
    codes, _ = gptq.round_rows(WEIGHT, jnp.asarray(steps), (-8, 7), *gptq.factorize(hessian))
    ours = {"w": decode(gossamer.quantized_weights(small)["w"])}
    assert error(dense, ours, {"w": WEIGHT}) < error(dense, {"w": codes * steps}, {"w": WEIGHT})


@pytest.mark.release
def test_export_has_the_types_of_training_and_the_weights_that_were_measured(calibrated):
    policy, small = calibrated
    model, rounded = nearest(dense, policy, {"w": WEIGHT})
    exported = gossamer.quantized_weights(small)
    like = gossamer.quantized_weights(model, {"w": WEIGHT})
    chex.assert_trees_all_equal_shapes_and_dtypes(exported, like)
    assert np.float32(exported["w"].values).min() >= -8
    assert np.float32(exported["w"].values).max() <= 7
    found = {"w": decode(exported["w"])}
    np.testing.assert_allclose(found["w"], gossamer.round_weights(small)["w"], rtol=1e-6)
    np.testing.assert_allclose(small(TEST), dense(found, TEST), atol=1e-4)  # sums of 128 terms
    assert error(dense, found, {"w": WEIGHT}) < 0.4 * error(dense, rounded, {"w": WEIGHT})
    assert small.report.bits == {"w": 4}
    assert small.report.bytes == WEIGHT.size // 2 + exported["w"].scales.nbytes


@pytest.mark.slow
def test_export_survives_saving_and_serialization(calibrated, tmp_path):
    _, small = calibrated
    small.save(tmp_path / "small.safetensors")
    loaded = gossamer.load_pretrained(tmp_path / "small.safetensors", dense)
    chex.assert_trees_all_equal(*map(gossamer.quantized_weights, (loaded, small)))
    serialized = jax.export.export(jax.jit(small.apply))(small.params, TEST).serialize()
    found = jax.export.deserialize(serialized).call(small.params, TEST)
    np.testing.assert_allclose(found, small(TEST), atol=1e-4)


@pytest.mark.sampled(0, 1)
def test_further_training_stays_in_the_format(calibrated):
    _, small = calibrated
    params = gossamer.trainable(small.params)
    unchanged = gossamer.quantized_weights(small, params)
    np.testing.assert_array_equal(
        *(decode(x["w"]) for x in (unchanged, gossamer.quantized_weights(small)))
    )
    moved = jax.tree.map(lambda x: x + 0.3 * draw(*x.shape, seed=7), params)
    packed = gossamer.pack_model(small, moved)
    found = decode(gossamer.quantized_weights(packed)["w"])
    assert np.abs(found - decode(unchanged["w"])).mean() > 0.1
    np.testing.assert_allclose(small.apply(moved, TEST), TEST @ found, atol=1e-4)


@pytest.mark.release
def test_distilled_scales_are_those_that_the_runtime_stores(tmp_path):
    small = calibrate(dense, {"w": WEIGHT}, BATCHES, policy=gossamer.q4_0(), damping=1e3)
    options = {"steps": 20, "learning_rate": 3e-3, "show_progress": False}
    better = gossamer.distill(small, {"w": WEIGHT}, BATCHES, tmp_path, **options)
    assert better.report.divergence < small.report.divergence
    found = decode(gossamer.quantized_weights(better)["w"])
    np.testing.assert_array_equal(found, gossamer.round_weights(better)["w"])


@pytest.mark.slow
def test_refit_solves_the_ridge_regression():
    rows, errors = np.float64(BATCHES[0]), np.float64(draw(256, 64, seed=8))
    gram = rows.T @ rows
    penalty = _format_rounding._RIDGE * (np.diag(gram) + np.diag(gram).mean())
    system = np.vstack([rows, np.diag(penalty**0.5)]), np.vstack([errors, np.zeros((128, 64))])
    found = _format_rounding._refit(np.float32(gram), np.float32(rows.T @ errors))
    np.testing.assert_allclose(found, np.linalg.lstsq(*system)[0], atol=1e-5)


@pytest.mark.release
def test_later_layers_correct_the_errors_of_earlier_ones(monkeypatch):
    def measure():
        small = calibrate(residual, LAYERS, BATCHES, policy=gossamer.q4_0(), compare=False)
        exported = gossamer.quantized_weights(small)
        return error(residual, {name: decode(x) for name, x in exported.items()}, LAYERS)

    refitted = measure()
    monkeypatch.setattr(
        "gossamer.core.quantization.pretrained._refit_statistics._can_refit", lambda *_: False
    )
    assert refitted < 0.9 * measure()


@pytest.mark.release
@pytest.mark.parametrize(
    "up",
    [
        lambda x, own: x @ own["up"] + 2 * (x @ own["a"] @ own["b"]),
        lambda x, own: x @ (own["up"] + 2 * (own["a"] @ own["b"])),
    ],
    ids=["branch", "sum"],
)
def test_scanned_adapters_give_the_result_of_merging_first(up):
    model, policy = functools.partial(residual, up=up), gossamer.q4_0()
    merged = LAYERS | {"up": LAYERS["up"] + 2 * ADAPTER["a"] @ ADAPTER["b"]}
    small = calibrate(model, LAYERS | ADAPTER, BATCHES, policy=policy)
    expected = calibrate(residual, merged, BATCHES, policy=policy)
    assert not small.params["b"].any()
    # A tie that rounds the other way changes later values, so the errors are compared.
    assert small.report.divergence == pytest.approx(expected.report.divergence, rel=0.1)
    found = {name: gossamer.round_weights(small)[name] for name in LAYERS}
    np.testing.assert_allclose(small(TEST), residual(found, TEST), atol=1e-4)
    assert error(residual, found, merged) < 1.1 * error(
        residual, gossamer.round_weights(expected), merged
    )


@pytest.mark.release
def test_adapter_of_a_kept_weight_is_merged_too_unless_lora_is_false():
    model = functools.partial(residual, up=lambda x, own: x @ own["up"] + x @ own["a"] @ own["b"])
    small = calibrate(model, LAYERS | ADAPTER, BATCHES, policy=gossamer.q4_0(keep="up"))
    np.testing.assert_allclose(
        small.params["up"], LAYERS["up"] + ADAPTER["a"] @ ADAPTER["b"], atol=1e-6
    )
    separate = calibrate(
        model, LAYERS | ADAPTER, BATCHES, policy=gossamer.q4_0(keep="a|b"), lora=False
    )
    np.testing.assert_array_equal(separate.params["b"], ADAPTER["b"])


@pytest.mark.release
def test_matrices_that_vllm_fuses_share_their_global_scale():
    def gated(params, x):
        return (jnp.tanh(x @ params["first"]) * (x @ params["second"])) @ params["third"]

    params = {"first": WEIGHT, "second": WEIGHT / 5, "third": WEIGHT.T / 50}
    exported = gossamer.quantized_weights(
        calibrate(gated, params, BATCHES, policy=gossamer.nvfp4())
    )
    first, second, third = (x.global_scale.item() for x in exported.values())
    assert first == second == pytest.approx(448 * 6 / np.abs(WEIGHT).max())
    assert third == pytest.approx(50 * first)


@pytest.mark.release
def test_tied_table_loop_and_attention_heads_beat_nearest_rounding():
    class Model(nn.Module):
        @nn.compact
        def __call__(self, x):
            table = nn.Embed(128, 128)
            x = x + table(jnp.arange(len(x)) % 128)
            x = x + nn.MultiHeadAttention(4)(x)
            x = nn.RNN(nn.SimpleCell(128))(x.reshape(-1, 4, 128))
            return table.attend(x)

    model, policy = Model(), gossamer.q4_0()
    variables = jax.jit(model.init)(jax.random.key(0), TEST)
    small = calibrate(model, variables, [*BATCHES, BATCHES[0][:128]], policy=policy, compare=False)
    trained, rounded = nearest(model.apply, policy, variables)
    exported = gossamer.quantized_weights(small), gossamer.quantized_weights(trained, variables)
    chex.assert_trees_all_equal_shapes_and_dtypes(*exported)
    apply = jax.jit(model.apply)
    assert error(apply, gossamer.round_weights(small), variables) < 0.6 * error(
        apply, rounded, variables
    )


@pytest.mark.release
def test_interrupted_call_resumes_with_the_same_result(tmp_path, monkeypatch):
    options = {"policy": gossamer.nvfp4(), "checkpoints": tmp_path}
    expected = calibrate(residual, LAYERS, BATCHES, **options)
    files = sorted(tmp_path.glob("*.safetensors"), key=lambda path: path.stat().st_mtime_ns)
    files[-1].unlink()
    calls, round_to_format = [], _format_rounding.round_to_format
    monkeypatch.setattr(
        _format_rounding,
        "round_to_format",
        lambda *a, **k: calls.append(1) or round_to_format(*a, **k),
    )
    chex.assert_trees_all_equal(
        calibrate(residual, LAYERS, BATCHES, **options).params, expected.params
    )
    assert 0 < len(calls) <= 2


@pytest.mark.release
@pytest.mark.parametrize("kind", ["Auto", "Explicit"])
def test_sharded_weights_give_the_same_error(kind):
    expected = calibrate(dense, {"w": WEIGHT}, BATCHES, policy=gossamer.q4_0())
    with jax.set_mesh(jax.make_mesh((2,), ("model",), (getattr(jax.sharding.AxisType, kind),))):
        sharded = {"w": jax.device_put(WEIGHT, jax.P(None, "model"))}
        small = calibrate(dense, sharded, BATCHES, policy=gossamer.q4_0())
        assert gossamer.quantized_weights(small)["w"].values.shape == (64, 128)
    assert small.report.divergence == pytest.approx(expected.report.divergence, rel=0.05)


@pytest.mark.slow
def test_zero_weights_and_dead_inputs_stay_finite(calibrated):
    weight, alive = WEIGHT * (np.arange(64) > 1), np.arange(128) > 40
    small = calibrate(
        dense,
        {"w": np.float32(weight)},
        [np.float32(x * alive) for x in BATCHES],
        policy=calibrated[0],
    )
    found = decode(gossamer.quantized_weights(small)["w"])
    assert not found[:, :2].any()
    assert np.linalg.norm(found - weight) < 0.25 * np.linalg.norm(weight)


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"policy": gossamer.low_bits()}, "`policy` must be `q4_0"),
        ({"policy": Policy((("w", max_abs(4)),))}, "`policy` must be `q4_0"),
        ({"policy": gossamer.q4_0(), "keep": "w"}, "pass `keep` to the policy"),
        ({"policy": gossamer.q4_0(), "weight_bits": 8}, "cannot be combined"),
        ({"policy": gossamer.q4_0(keep="v")}, "matches no parameter"),
        ({"lora": True}, "requires a `policy`"),
        ({"policy": gossamer.q4_0(), "inputs": 48}, "w is .* not a multiple of the group size"),
    ],
)
def test_bad_options_are_refused(options, message):
    options = dict(options)
    inputs = options.pop("inputs", 128)
    with pytest.raises(ValueError, match=message):
        calibrate(dense, {"w": WEIGHT[:inputs]}, [x[:, :inputs] for x in BATCHES], **options)
