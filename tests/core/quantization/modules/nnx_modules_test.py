"""A quantized module of nnx is called, trained and changed in place as the float one is."""

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from flax import nnx

import gossamer
from gossamer.core.quantization import CHANNEL, pact_plus, sawb_plus
from gossamer.core.quantization.files import network_file

TOKENS = np.random.default_rng(0).integers(128, size=(4, 9))
LEARNED = gossamer.Policy(((".*/kernel", sawb_plus(4, CHANNEL)),), ((".*", pact_plus(4)),))


class Model(nnx.Module):
    def __init__(self, seed=0):
        rngs = nnx.Rngs(seed)
        self.embed, self.norm = nnx.Embed(128, 64, rngs=rngs), nnx.BatchNorm(64, rngs=rngs)
        self.attention = nnx.MultiHeadAttention(2, 64, decode=False, rngs=rngs)
        self.dropout = nnx.Dropout(0.1, rngs=rngs)
        self.layers = nnx.List([nnx.Linear(64, 64, rngs=rngs)])

    def encode(self, tokens, *, rngs=None, keeps=False):
        x = self.norm(self.embed(tokens))
        x = x + self.attention(x, mask=nnx.make_causal_mask(tokens))
        if keeps:
            self.attended = nnx.Intermediate(x)
        return self.layers[0](self.dropout(x, rngs=rngs))

    def __call__(self, tokens):
        return self.embed.attend(self.encode(tokens))


@nnx.jit
def step(model, optimizer):
    def loss(model):
        logits = model(TOKENS[:, :-1])
        return optax.softmax_cross_entropy_with_integer_labels(logits, TOKENS[:, 1:]).mean()

    value, gradients = nnx.value_and_grad(loss)(model)
    optimizer.update(model, gradients)
    return value


@pytest.mark.release
@pytest.mark.parametrize("policy", [None, LEARNED], ids=["ready", "learned clips"])
def test_an_unchanged_loop_trains_and_the_file_gives_the_trained_outputs(policy, tmp_path):
    original = Model()
    model = gossamer.quantize(original, policy).init(TOKENS)
    assert isinstance(model, Model)
    optimizer = nnx.Optimizer(model, optax.adamw(1e-2), wrt=nnx.Param)
    losses = [float(step(model, optimizer)) for _ in range(30)]
    assert losses[-1] < losses[0] / 5
    assert model.norm.mean[...].any()
    assert not original.norm.mean[...].any()

    model.eval()
    gossamer.pack_model(model).save(path := tmp_path / "model.safetensors")
    loaded = gossamer.load_pretrained(path, nnx.eval_shape(lambda: Model(1))).module
    loaded.eval()
    assert "gossamer_attention" in jax.jit(lambda: loaded(TOKENS)).lower().as_text()
    run = nnx.jit(lambda model: model(TOKENS))
    # The last bit of SAWB's scales depends on how the compiler fuses their sums.
    np.testing.assert_allclose(run(loaded), run(model), 0, 1e-4 if policy else 0)


@pytest.mark.slow
def test_methods_and_submodules_change_what_the_float_ones_change():
    models = Model(), gossamer.quantize(Model(), gossamer.low_bits(4, 8)).init(TOKENS)
    found = []
    for model in models:
        rngs = nnx.Rngs(dropout=1)

        @nnx.jit
        def run(model, rngs):
            first, second = (model.encode(TOKENS, rngs=rngs, keeps=True) for _ in range(2))
            return first, second, model.embed(TOKENS)

        outputs = run(model, rngs)
        model.attention.init_cache((4, 9, 64))
        assert model.attention.cached_key.shape == (4, 9, 2, 32)
        assert rngs.dropout.count[...] == 2
        found.append([*outputs, model.norm.var[...], model.attended[...]])
    for exact, rounded in zip(*found, strict=True):
        assert 0 < np.linalg.norm(rounded - exact) < 0.2 * np.linalg.norm(exact)


@pytest.mark.release
def test_a_rounded_module_trains_on_from_its_codes():
    model = Model()
    model.eval()
    options = {"activation_bits": 4, "mixed": False, "show_progress": False}
    small = gossamer.quantize_pretrained(model, None, [TOKENS, TOKENS[::-1]], **options)
    model, run = gossamer.trainable(small.module), nnx.jit(lambda model: model(TOKENS))
    np.testing.assert_array_equal(run(model), run(small.module))
    optimizer = nnx.Optimizer(model, optax.adamw(1e-2), wrt=nnx.Param)
    losses = [float(step(model, optimizer)) for _ in range(20)]
    assert losses[-1] < losses[0] / 3
    np.testing.assert_array_equal(run(gossamer.pack_model(model).module), run(model))


def test_only_learned_clips_need_init():
    layer, x = nnx.Sequential(nnx.Linear(32, 32, rngs=nnx.Rngs(0))), jnp.ones(32)
    model = gossamer.quantize(layer)
    nnx.Optimizer(model, optax.adamw(1e-2), wrt=nnx.Param)
    assert jax.eval_shape(lambda: model(x)).shape == (32,)
    with pytest.raises(ValueError, match=r"init\(x\)"):
        gossamer.quantize(layer, LEARNED)(x)
    with pytest.raises(ValueError, match="quantized already"):
        gossamer.quantize(model)


@pytest.mark.release
@pytest.mark.parametrize("policy", [None, LEARNED], ids=["ready", "learned clips"])
def test_explicit_shardings_of_weights_and_activations_change_nothing(policy):
    class Sharded(nnx.Module):
        def __init__(self, place):
            table, kernel = np.random.default_rng(0).normal(size=(2, 128, 64)).astype(np.float32)
            self.table = nnx.Param(place(table, "model", None))
            self.kernel = nnx.Param(place(kernel.reshape(16, 4, 128), None, "model", "data"))

        def __call__(self, tokens, spec):
            rows = self.table[...].at[tokens].get(out_sharding=spec).reshape(*tokens.shape, 16, 4)
            rows = jax.sharding.reshard(rows, jax.P("data", None, None, "model")) if spec else rows
            return jnp.einsum("btsh,sho->bto", rows, self.kernel[...], out_sharding=spec)

    def differentiate(place, spec):
        model = nnx.Dict(layer=Sharded(place))
        model = gossamer.quantize(model, policy).init(method=lambda m: m.layer(TOKENS, spec))
        gradient = nnx.jit(nnx.grad(lambda m: (m.layer(TOKENS, spec) ** 2).mean()))
        return jax.device_get(jax.tree.leaves(gradient(model)))

    expected = differentiate(lambda x, *axes: jnp.asarray(x), None)
    with jax.set_mesh(jax.make_mesh((2, 2), ("data", "model"))):
        found = differentiate(lambda x, *axes: jax.device_put(x, jax.P(*axes)), jax.P("data"))
    for ours, theirs in zip(found, expected, strict=True):
        assert np.linalg.norm(ours - theirs) < 1e-3 * np.linalg.norm(theirs)


class Classifier(nnx.Module):
    def __init__(self, seed=0, *, has_new_classes=False):
        rngs = nnx.Rngs(seed)
        self.layer, self.head = nnx.Linear(64, 64, rngs=rngs), nnx.Linear(64, 64, rngs=rngs)
        for module in (self, self.layer) if has_new_classes else ():  # as qwix does for LoRA
            kind = type(module)
            module.__class__ = type(kind)(kind.__name__, (kind,), {})

    def __call__(self, x):
        return self.head(nnx.relu(self.layer(x)))


@pytest.mark.release
def test_classes_made_at_run_time_keep_their_attribute_names():
    x, policy = jax.random.normal(jax.random.key(0), (8, 64)), gossamer.q4_0(keep="head/kernel")
    model = gossamer.quantize(Classifier(has_new_classes=True), policy)
    np.testing.assert_array_equal(model(x), gossamer.quantize(Classifier(), policy)(x))
    assert gossamer.quantized_weights(model)["layer/kernel"].values.dtype == jnp.int8


@pytest.mark.slow
def test_a_file_with_numbered_attributes_loads_into_classes_made_at_run_time(tmp_path):
    x = jax.random.normal(jax.random.key(0), (8, 64))
    model = gossamer.quantize(Classifier(), gossamer.q4_0())
    expected, arrays = model(x), gossamer.pack_model(model).params
    # As release 0.8.0 names them; it counts an attribute of NNX's own first.
    numbered = {"1/bias": "head/bias", "1/kernel": "head/kernel"}
    numbered |= {"2/1": "layer/bias", "2/2": "layer/kernel"}
    stored = {old: arrays[new] for old, new in numbered.items()}
    network_file.write(path := tmp_path / "model.safetensors", stored, {}, {})
    loaded = gossamer.load_pretrained(path, Classifier(1, has_new_classes=True))
    np.testing.assert_allclose(loaded(x), expected, atol=1e-5)
    with pytest.raises(ValueError, match="the file and `like` differ"):
        gossamer.load_pretrained(path, Classifier(1))


@pytest.mark.release
def test_a_packed_module_runs_in_inference_mode_and_leaves_its_source_alone(tmp_path):
    def make():
        rngs = nnx.Rngs(0)
        norm = nnx.BatchNorm(32, momentum=0.5, rngs=rngs)
        return nnx.Sequential(nnx.Linear(32, 32, rngs=rngs), norm, nnx.Dropout(0.3, rngs=rngs))

    x = np.random.default_rng(0).normal(size=(8, 32)).astype(np.float32)
    model, fresh = gossamer.quantize(make(), gossamer.q4_0()), make()
    model(x + 1)  # moves the batch statistics
    packed = gossamer.pack_model(model)
    packed.save(path := tmp_path / "model.safetensors")
    loaded = gossamer.load_pretrained(path, fresh)
    assert not model.layers[2].deterministic
    assert not fresh.layers[2].deterministic

    model.eval()
    for network in packed, loaded, loaded.module:
        np.testing.assert_allclose(network(x), model(x), atol=1e-5)  # sums of 32 terms
    module = loaded.module
    module.train()
    assert (module(x) == 0).any()
