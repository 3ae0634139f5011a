"""`quantize` gives the papers' models their named policies, from training to the packed file."""

import dataclasses
import pickle

import chex
import flax.linen as nn
import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from jax.sharding import PartitionSpec as P

import gossamer
from gossamer import speech
from gossamer.core.jax_tools.trees import named_leaves
from gossamer.core.quantization import CHANNEL, clip_labels, pact_plus, sawb_plus
from gossamer.core.quantization.files.policy_description import name_policy
from gossamer.speech.networks.policies import LSTM_POLICIES

KEY = jax.random.key(0)
FEATURES = np.random.default_rng(0).normal(size=(4, 6, 10)).astype(np.float32)
PADDINGS = np.float32(np.arange(6)[None] >= np.array([[6], [4], [5], [6]]))
LABELS = np.int32([[1, 2, 3], [4, 5, 6], [2, 2, 1], [6, 1, 3]])
BATCH = FEATURES, PADDINGS, LABELS
SIZES = {"encoder_layers": 1, "encoder_size": 4, "predictor_size": 4, "joiner_size": 4}
RNNT = speech.Transducer(
    dataclasses.replace(speech.TransducerConfig.preset("2108.12074"), **SIZES), 7
)
DBLSTM = speech.AcousticModel(speech.AcousticModelConfig(1, 4, bottleneck=4), 5)
TRACED = gossamer.Policy(
    weights=((".*/(kernel|recurrent)", sawb_plus(4, CHANNEL)),), activations=((".*", pact_plus(4)),)
)


def draw(model, *inputs):
    """Float variables, without compiling the initializers."""
    shapes, generator = jax.eval_shape(model.init, KEY, *inputs), np.random.default_rng(1)
    return jax.tree.map(lambda x: jnp.float32(generator.normal(0, 0.5, x.shape)), shapes)


@pytest.fixture(scope="module")
def trained():
    model = gossamer.quantize(DBLSTM, "int4_bac")
    return model, jax.jit(model.from_float)(draw(DBLSTM, *BATCH[:2]), *BATCH[:2])


@pytest.mark.release
@pytest.mark.parametrize("name", ["int4_bac", "int4_bac_float_first", "int4_pact", "int4_paper"])
def test_the_papers_transducer_takes_each_policy_by_name_or_as_an_object(name):
    paper = speech.Transducer(speech.TransducerConfig.preset("2108.12074"), 46)
    model = gossamer.quantize(paper, name)
    assert model == gossamer.quantize(paper, LSTM_POLICIES.get(name))
    assert isinstance(model, speech.Transducer)
    assert name_policy(model) == name
    assert set(jax.eval_shape(gossamer.quantize(RNNT, name).init, KEY, *BATCH)) == {"params"}


def test_an_unknown_name_is_refused_with_the_known_ones():
    with pytest.raises(ValueError, match=r"one of int4_paper, .*int4_bac.* got 'int5'"):
        gossamer.quantize(RNNT, "int5")
    with pytest.raises(TypeError, match="must be a `Policy`"):
        gossamer.quantize(nn.Dense(2), "int4_bac")


def test_a_quantized_module_is_copied_whole_and_not_quantized_twice():
    model = gossamer.quantize(RNNT, "int4_bac")
    assert model.copy() == pickle.loads(pickle.dumps(model)) == model
    assert model.copy(policy=None) == RNNT
    with pytest.raises(ValueError, match="quantized already"):
        gossamer.quantize(model)
    with pytest.raises(ValueError, match="cannot be a submodule"):
        nn.apply(lambda module: module.join(FEATURES, FEATURES), model)({})


@pytest.mark.slow
def test_clips_start_from_the_batch_on_top_of_float_parameters(trained):
    _, variables = trained
    params = dict(variables["params"])
    clips = params.pop("clips")["encoder_1"]["input"]
    chex.assert_trees_all_equal(params, draw(DBLSTM, *BATCH[:2])["params"])
    features = FEATURES * (1 - PADDINGS[..., None])
    expected = np.percentile(features, [0.1, 99.9])
    np.testing.assert_allclose([clips["clip_low"], clips["clip_high"]], expected, rtol=0.05)
    assert set(jax.tree.leaves(clip_labels(variables))) == {"clips", "weights"}


@pytest.mark.slow
def test_float_variables_are_refused_with_the_remedy(trained):
    model, floats = trained[0], draw(DBLSTM, *BATCH[:2])
    with pytest.raises(ValueError, match=r"lack the clipping thresholds .*`model.from_float"):
        jax.eval_shape(model.apply, floats, *BATCH[:2])
    with pytest.raises(TypeError, match="needs a batch"):
        model.from_float(floats)


@pytest.mark.release
def test_mutable_collections_change_no_output_and_come_back_in_float(trained):
    model, variables = trained
    apply = jax.jit(model.apply, static_argnames="mutable")
    outputs, returned = apply(variables, *BATCH[:2], mutable=True)
    chex.assert_trees_all_equal((outputs, returned), (apply(variables, *BATCH[:2]), variables))


@pytest.mark.release
def test_the_packed_file_gives_the_trained_outputs_and_trains_on(trained, tmp_path):
    model, variables = trained
    small = gossamer.pack_model(model, variables)
    assert set(small.report.bits.values()) == {4, 32}
    assert small.report.bits["params/encoder_1/recurrent"] == 4
    small.save(tmp_path / "small.safetensors")
    loaded = gossamer.load_pretrained(tmp_path / "small.safetensors", DBLSTM)
    assert loaded.module == model
    expected = jax.jit(model.apply)(variables, *BATCH[:2])
    np.testing.assert_allclose(loaded(*BATCH[:2]), expected, atol=1e-6)
    chex.assert_trees_all_equal(gossamer.pack_model(loaded).params, small.params)

    unpacked = model.from_float(loaded.params)
    chex.assert_trees_all_equal(gossamer.pack_model(model, unpacked).params, small.params)
    again = dict(unpacked["params"])
    clips = {layer: x for layer, x in again.pop("clips").items() if layer != "weights"}
    chex.assert_trees_all_equal(clips, variables["params"]["clips"])
    chex.assert_trees_all_close(again, gossamer.round_weights(model, variables)["params"])
    with pytest.raises(ValueError, match=r"'int4_bac'\. Pass that model"):
        gossamer.load_pretrained(tmp_path / "small.safetensors")
    with pytest.raises(ValueError, match=r"Call `small.module`"):
        gossamer.deployed(DBLSTM.apply)(loaded.params, *BATCH[:2])


@pytest.mark.slow
def test_replicas_and_diverged_weights_are_not_packed(trained):
    model, variables = trained
    with pytest.raises(ValueError, match=r"gossamer\.average"):
        gossamer.pack_model(model, jax.tree.map(lambda x: np.stack([x, x]), variables))
    with pytest.raises(ValueError, match="is not finite"):
        gossamer.pack_model(model, jax.tree.map(lambda x: np.full_like(x, np.nan), variables))


@pytest.mark.release
@pytest.mark.parametrize("engine", ["pmap", "shard_map"])
@pytest.mark.parametrize("policy", ["int4_bac", TRACED], ids=["named", "traced"])
def test_the_transducer_trains_on_devices_as_on_the_whole_batch(policy, engine):
    model = gossamer.quantize(RNNT, policy)
    variables = jax.jit(model.from_float)(draw(RNNT, *BATCH), *BATCH)

    def loss(variables, features, paddings, labels):
        net = model.bind(variables, rngs={"dropout": KEY})
        encoded, paddings = net.encode(features, paddings, deterministic=False)
        predicted = net.predict(labels, deterministic=False)
        batch = encoded, predicted, paddings, labels, labels == 0
        return speech.joint_transducer_loss(net.join, *batch).mean()

    def step(variables, *batch):
        gradients = jax.grad(lambda x: jax.lax.pmean(loss(x, *batch), "data"))(variables)
        return optax.apply_updates(variables, jax.lax.pmean(gradients, "data"))

    halves = [x.reshape(2, 2, *x.shape[1:]) for x in BATCH]
    of_half = jax.jit(jax.grad(loss))
    first, second = (of_half(variables, *(x[n] for x in halves)) for n in range(2))
    expected = jax.tree.map(lambda x, a, b: x + (a + b) / 2, variables, first, second)
    if engine == "pmap":
        mapped = jax.pmap(step, "data", in_axes=(None, 0, 0, 0), out_axes=None)
        stepped = mapped(variables, *halves)
    else:
        mesh = jax.make_mesh((2,), ("data",), (jax.sharding.AxisType.Auto,))
        specs = P(), P("data"), P("data"), P("data")
        stepped = jax.jit(jax.shard_map(step, mesh=mesh, in_specs=specs, out_specs=P()))(
            variables, *BATCH
        )
    chex.assert_trees_all_close(stepped, expected, atol=1e-5)  # sums over frames and labels
    assert any(np.any(x) for name, x in named_leaves(first) if "clip" in name)
