"""New models get one set of rules; tests/released has the table of earlier releases' rules."""

import flax.linen as nn
import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import gossamer
from gossamer.core.quantization import CHANNEL, max_abs, qat
from gossamer.core.quantization._tracing.program import Program

from .... import logs
from ....arrays import draw_on_device as draw

X, PARAMS = draw(4, 32), {"value": draw(32, 32, seed=1), "gate": draw(32, 32, seed=2)}
NAMING_ALL = gossamer.Policy(((".*", max_abs(4, CHANNEL)),))

pytestmark = pytest.mark.slow


def gated(params, x):
    return x @ params["value"] @ jnp.concatenate([params["value"], params["gate"]], axis=1)


def test_a_new_lstm_gets_no_message():
    module = nn.Sequential([nn.Dense(64), nn.RNN(nn.OptimizedLSTMCell(64))])
    model, x = gossamer.quantize(module), jnp.ones((2, 16, 64))
    with logs.logs_nothing():
        jax.eval_shape(model.apply, jax.eval_shape(model.init, jax.random.key(0), x), x)


@pytest.mark.sampled(0, 1)
@pytest.mark.parametrize("policy", [None, gossamer.q4_0()], ids=["own_format", "q4_0"])
def test_every_entry_point_quantizes_the_same_weights_alike(policy):
    def function(params, x):
        x += params["columns"][:, np.arange(4)].T[:, :32]
        x += jax.lax.stop_gradient(params["frozen"])[np.arange(4)]
        return jax.custom_batching.sequential_vmap(lambda x, y: x @ y)(x, params["inner"])

    params = {"columns": draw(128, 160), "frozen": draw(128, 32), "inner": PARAMS["value"]}
    network = gossamer.quantize(function, policy)
    network.init(params, X)
    optimizer = gossamer.straight_through(optax.sgd(0.1), function, X, policy=policy)
    options = {"logits": False, "show_progress": False, "mixed": False, "policy": policy}
    calibrated = gossamer.quantize_pretrained(function, params, [X, -X], **options)
    assert calibrated.report.bits == {"columns": 4, "frozen": 32, "inner": 4}
    for small in gossamer.pack_model(network, params), gossamer.pack_model(optimizer, params):
        assert small.report.bits == calibrated.report.bits
        for name in "columns", "inner":
            assert small.params[name].layout == calibrated.params[name].layout
            assert small.params[name].edition == calibrated.params[name].edition
    assert calibrated.report.divergence < 0.05


def test_a_release_changes_only_the_defaults_that_no_argument_names():
    def find_policy(*policy, **options):
        network = gossamer.quantize(gated, *policy, release="0.10.0", **options)
        return qat.find_function(network).policy

    for bits in 3, 8:
        assert find_policy(weight_bits=bits) == gossamer.low_bits(bits, 4)
        assert find_policy(gossamer.low_bits(bits)) == gossamer.low_bits(bits, 4)
    assert find_policy(activation_bits=8) == gossamer.low_bits(4, 8)
    assert find_policy(gossamer.low_bits(4, 8)) == gossamer.low_bits(4, 8)
    assert find_policy(gossamer.nvfp4()) == gossamer.nvfp4(max_weight=None)
    assert find_policy(gossamer.nvfp4(max_weight="auto")) == gossamer.nvfp4()
    extended = gossamer.Policy((("gate", None), *gossamer.nvfp4().weights))
    assert find_policy(extended).weight("value").max_weight is None


def test_repeated_calls_need_no_further_survey(monkeypatch):
    network = gossamer.quantize(lambda params, x: x @ params["value"] @ params["gate"])
    network.init(PARAMS, X)
    monkeypatch.delattr(Program, "survey")
    jax.eval_shape(network, PARAMS, X[:2])


@pytest.mark.release
@pytest.mark.parametrize("is_module", [False, True])
def test_a_whole_weight_follows_its_shards_only_since_0_7_0(is_module):
    dense, x = nn.Dense(32, use_bias=False), draw(4, 64)
    variables = {"params": {"kernel": draw(64, 32)}}

    def call_whole(after_shards, **options):
        model = gossamer.quantize(dense if is_module else dense.apply, activation_bits=8, **options)
        apply = model.apply if is_module else model
        if not is_module:
            model.init(variables, x)
        if after_shards:
            mesh, specs = gossamer.make_mesh((2,), ("m",)), (jax.P("m"), jax.P(None, "m"))
            sharded = jax.shard_map(apply, mesh=mesh, in_specs=specs, out_specs=jax.P("m"))
            jax.eval_shape(sharded, variables, x)
        return apply(variables, x)

    np.testing.assert_array_equal(call_whole(True, release="0.6.0"), call_whole(False))
    assert np.abs(call_whole(True) - call_whole(False)).max() > 0.01


@pytest.mark.parametrize("policy", [None, NAMING_ALL])
def test_with_release_0_6_0_a_later_call_may_multiply_no_weight(policy):
    def function(params, x=None):
        return (params["value"] ** 2).sum() if x is None else x @ params["value"]

    params = {"value": PARAMS["value"]}
    network = gossamer.quantize(function, policy, release="0.6.0")
    jax.eval_shape(network, params, X)
    assert jax.eval_shape(network, params).shape == ()


def test_trainable_with_release_0_7_0_keeps_the_rules_of_the_packed_weights():
    packed = gossamer.quantize(gated, release="0.6.0").deploy(PARAMS, {}, X)
    pinned, default = gossamer.trainable(packed, release="0.7.0"), gossamer.trainable(packed)
    assert jax.tree.structure(pinned) == jax.tree.structure(default)
