"""When the log message about earlier releases comes; tests/released has the table of idioms."""

import contextlib
import logging
import pickle
import re

import flax.linen as nn
import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import gossamer
from gossamer.core.quantization import CHANNEL, max_abs
from gossamer.core.quantization._tracing.program import Program

from ....arrays import draw_on_device as draw

X, PARAMS = draw(4, 32), {"value": draw(32, 32, seed=1), "gate": draw(32, 32, seed=2)}
MESSAGE = "new models are unaffected, but this model was quantized differently by gossamer"
NAMING_ALL = gossamer.Policy(((".*", max_abs(4, CHANNEL)),))

pytestmark = pytest.mark.slow


@pytest.fixture(autouse=True)
def forbid_other_messages(caplog):
    yield
    assert not [x for x in caplog.get_records("call") if MESSAGE in x.getMessage()]


@contextlib.contextmanager
def logs_once(caplog, pattern):
    assert MESSAGE not in caplog.text
    yield
    (record,) = (x for x in caplog.records if MESSAGE in x.getMessage())
    assert record.levelno == logging.WARNING  # the lowest level that Python shows by default
    assert re.search(pattern, record.getMessage())
    caplog.clear()


def gated(params, x):
    return x @ params["value"] @ jnp.concatenate([params["value"], params["gate"]], axis=1)


def test_a_model_logs_once_and_names_the_weight_and_the_remedy(caplog):
    network = gossamer.quantize(gated)
    with logs_once(caplog, f'{MESSAGE} 0.5.0. .*: gate. .*release="0.8.0"'):
        jax.eval_shape(network, PARAMS, X)
    jax.eval_shape(network, PARAMS, X[None])


@pytest.mark.filterwarnings("error")
def test_a_new_lstm_passes_with_warnings_as_errors(caplog):
    module = nn.Sequential([nn.Dense(64), nn.RNN(nn.OptimizedLSTMCell(64))])
    model, x = gossamer.quantize(module, activation_bits=8), jnp.ones((2, 16, 64))
    with logs_once(caplog, MESSAGE):
        jax.eval_shape(model.apply, jax.eval_shape(model.init, jax.random.key(0), x), x)


@pytest.mark.parametrize("policy", [gossamer.q4_0(), gossamer.low_bits(8), NAMING_ALL])
def test_a_release_that_could_not_run_the_model_is_ignored(policy):
    jax.eval_shape(gossamer.quantize(gated, policy), PARAMS, X)


def test_straight_through_does_not_warn():
    jax.eval_shape(gossamer.straight_through(optax.sgd(0.1), gated, X).init, PARAMS)


def test_repeated_calls_need_no_further_survey(monkeypatch):
    network = gossamer.quantize(lambda params, x: x @ params["value"] @ params["gate"])
    network.init(PARAMS, X)
    monkeypatch.delattr(Program, "survey")
    jax.eval_shape(network, PARAMS, X[:2])


def test_a_later_eager_call_logs_even_if_its_jitted_function_is_cached(caplog):
    jitted = jax.jit(gated)

    class Model(nn.Module):
        @nn.compact
        def __call__(self, x):
            params = {name: self.param(name, nn.initializers.normal(), (32, 32)) for name in PARAMS}
            if self.is_initializing():
                return x @ params["value"] @ params["gate"]
            return jitted(params, x)

    for _ in range(2):
        model = gossamer.quantize(Model())
        jax.eval_shape(model.init, jax.random.key(0), X)
        with logs_once(caplog, "with quantized inputs: params/gate"):
            model.apply({"params": PARAMS}, X)


def test_a_pickled_function_still_logs(caplog):
    network = pickle.loads(pickle.dumps(gossamer.quantize(gated)))
    with logs_once(caplog, MESSAGE):
        jax.eval_shape(network, PARAMS, X)


@pytest.mark.parametrize("is_module", [False, True])
def test_a_whole_weight_follows_its_shards_only_since_0_7_0(is_module, caplog):
    dense, x = nn.Dense(32, use_bias=False), draw(4, 64)
    variables = {"params": {"kernel": draw(64, 32)}}

    def call_whole(after_shards, **options):
        model = gossamer.quantize(dense if is_module else dense.apply, **options)
        apply = model.apply if is_module else model
        if not is_module:
            model.init(variables, x)
        if after_shards:
            mesh, specs = gossamer.make_mesh((2,), ("m",)), (jax.P("m"), jax.P(None, "m"))
            sharded = jax.shard_map(apply, mesh=mesh, in_specs=specs, out_specs=jax.P("m"))
            jax.eval_shape(sharded, variables, x)
        return apply(variables, x)

    np.testing.assert_array_equal(call_whole(True, release="0.6.0"), call_whole(False))
    with logs_once(caplog, "as its shards were"):
        jax.eval_shape(lambda: call_whole(True, activation_bits=32))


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
