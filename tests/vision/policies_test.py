"""Convolutional networks in 4 bits by the policies of `core`: everything that is multiplied."""

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import gossamer
from gossamer.core.learners_config import LearnersConfig
from gossamer.core.quantization import max_abs
from gossamer.core.quantization.audit import audit, float_share
from gossamer.core.quantization.in_layers.sites import deploy_variables, sites_of, split_clips
from gossamer.core.quantization.policy import fake_quantize, is_quantized
from gossamer.vision import data, experiment, models, recipe
from gossamer.vision.config import DataConfig, NetworkConfig, OptimizerConfig, VisionConfig
from gossamer.vision.policies import POLICIES

from ..arrays import draw

CONFIG = VisionConfig(
    data=DataConfig(size=8, batch_size=8),
    network=NetworkConfig("resnet18", width=0.1, quantize="int4"),
    optimizer=OptimizerConfig(steps=8, learning_rate=0.05, schedule="constant", warmup=0.0),
    learners=LearnersConfig(number=1),
)
IMAGES = jax.ShapeDtypeStruct((2, 32, 32, 3), jnp.float32)


@pytest.mark.release
@pytest.mark.parametrize("name", ["resnet18", "mobilenet_v2", "shufflenet", "vgg11_bn"])
def test_every_product_is_in_the_bits_of_the_policy(name):
    policy = POLICIES["int4"]
    network = models.create(name, 10, width=0.25, policy=policy)

    def init(key):
        return split_clips(network.init(key, jnp.zeros(IMAGES.shape)))

    variables = jax.eval_shape(init, jax.random.key(0))
    params = variables["params"]
    codes = jax.eval_shape(lambda p: fake_quantize(policy).codes(p, {}), params)

    # Clips and statistics are shapes, which must not be closed over.
    def evaluate(params, rest, images):
        return network.apply({**rest, "params": params}, images)

    rest = {name: tree for name, tree in variables.items() if name != "params"}
    found = audit(evaluate, codes, rest, IMAGES, policy=policy, params=params)
    assert float_share(found) == 0
    bits = {product.name: product.weight_bits for product in found.products}
    assert sorted(set(bits.values())) == [4, 8]
    assert sum(b == 8 for b in bits.values()) == 2  # the first layer and the last


@pytest.fixture(scope="module")
def state(short_resnet):
    return experiment.initial_state(CONFIG, data.fashion(), calibrates=True)


@pytest.mark.release
def test_clips_are_calibrated_on_images(state):
    drawn = experiment.initial_state(CONFIG, data.fashion()).params["clips"]
    clips = state.params["clips"]
    assert jax.tree.structure(clips) == jax.tree.structure(drawn)
    sites = sites_of(state.params)
    assert "conv1" in sites
    assert all(np.isfinite(leaf).all() for leaf in jax.tree.leaves(sites))
    low, high = (sites["layer1.0"]["conv1"]["input"][f"clip_{end}"] for end in ("low", "high"))
    assert low.item() == 0.0  # what follows a ReLU
    assert high.item() > 0.5


@pytest.mark.release
def test_training_in_four_bits_lowers_the_loss(state):
    network = models.create("resnet18", 10, width=0.1, policy="int4")
    loss, optimizer = recipe.loss_function(CONFIG, network), recipe.optimizer(CONFIG, None)
    batch = next(experiment.training_batches(CONFIG, data.fashion()))
    batch = jax.tree.map(lambda x: x[0], batch)
    variables = jax.tree.map(lambda x: x[0], state.params)

    @jax.jit
    def step(variables, opt_state):
        (value, _), gradients = jax.value_and_grad(loss, has_aux=True)(
            variables, batch, jax.random.key(0)
        )
        updates, opt_state = optimizer.update(gradients, opt_state, variables)
        return optax.apply_updates(variables, updates), opt_state, value, gradients

    opt_state, losses = optimizer.init(variables), []
    for _ in range(8):
        variables, opt_state, value, gradients = step(variables, opt_state)
        losses.append(float(value))
    assert losses[-1] < 0.7 * losses[0]
    moved = gradients["clips"]["layer1.0"]["conv1"]["input"]["clip_high"]
    assert moved.item() != 0


@pytest.mark.release
@pytest.mark.usefixtures("optimized_code")
def test_deployed_codes_give_the_same_bits(state):
    policy = POLICIES["int4"]
    network = models.create("resnet18", 10, width=0.1, policy=policy)
    variables = jax.tree.map(lambda x: x[0], state.params)
    statistics = jax.tree.map(lambda x: x[0], state.statistics)
    variables = variables | {"batch_stats": statistics}
    images = jnp.asarray(np.random.default_rng(0).normal(size=(2, 8, 8, 1)), jnp.float32)

    deployed = deploy_variables(policy, variables)
    kernels = [x for x in jax.tree.leaves(deployed["params"], is_leaf=is_quantized)]
    assert sum(is_quantized(x) for x in kernels) >= 6
    assert {x.codes.dtype for x in kernels if is_quantized(x)} == {jnp.dtype("int8")}
    found = jax.jit(network.apply)(deployed, images)
    np.testing.assert_array_equal(found, jax.jit(network.apply)(variables, images))


def test_names_and_options_that_do_not_exist_are_refused():
    with pytest.raises(ValueError, match="one of int4, int4_max, int8, got 'x'"):
        models.create("resnet18", policy="x")


def draw_small():
    """Returns a small float network, random variables for it, and images."""
    network, images = models.create("resnet6", width=0.125), draw(2, 8, 8, 3)
    variables = jax.eval_shape(network.init, jax.random.key(0), images)
    variables = jax.tree.map(lambda x: draw(*x.shape) / 4, variables)
    variables["batch_stats"] = jax.tree.map(np.abs, variables["batch_stats"])
    return network, variables, images


@pytest.mark.release
def test_a_network_that_is_created_with_a_policy_quantizes_its_weights():
    in_float, variables, images = draw_small()
    policy = gossamer.Policy(weights=((".*kernel", max_abs(2)),))
    network = models.create("resnet6", width=0.125, policy=policy)

    def in_two_bits(path, x):
        return np.round(x / np.abs(x).max()) * np.abs(x).max() if path[-1].key == "kernel" else x

    expected = jax.jit(in_float.apply)(jax.tree.map_with_path(in_two_bits, variables), images)
    # Sums of some hundred float32 products, layer after layer.
    np.testing.assert_allclose(jax.jit(network.apply)(variables, images), expected, atol=1e-4)


@pytest.mark.release
@pytest.mark.parametrize("options", [{}, {"activation_bits": 32}, {"keep": "conv1/kernel"}])
def test_a_quantized_network_computes_in_bfloat16(options):
    in_float, variables, _ = draw_small()
    images = draw(64, 8, 8, 3)
    in_bfloat16 = models.create("resnet6", width=0.125, dtype=jnp.bfloat16)
    single, half = (gossamer.quantize(x, "int8", **options) for x in (in_float, in_bfloat16))
    variables = jax.jit(half.from_float)(variables, images)

    def run(network):
        def loss(params):
            logits = network.apply(variables | {"params": params}, images)
            return -jax.nn.log_softmax(logits)[:, 0].mean(), logits

        return jax.jit(jax.grad(loss, has_aux=True))(variables["params"])

    found, expected = run(half), run(single)
    assert {x.dtype.name for x in jax.tree.leaves((variables, found))} == {"float32"}
    # Some ten roundings of 2**-9. Where one moves a ReLU's input across zero, a gradient jumps.
    for ours, reference, tolerance in zip(found, expected, (0.1, 0.02), strict=True):
        error = optax.tree.norm(optax.tree.sub(ours, reference)) / optax.tree.norm(reference)
        assert 0 < error < tolerance


@pytest.mark.release
def test_quantize_edits_packs_and_loads_an_image_network(tmp_path):
    in_float, variables, images = draw_small()
    network = gossamer.quantize(in_float, "int4", weight_bits=3)
    variables = jax.jit(network.from_float)(variables, images)
    gossamer.pack_model(network, variables).save(tmp_path / "small.safetensors")
    small = gossamer.load_pretrained(tmp_path / "small.safetensors", in_float)
    assert sorted(small.report.bits.values())[-3:] == [3, 8, 8]  # the first layer and the last
    expected = jax.jit(network.apply)(variables, images)
    np.testing.assert_allclose(small(images), expected, atol=1e-6)
