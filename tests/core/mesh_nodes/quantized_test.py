"""Training in few bits across nodes has the float model's bytes, and the values of one device."""

import functools
import json
import os
import re
import subprocess
import sys

import chex
import flax.linen as nn
import jax
import numpy as np
import optax
import pytest

import gossamer
from gossamer import vision
from gossamer.core.gossip import gossip
from gossamer.core.kernels.cpp import calls

from . import quantized_programs as programs
from .quantized_programs import CASES, METHODS, NETWORKS, ROUNDINGS, Model, build
from .step_test import PLUGIN

# Both move the mean model by the gradient; with the second, each node has weights of its own.
DESCENTS = {"shared": optax.chain(gossip.all_reduce(), optax.sgd(1.0)), "own": METHODS["gossip"]}


def make_mesh(devices_per_node=1, kind="Auto"):
    kinds = (getattr(jax.sharding.AxisType, kind),) * 2
    return gossamer.make_mesh((2, devices_per_node), ("data", "inner"), kinds)


def assert_descends(model, moved, loss, expected):
    """The loss and the change of the weights are the value and gradient that are `expected`."""
    gradients = jax.tree.map(np.subtract, model.params, jax.device_get(moved))
    # Sums over examples come in another order, and a difference of weights near 1 rounds at 1e-7.
    chex.assert_trees_all_close((loss, gradients), jax.device_get(expected), rtol=1e-4, atol=1e-6)


@pytest.mark.parametrize(
    ("network", "rounding", "weights"),
    [(x, y, z) for x in NETWORKS for y in ROUNDINGS for z in DESCENTS],
)
@pytest.mark.release
def test_the_first_step_is_that_of_one_device(network, rounding, weights):
    model, mesh = build(network, rounding), make_mesh()
    expected = jax.jit(jax.value_and_grad(model.loss))(model.params, model.batch)
    with jax.set_mesh(mesh):
        step, arguments = programs.on_nodes(model, DESCENTS[weights], mesh)
        params, state, loss = step(*arguments)
        assert_descends(model, gossamer.mean_model(params, state), loss, expected)
        traffic = gossamer.measure_traffic(step, *arguments, mesh=mesh)
        text = step.lower(*arguments).as_text()
    assert traffic.num_bytes <= 4 * (model.count_weights() + 1)  # each weight once, and the loss
    if rounding != "clips":  # whose codes are not packed in training
        assert (calls.MULTIPLY in text or calls.CONVOLUTION in text) == calls.register()


@pytest.mark.parametrize(
    ("network", "rounding", "kind"),
    [
        ("dense", "w4a8", "Auto"),
        ("lstm", "w4a8", "Auto"),
        ("dense", "w4a4", "Explicit"),
        ("dense", "clips", "Explicit"),
        ("convolutions", "trainable", "Explicit"),
    ],
)
@pytest.mark.release
def test_the_devices_of_a_node_keep_their_examples(network, rounding, kind):
    model, mesh = build(network, rounding), make_mesh(2, kind)
    with jax.set_mesh(mesh):
        step, (params, state, batch) = programs.on_nodes(model, DESCENTS["own"], mesh)
        unchanged = jax.jit(jax.value_and_grad(model.loss)).lower(params, batch).compile()
        compiled = step.lower(params, state, batch).compile()
        moved, state, loss = compiled(params, state, batch)
        assert_descends(model, gossamer.mean_model(moved, state), loss, unchanged(params, batch))
    gathering = r" (?:all-gather|all-to-all)\("
    assert not re.findall(gathering, unchanged.as_text())
    # The devices of a node share the optimizer's work, and gather its results; no layer gathers.
    assert not re.findall(rf"{gathering}.*quantized\[", compiled.as_text())


@pytest.mark.parametrize("engine", ["pmap", "shard_map"])
@pytest.mark.release
def test_learners_together_take_the_step_of_one_device(engine):
    model, optimizer = build("dense", "w4a4"), METHODS["gossip"]
    step = gossamer.parallelize(programs.make_step(model.loss, optimizer), 2, engine=engine)
    start = gossamer.replicate((model.params, optimizer.init(model.params)), 2)
    params, _, losses = step(*start, np.stack(np.split(model.batch, 2)))
    expected = jax.jit(jax.value_and_grad(model.loss))(model.params, model.batch)
    assert_descends(model, gossamer.average(params), np.mean(losses), expected)


@pytest.mark.parametrize("case", CASES, ids="-".join)
@pytest.mark.release
def test_the_bytes_are_those_of_the_float_model(case):
    sent, in_float = programs.compare_bytes(*case, make_mesh())
    assert 0 < sent <= in_float


@pytest.mark.release
@pytest.mark.parametrize("rounding", ["w4a4", "trainable"])
def test_nodes_of_several_devices_round_shared_weights_without_messages(rounding):
    sent, in_float = programs.compare_bytes(
        "attention", rounding, "sparse", "per_node", make_mesh(2)
    )
    assert 0 < sent <= in_float


@pytest.mark.release
@pytest.mark.checkout
@pytest.mark.skipif(not PLUGIN.exists(), reason="needs JAX's CUDA plugin, see `make accelerators`")
@pytest.mark.on_demand
def test_the_bytes_are_those_of_the_float_model_on_an_h100():
    # With the compiler's settings of a user, not those of the tests.
    variables = {name: x for name, x in os.environ.items() if not name.startswith(("JAX_", "XLA_"))}
    variables["PYTHONPATH"] = str(PLUGIN)
    command = [sys.executable, programs.__file__]
    done = subprocess.run(command, env=variables, capture_output=True, text=True)
    assert done.returncode == 0, done.stderr
    for case, (sent, in_float) in zip(CASES, json.loads(done.stdout.splitlines()[-1]), strict=True):
        assert 0 < sent <= in_float, case


class Classifier(nn.Module):
    @nn.compact
    def __call__(self, images):
        hidden = nn.relu(nn.Dense(128)(images.reshape(len(images), -1)))
        return nn.Dense(10)(hidden)


class ImageModel(Model):
    def loss(self, params, batch):
        images, labels = batch
        logits = self.apply(params, images)
        return optax.softmax_cross_entropy_with_integer_labels(logits, labels).mean()


@functools.cache
def read_images(split):
    images = getattr(vision.open_data("fashion"), split)
    pixels = np.stack([images.read(index) for index in range(len(images))])
    return np.float32(pixels) / 255 - 0.3, images.labels


TRAININGS = {
    "sparse": gossamer.sparse_adamw(2e-3, rate=32),
    "muloco": gossamer.muloco(5e-3, rate=32),
    "gossip": gossamer.dpsgd(optax.adamw(2e-3), gossamer.topology.ring(2)),
}


@pytest.mark.release
@pytest.mark.parametrize(
    "method", [pytest.param("sparse", marks=pytest.mark.release), "muloco", "gossip"]
)
def test_four_bits_train_on_images_and_keep_their_accuracy_when_packed(method, tmp_path):
    (images, labels), (test_images, test_labels) = read_images("train"), read_images("test")
    picks = np.random.default_rng(0).integers(len(images), size=(200, 64))  # [steps, examples]
    mesh, network = make_mesh(), gossamer.quantize(Classifier())
    start = jax.jit(network.init)(jax.random.key(0), images[:1])

    def prepare(module):
        model = ImageModel(module.apply, start, (images[picks[0]], labels[picks[0]]))
        step, arguments = programs.on_nodes(model, TRAININGS[method], mesh)
        return step, arguments, gossamer.measure_traffic(step, *arguments, mesh=mesh)

    with jax.set_mesh(mesh):
        *_, in_float = prepare(Classifier())
        step, (params, state, _), traffic = prepare(network)
        for pick in picks:
            batch = programs.place((images[pick], labels[pick]), mesh, mesh.axis_names)
            params, state, _ = jax.block_until_ready(step(params, state, batch))
        params = jax.device_get(gossamer.mean_model(params, state))
    assert traffic.num_bytes == in_float.num_bytes

    gossamer.pack_model(network, params).save(tmp_path / "model.safetensors")
    small = gossamer.load_pretrained(tmp_path / "model.safetensors", Classifier())
    trained = jax.jit(network.apply)(params, test_images).argmax(-1)
    packed = jax.jit(small.apply)(small.params, test_images).argmax(-1)
    assert set(small.report.bits.values()) == {4}
    assert np.mean(trained == test_labels) > 0.75  # of ten classes
    np.testing.assert_array_equal(packed, trained)
