"""Modules of linen train in few bits with their own loops, and deploy as they were trained."""

import flax.linen as nn
import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from flax import serialization
from flax.training.train_state import TrainState

import gossamer
from gossamer.core.quantization import CHANNEL, load, lsq, max_abs, pact_plus, sawb_plus

KEY = jax.random.key(0)
IMAGES = np.random.default_rng(0).normal(size=(16, 4, 4, 3)).astype(np.float32)
LABELS = np.arange(16) % 4
POLICIES = {
    "ready": None,
    "eight bits": gossamer.low_bits(8, 8),
    "two bits": gossamer.low_bits(2, 3),
    "learned clips": gossamer.Policy(((".*/kernel", lsq(4, CHANNEL)),), ((".*", pact_plus(4)),)),
    "rows": gossamer.Policy(
        ((".*/kernel", sawb_plus(4, CHANNEL)),), ((".*", max_abs(8, CHANNEL)),)
    ),
}


class Net(nn.Module):
    def setup(self):
        self.first, self.second = nn.Conv(64, (3, 3)), nn.Conv(64, (3, 3))
        self.norm, self.dropout, self.head = nn.BatchNorm(), nn.Dropout(0.1), nn.Dense(32)

    def embed(self, x, train=False):
        x = nn.relu(self.norm(self.first(x), use_running_average=not train))
        return nn.relu(self.second(x)).mean((1, 2))

    def __call__(self, x, train=False):
        return self.head(self.dropout(self.embed(x, train), deterministic=not train))


@jax.jit
def step(state, statistics, key):
    def loss(params):
        variables = {"params": params, "batch_stats": statistics}
        logits, changed = state.apply_fn(
            variables, IMAGES, train=True, mutable=["batch_stats"], rngs={"dropout": key}
        )
        return optax.softmax_cross_entropy_with_integer_labels(logits, LABELS).mean(), changed

    (value, changed), gradients = jax.value_and_grad(loss, has_aux=True)(state.params)
    return state.apply_gradients(grads=gradients), changed["batch_stats"], value


@pytest.mark.release
@pytest.mark.parametrize("policy", POLICIES)
def test_an_unchanged_loop_trains_and_the_file_gives_the_trained_outputs(policy, tmp_path):
    model = gossamer.quantize(Net(), POLICIES[policy])
    first = jax.jit(model.init)(KEY, IMAGES)
    state = TrainState.create(apply_fn=model.apply, params=first["params"], tx=optax.adamw(3e-3))
    statistics, losses = first["batch_stats"], []
    for key in jax.random.split(KEY, 40):
        state, statistics, loss = step(state, statistics, key)
        losses.append(float(loss))
    assert losses[-1] < losses[0] / 3
    trained = {"params": state.params, "batch_stats": statistics}
    # All arrays have moved, the clips among them.
    assert all(jax.tree.leaves(jax.tree.map(lambda a, b: (a != b).any(), first, trained)))
    restored = serialization.from_bytes(first, serialization.to_bytes(trained))

    gossamer.pack_model(model, restored).save(path := tmp_path / "net.safetensors")
    small = gossamer.load_pretrained(path, Net())
    program = jax.jit(small.apply).lower(small.params, IMAGES)
    assert "gossamer_convolution" in program.as_text()
    outputs = program.compile()(small.params, IMAGES)
    # The last bit of SAWB's scales depends on how the compiler fuses their sums.
    tolerance = 1e-4 if policy == "rows" else 0
    np.testing.assert_allclose(outputs, jax.jit(model.apply)(trained, IMAGES), 0, tolerance)

    any_batch = jax.ShapeDtypeStruct(jax.export.symbolic_shape("batch, 4, 4, 3"), "float32")
    exported = jax.export.export(jax.jit(lambda x: small.apply(small.params, x)))(any_batch)
    without_kernels = jax.export.deserialize(exported.serialize()).call(IMAGES[:5])
    # Sums in another order may move an activation to the next level.
    np.testing.assert_allclose(without_kernels, outputs[:5], atol=0.03 * np.abs(outputs).max())


@pytest.mark.release
def test_other_methods_flags_and_float_variables():
    floats = jax.jit(Net().init)(KEY, IMAGES)
    model = gossamer.quantize(Net(), activation_bits=8, keep=".*/head/kernel")
    with pytest.raises(ValueError, match="from_float"):
        gossamer.quantize(Net(), POLICIES["learned clips"]).apply(floats, IMAGES)
    variables = model.from_float(floats, IMAGES)
    assert jax.tree.structure(variables) == jax.tree.structure(floats)
    assert gossamer.pack_model(model, floats).report.bits["params/head/kernel"] == 32
    exact = Net().apply(floats, IMAGES, False, method="embed")
    rounded = jax.jit(lambda v: model.apply(v, IMAGES, False, method=model.embed))(variables)
    assert 1e-3 < np.linalg.norm(rounded - exact) / np.linalg.norm(exact) < 0.15


@pytest.mark.release
def test_a_function_takes_keywords_and_its_file_has_the_one_loader(tmp_path):
    variables = jax.jit(Net().init)(KEY, IMAGES)
    network = gossamer.quantize(Net().apply, POLICIES["learned clips"])
    clips = jax.jit(network.init)(variables, IMAGES)

    def train(variables):
        options = {"mutable": ["batch_stats"], "rngs": {"dropout": KEY}}
        return network.apply(variables, clips, IMAGES, True, **options)

    assert jax.jit(train)(variables)[1]["batch_stats"]["norm"]["mean"].any()
    packed, path = jax.jit(network.deploy)(variables, clips, IMAGES), tmp_path / "net.safetensors"
    gossamer.core.quantization.save(path, packed, clips)
    small = gossamer.load_pretrained(path, Net().apply)
    expected = jax.jit(network.apply)(*load(path, variables), IMAGES)
    np.testing.assert_array_equal(jax.jit(small.apply)(small.params, IMAGES), expected)

    with pytest.raises(ValueError, match="learns clipping thresholds"):
        gossamer.pack_model(network, variables)
    gossamer.pack_model(network, variables, clips).save(path)
    small = gossamer.load_pretrained(path, network)
    np.testing.assert_array_equal(jax.jit(small.apply)(small.params, IMAGES), expected)


def test_init_needs_no_axis_of_the_step_and_fills_no_cache():
    norm = nn.BatchNorm(use_running_average=False, axis_name="devices")
    model = gossamer.quantize(nn.Sequential([nn.MultiHeadAttention(2, decode=True), norm]))
    variables = jax.eval_shape(model.init, KEY, jnp.ones((2, 5, 32)))
    assert variables.keys() == {"params", "batch_stats", "cache"}
    assert variables["params"]["layers_0"]["query"]["kernel"].shape == (32, 2, 16)


def test_what_would_stay_in_float_is_refused():
    with pytest.raises(ValueError, match="1,024 elements"):
        gossamer.quantize(nn.Dense(4)).init(KEY, jnp.ones((2, 8)))
    with pytest.raises(ValueError, match="cannot be a submodule"):
        nn.Sequential([gossamer.quantize(Net())]).init(KEY, IMAGES)
    with pytest.raises(ValueError, match="no quantized weight"):
        gossamer.pack_model(Net(), {"params": {"kernel": jnp.ones((2, 2))}})
    with pytest.raises(ValueError, match="`weight_bits` must be 2 to 4 or 8, got 6"):
        gossamer.low_bits(6)


def test_a_misspelled_keep_is_refused():
    model = gossamer.quantize(nn.Dense(32), gossamer.low_bits(keep=".*/kernal"))
    with pytest.raises(ValueError, match=r"kernal.*matches no parameter.*params/kernel"):
        model.init(jax.random.key(0), np.ones((2, 64), np.float32))


X = np.random.default_rng(0).normal(size=(4, 32)).astype(np.float32)


class Annotated(nn.Module):
    def setup(self):
        initializer = nn.with_logical_partitioning(nn.initializers.normal(), ("in", "out"))
        self.layers = [nn.Dense(32, kernel_init=initializer)]
        self.dropout = nn.Dropout(0.5, deterministic=False)

    def __call__(self, x):
        return self.layers[0](x)

    def predict(self, variables, x):
        return self.apply(variables, x)


@pytest.mark.slow
def test_all_ways_to_call_a_module_round_it(tmp_path):
    model = gossamer.quantize(Annotated())
    expected, variables = model.init_with_output(KEY, X)
    assert not np.allclose(expected, Annotated().apply(variables, X), atol=1e-3)
    # By a model that has seen no call itself.
    gossamer.pack_model(gossamer.quantize(Annotated()), variables).save(path := tmp_path / "file")
    small = gossamer.load_pretrained(path, Annotated())
    boxed = gossamer.load_pretrained(path, Annotated(), variables)
    outputs, returned = model.apply(variables, X, mutable=True)
    jax.tree.map(np.testing.assert_array_equal, returned, variables)
    for found in (
        outputs,
        model.clone().predict(nn.unbox(variables), X),
        nn.apply(lambda bound: bound(X), model)(variables),
        jax.jit(lambda variables: model.bind(variables).layers[0](X))(variables),
        small.apply(small.params, X),
        small.module.predict(boxed.params, X),
        model.apply(gossamer.pack_model(Annotated(), variables).params, X),
    ):
        np.testing.assert_allclose(found, expected, atol=1e-6)

    bound = [x.bind(variables, rngs={"dropout": KEY}) for x in (model, Annotated())]
    np.testing.assert_array_equal(*([x.dropout(X), x.dropout(X)] for x in bound))


@pytest.mark.release
def test_the_gates_of_an_optimized_lstm_are_rounded_as_those_of_a_plain_one():
    cells = nn.OptimizedLSTMCell(32), nn.LSTMCell(32)
    optimized, plain = (gossamer.quantize(cell) for cell in cells)
    shapes = jax.eval_shape(optimized.init, KEY, (X, X), X)
    random = np.random.default_rng(0)
    variables = jax.tree.map(lambda x: np.float32(random.normal(size=x.shape) / 6), shapes)
    assert [*gossamer.pack_model(optimized, variables).report.bits.values()] == [4] * 8
    outputs = [model.apply(variables, (X, X), X)[1] for model in (optimized, plain)]
    np.testing.assert_allclose(*outputs, atol=1e-6)


@pytest.mark.release
def test_a_packed_weight_may_be_made_in_setup():
    model = gossamer.quantize(nn.Sequential([nn.Embed(128, 32)]))
    small = gossamer.pack_model(model, variables := model.init(KEY, LABELS))
    (table,) = small.module.bind(small.params).layers
    for found in table(LABELS), table.embedding[LABELS]:
        np.testing.assert_allclose(found, model.apply(variables, LABELS), atol=1e-6)


def test_a_rebuilt_module_that_would_round_otherwise_is_told():
    class Tied(nn.Module):
        decodes: bool = False

        @nn.compact
        def __call__(self, x):
            kernel = self.param("kernel", nn.initializers.normal(), (32, 32))
            return x @ (kernel.T if self.decodes else kernel)

    model = gossamer.quantize(Tied())
    variables = jax.eval_shape(model.init, KEY, X)
    jax.eval_shape(model.clone(decodes=True).apply, variables, X)
    with pytest.warns(UserWarning, match="quantizes params/kernel differently"):
        jax.eval_shape(gossamer.quantize(Tied(decodes=True)).apply, variables, X)


def test_what_stays_in_float_is_told_once():
    module = nn.Sequential([nn.Dense(32), nn.WeightNorm(nn.Dense(96))])
    model = gossamer.quantize(module)
    with pytest.warns(
        UserWarning, match=r"75% of the weights stay in float: .*kernel \(.*normalized"
    ):
        variables = jax.eval_shape(model.init, KEY, X)
    jax.eval_shape(model.apply, variables, X)  # warnings are errors
    jax.eval_shape(gossamer.quantize(module, keep=".*layers_1.*").init, KEY, X)


def test_a_model_that_was_never_called_is_not_packed():
    with pytest.raises(ValueError, match="no call has shown"):
        gossamer.pack_model(
            gossamer.quantize(nn.Dense(37)), {"params": {"kernel": np.ones((41, 37))}}
        )


@pytest.mark.slow
def test_the_float_module_tells_that_it_does_not_round_variables_in_training():
    model, x = gossamer.quantize(nn.Dense(32)), np.ones((2, 64), np.float32)
    variables = jax.jit(model.init)(jax.random.key(0), x)
    jax.eval_shape(gossamer.deployed(model.apply), variables, x)
    with pytest.warns(UserWarning, match="computes in float"):
        jax.eval_shape(gossamer.deployed(nn.Dense(32).apply), variables, x)
