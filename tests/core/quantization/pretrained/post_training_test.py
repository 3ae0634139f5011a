"""The one call and the training after it, on small networks with the outliers of large ones."""

import dataclasses
import functools
import json

import chex
import equinox
import flax.linen as nn
import jax
import jax.numpy as jnp
import numpy as np
import pytest

from gossamer.core.kernels.cpp import calls
from gossamer.core.learners_config import LearnersConfig
from gossamer.core.quantization import (
    Policy,
    deployed,
    distill,
    groups,
    load_pretrained,
    max_abs,
    quantize,
    quantize_pretrained,
)
from gossamer.core.quantization.pretrained import _budget, _grams, _rounding
from gossamer.core.quantization.pretrained._candidates import find_candidates

from ....arrays import draw_on_device as draw

quietly = functools.partial(quantize_pretrained, show_progress=False)


def error(found, exact):
    return np.linalg.norm(found - exact) / np.linalg.norm(exact)


def dense(params, x):
    return x @ params["w"]


def speak(params, tokens):
    """A tied table in bfloat16, stacked layers, and a width that fills no group."""

    def layer(x, own):
        return x + jnp.tanh(x * params["gain"][None] @ own["w"]), None

    table = params["table"].astype(jnp.float32)
    return jax.lax.scan(layer, table[tokens], params["layers"])[0] @ table.T / 8


PARAMS = {
    "table": draw(150, 40).astype(jnp.bfloat16),
    "layers": {"w": draw(2, 40, 40, seed=1) / 30},
    "gain": jnp.ones(40).at[3].set(30.0),
}
BATCHES = list(np.random.default_rng(0).integers(0, 150, (10, 200)))


@pytest.fixture(scope="module")
def small():
    return quietly(speak, PARAMS, BATCHES)


def divergence(network, tokens):
    p = jax.nn.log_softmax(speak(PARAMS, tokens))
    q = jax.nn.log_softmax(jax.jit(network.apply)(network.params, tokens))
    return float(np.mean(np.sum(np.exp(p) * (p - q), axis=-1)))


@pytest.mark.release
def test_the_report_is_true(small):
    assert small.report.bits == {"layers/w": 4, "table": 4}
    assert small.report.bytes == sum(x.nbytes for x in jax.tree.leaves(small.params))
    assert small.report.divergence == pytest.approx(divergence(small, BATCHES[-1]), rel=1e-3)
    assert "matrices: 2 in 4 bits" in str(small.report)
    large = dataclasses.replace(small.report, bytes=22_700_000, float_bytes=1_618_000_000)
    assert str(large).startswith("22.7 MB of 1,618, ")


@pytest.mark.release
def test_outliers_and_correlations_cost_less_than_with_nearest_codes():
    w = (0.1 * draw(200, 16)).at[7].set(5.0)
    x = (draw(900, 20, seed=1) @ draw(20, 200, seed=2) / 4).at[:, 7].set(30.0)
    found = quietly(dense, {"w": w}, list(x.reshape(3, 300, 200)), logits=False)
    nearest = quantize(dense, Policy((("w", max_abs(4, groups(32))),))).apply({"w": w}, {}, x[600:])
    ours = error(found.apply(found.params, x[600:]), x[600:] @ w)
    assert ours < error(nearest, x[600:] @ w) / 2
    assert found.report.divergence == pytest.approx(ours**2, rel=1e-2)


@pytest.mark.release
def test_sections_are_rounded_as_matrices_whose_inputs_are_independent(monkeypatch):
    monkeypatch.setattr(_grams, "_PANEL", 64)
    w, x = draw(256, 24), draw(300, 30, seed=1) @ draw(30, 256, seed=2)
    gram = np.asarray(x.T @ x) * np.kron(np.eye(2), np.ones((128, 128)))
    layout = find_candidates(dense, {"w": w}, (x,))["w"].layout
    expected = _rounding.round_weight(w, gram[None], None, layout, 4, damping=0.4999)

    monkeypatch.setattr(_rounding, "_SECTION", 128)
    found = quietly(dense, {"w": w}, np.split(x, 2), damping=0.5, compare=False, mixed=False)
    ours, theirs = (deployed(lambda w: w + 0)(stored) for stored in (found.params["w"], expected))
    assert error(ours, theirs) < error(ours, w) / 3
    assert np.isnan(found.report.divergence)


@pytest.mark.release
def test_strong_damping_suits_inputs_unlike_the_batches():
    w, seen, unseen = draw(128, 32), draw(90, 128, seed=1), draw(500, 128, seed=2)

    def find_error(damping):
        small = quietly(dense, {"w": w}, np.split(seen, 2), damping=damping, compare=False)
        return error(small.apply(small.params, unseen), unseen @ w)

    assert find_error(1.0) < 0.8 * find_error(0.01)


@pytest.mark.release
def test_xla_gives_what_the_machine_code_gives(small, monkeypatch):
    """But for a few inputs that fall on the other side of a code's edge."""
    expected = jax.jit(small.apply)(small.params, BATCHES[0])
    monkeypatch.setattr(calls, "register", lambda: False)
    jax.clear_caches()
    found = jax.jit(small.apply)(small.params, BATCHES[0])
    jax.clear_caches()
    assert np.median(np.abs(found - expected)) < 1e-5
    assert error(found, expected) < 1e-3


@pytest.mark.release
def test_accelerators_multiply_bytes(small):
    traced = jax.jit(small.apply).trace(small.params, BATCHES[0])
    text = traced.lower(lowering_platforms=("cuda",)).as_text()
    assert "(tensor<200x64xi8>, tensor<64x150xi8>) -> tensor<200x150xi32>" in text
    assert "custom_call" not in text


@pytest.mark.release
def test_other_functions_take_the_same_parameters(small):
    rows = deployed(lambda params, tokens: params["table"][tokens])(small.params, np.arange(150))
    assert rows.dtype == jnp.bfloat16
    assert 0.02 < error(np.float32(rows), np.float32(PARAMS["table"])) < 0.2


def test_a_file_needs_nothing_but_the_function(small, tmp_path):
    small.save(tmp_path / "small")
    found = load_pretrained(tmp_path / "small", speak)
    assert found.report == small.report
    assert jax.tree.structure(found.params) == jax.tree.structure(small.params)
    chex.assert_trees_all_equal(found.params, small.params)


@pytest.mark.release
def test_a_budget_goes_to_the_weight_that_matters(tmp_path):
    def function(params, x):
        return jnp.tanh(x @ params["a"]) / 100 + jnp.tanh(x @ params["b"])

    params = {"a": draw(128, 128) / 10, "b": draw(128, 128, seed=1) / 10}
    batches = list(draw(3, 200, 128))
    found = quietly(function, params, batches, max_bytes=31_000, logits=False)
    assert found.report.bits == {"a": 4, "b": 8}
    assert found.report.divergence < 1e-3  # a hundredth in 4 bits
    found.save(tmp_path / "small")
    assert (tmp_path / "small").stat().st_size <= 31_000
    with pytest.raises(ValueError, match=r"`max_bytes` must be at least 2\d,\d+, got 9,000"):
        quietly(function, params, batches, max_bytes=9000)


@pytest.mark.release
def test_costs_are_the_divergence_of_each_weight_alone(monkeypatch):
    params, batches, costs = {"w": draw(64, 256) / 8}, [(x,) for x in draw(7, 100, 64)], {}
    monkeypatch.setattr(_budget, "choose_for_eight_bits", lambda x, *_: costs.update(x) or ())
    for logits in (True, False):
        found = quietly(dense, params, batches, activation_bits=32, logits=logits)
        # A mean of 6 x 256 squares, beside one batch of 100 rows.
        assert costs["w"] == pytest.approx(found.report.divergence, rel=0.2)


@pytest.mark.release
def test_layers_in_a_loop_without_gradients():
    def function(params, x):
        def step(state):
            return state[0] + 1, jnp.tanh(state[1] @ params[1])

        return jax.lax.while_loop(lambda state: state[0] < 2, step, (0, x @ params[0]))[1]

    params, batches = [draw(64, 64) / 8, draw(64, 64, seed=1) / 8], list(draw(3, 200, 64))
    # Three roundings, each of a hundredth of the mean square or less.
    with pytest.warns(UserWarning, match="`apply` has no gradients"):
        assert 1e-3 < quietly(function, params, batches, logits=False).report.divergence < 0.03


@pytest.mark.release
def test_convolutions_of_flax_and_modules_of_equinox(key, tmp_path):
    network = nn.Sequential(
        [nn.Conv(24, (3, 3)), nn.relu, nn.Conv(24, (7, 7), feature_group_count=24)]
    )
    images = list(draw(2, 4, 8, 8, 5))
    found = quietly(
        network.apply, network.init(key, images[0]), images, weight_bits=8, logits=False
    )
    assert [*found.report.bits.values()] == [8, 32]
    assert 0 < found.report.divergence < 3e-4

    params, rest = equinox.partition(equinox.nn.Linear(32, 32, key=key), equinox.is_array)

    def function(params, x, factor):
        return factor * jax.vmap(equinox.combine(params, rest))(x)

    found = quietly(function, params, [(x, 2.0) for x in draw(2, 50, 32)], activation_bits=4)
    found.save(tmp_path / "small")
    with pytest.raises(ValueError, match=r"containers other than dicts.* as `like`"):
        load_pretrained(tmp_path / "small", function)
    loaded, x = load_pretrained(tmp_path / "small", function, params), draw(9, 32, seed=1)
    np.testing.assert_array_equal(
        loaded.apply(loaded.params, x, 1.0), found.apply(found.params, x, 1.0)
    )
    assert 0.05 < error(loaded.apply(loaded.params, x, 1.0), function(params, x, 1.0)) < 0.2


@pytest.mark.slow
@pytest.mark.parametrize(
    ("changes", "message"),
    [
        ({"batches": [draw(4, 32)]}, "`batches` must be at least 2"),
        ({"batches": draw(4, 32)}, "`batches` must be a list"),
        ({"batches": [draw(4, 32) * jnp.nan] * 2}, "the input of w contains NaN"),
        ({"batches": [draw(4, 32), draw(4, 32) * jnp.nan]}, "held out"),
        ({"params": {"w": draw(32, 32) / 0}}, "but w is not"),
        ({"params": {"w": draw(32, 32), "f": print}}, "f is a builtin"),
        ({"apply": lambda params, x: x @ jnp.exp(params["w"])}, "the largest are w"),
        ({"apply": lambda params, x: dense(params, x).argmax()}, "must return floating-point"),
        ({"keep": "v"}, "`keep` must match a parameter"),
        ({"weight_bits": 3}, "`weight_bits` must be 4 or 8"),
        ({"damping": 0}, "`damping` must be positive"),
    ],
)
def test_bad_input_is_told(changes, message):
    arguments = {"apply": dense, "params": {"w": draw(32, 32)}, "batches": [draw(4, 32)] * 2}
    with pytest.raises((ValueError, TypeError), match=message):
        quietly(**arguments | changes)


@pytest.mark.sampled(1, 1)
@pytest.mark.parametrize(
    "learners", [None, LearnersConfig(2, engine="shard_map"), LearnersConfig(2, engine="threads")]
)
def test_training_comes_nearer(small, learners, tmp_path):
    options = {"steps": 40, "learning_rate": 0.01, "learners": learners, "show_progress": False}
    trained = distill(small, PARAMS, BATCHES, tmp_path / "run", **options)
    assert trained.report.divergence < 0.9 * small.report.divergence
    assert trained.report.divergence == pytest.approx(divergence(trained, BATCHES[-1]), rel=1e-3)
    assert trained.report == dataclasses.replace(small.report, divergence=trained.report.divergence)
    assert json.loads((tmp_path / "run/config.json").read_text())
    if learners is None:
        again = distill(small, PARAMS, BATCHES, tmp_path / "run", **options)
        chex.assert_trees_all_equal(again.params, trained.params)
        with pytest.raises(ValueError, match="batches"):
            distill(small, PARAMS, BATCHES[1:], tmp_path / "run", **options)
        with pytest.raises(
            ValueError, match="must be those that were quantized, but differ in gain"
        ):
            distill(small, PARAMS | {"gain": jnp.ones(3)}, BATCHES, tmp_path / "other")


@pytest.mark.release
@pytest.mark.parametrize("kind", ["Auto", "Explicit"])
def test_sharded_weights_stay_so(kind):
    params, batches = {"w": draw(32, 128)}, list(draw(2, 50, 32))
    mesh = jax.make_mesh((2,), ("model",), (getattr(jax.sharding.AxisType, kind),))
    with jax.set_mesh(mesh):
        found = quietly(dense, jax.device_put(params, jax.P(None, "model")), batches, logits=False)
    lines = found.params["w"].codes.codes.lines
    assert [shard.data.size for shard in lines.addressable_shards] == [32 * 128 // 4] * 2
    assert found.report.divergence < 0.02
