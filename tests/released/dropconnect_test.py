"""Speech models with DropConnect that release 0.10.0 quantized by tracing give what they gave."""

from pathlib import Path

import flax.serialization
import jax
import numpy as np
import optax
import pytest

import gossamer
from gossamer import speech
from gossamer.core.quantization import CHANNEL, pact_plus, sawb_plus

CONFIG = speech.AcousticModelConfig(layers=1, size=12, bottleneck=4, dropconnect=0.25)
MODEL = speech.AcousticModel(CONFIG, 3)
INPUTS = np.random.default_rng(0).normal(size=(1, 3, 16)).astype(np.float32), np.zeros((1, 3))
POLICIES = {
    "default": gossamer.low_bits(4, 4, keep=".*(bottleneck|states).*"),
    "learned": gossamer.Policy(
        weights=((".*/(kernel|recurrent)", sawb_plus(4, CHANNEL)),),
        activations=((".*", pact_plus(4)),),
    ),
}
ATOL = 1e-5  # sums of 32 terms, in an order that depends on the processor


def with_dropout(variables, *inputs):
    return MODEL.apply(variables, *inputs, deterministic=False, rngs=jax.random.key(1))


def write():
    """What made the archive."""
    for name, policy in POLICIES.items():
        model = gossamer.quantize(MODEL, policy)
        variables = jax.jit(model.init)(jax.random.key(0), *INPUTS)
        Path(f"{name}.msgpack").write_bytes(flax.serialization.to_bytes(variables))
        np.save(f"{name}-checkpoint.npy", jax.jit(model.apply)(variables, *INPUTS))
        _write_packed(name, gossamer.pack_model(model, variables))

    # Behind DropConnect, that release left the recurrent weights in float.
    policy = gossamer.low_bits(4, 32, keep=".*(bottleneck|states).*")
    tx = gossamer.straight_through(optax.sgd(0.1), with_dropout, *INPUTS, policy=policy)
    state = tx.init(jax.jit(MODEL.init)(jax.random.key(0), *INPUTS))
    _write_packed("straight_through", gossamer.pack_model(tx, state, module=MODEL))


def _write_packed(name, small):
    small.save(f"{name}.safetensors")
    np.save(f"{name}.npy", small(*INPUTS))


@pytest.mark.slow
@pytest.mark.parametrize("name", [*POLICIES, "straight_through"])
def test_a_packed_file_gives_its_outputs(name, unpack):
    unpack("dropconnect-0.10.0")
    small = gossamer.load_pretrained(f"{name}.safetensors", MODEL)
    np.testing.assert_allclose(small(*INPUTS), np.load(f"{name}.npy"), atol=ATOL)


@pytest.mark.slow
@pytest.mark.parametrize("name", POLICIES)
def test_a_checkpoint_gives_its_outputs(name, unpack):
    unpack("dropconnect-0.10.0")
    variables = flax.serialization.msgpack_restore(Path(f"{name}.msgpack").read_bytes())
    model = gossamer.quantize(MODEL, POLICIES[name], release="0.10.0")
    outputs = jax.jit(model.apply)(variables, *INPUTS)
    np.testing.assert_allclose(outputs, np.load(f"{name}-checkpoint.npy"), atol=ATOL)


@pytest.mark.slow
def test_the_release_reproduces_what_straight_through_packed_behind_dropconnect(unpack):
    unpack("dropconnect-0.10.0")
    policy = gossamer.low_bits(4, 32, keep=".*(bottleneck|states).*")
    options = {"policy": policy, "release": "0.10.0"}
    tx = gossamer.straight_through(optax.sgd(0.1), with_dropout, *INPUTS, **options)
    # The archive's states began from the same key as this checkpoint.
    variables = flax.serialization.msgpack_restore(Path("default.msgpack").read_bytes())
    with pytest.warns(UserWarning, match="stay in float: params/encoder_1/recurrent"):
        state = tx.init(variables)
    small = gossamer.pack_model(tx, state, module=MODEL)
    np.testing.assert_allclose(small(*INPUTS), np.load("straight_through.npy"), atol=ATOL)
