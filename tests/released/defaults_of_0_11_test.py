"""What releases 0.11.0 and 0.12.0 stored under their defaults gives the same outputs."""

from pathlib import Path

import jax
import numpy as np
import pytest
from flax import serialization

import gossamer

from . import defaults_of_0_11
from .defaults_of_0_11 import INPUTS, MODELS

pytestmark = pytest.mark.slow

ROUNDING = 1e-4  # of float32 sums of 64 terms, in another order


@pytest.fixture(params=["0.11.0", "0.12.0"])
def release(request, unpack):
    unpack(f"defaults-{request.param}", odd=False)
    return request.param


def check_outputs(name, outputs, key="outputs"):
    with np.load(f"defaults/{name}.npz") as expected:
        np.testing.assert_allclose(outputs, expected[key], atol=ROUNDING, rtol=ROUNDING)


@pytest.mark.parametrize("name", MODELS)
def test_a_packed_file_keeps_its_outputs(name, release):
    small = gossamer.load_pretrained(f"defaults/{name}.safetensors", MODELS[name][0])
    check_outputs(name, small(INPUTS), "outputs" if release == "0.11.0" else "packed")


@pytest.mark.filterwarnings("ignore:.* stay in float. lora_b")  # a small, separate adapter
@pytest.mark.parametrize("name", MODELS)
def test_the_release_alone_reproduces_training(name, release):
    function, params, make_policy = MODELS[name]
    model = gossamer.quantize(function, make_policy(), release=release)
    check_outputs(name, jax.jit(model)(params, INPUTS))


def test_an_argument_takes_precedence_over_the_release(unpack):
    unpack("defaults-0.11.0", odd=False)
    function, params, make_policy = MODELS["lora"]
    model = gossamer.quantize(function, make_policy(), lora=True, release="0.10.0")
    check_outputs("lora", jax.jit(model)(params, INPUTS))


def test_the_release_alone_reproduces_an_optimizer_with_an_adapter(release):
    optimizer = defaults_of_0_11.create_optimizer(release=release)
    like = optimizer.init(defaults_of_0_11.with_adapter(16))
    state = serialization.from_bytes(like, Path("defaults/optimizer.msgpack").read_bytes())
    check_outputs("optimizer", gossamer.pack_model(optimizer, state)(INPUTS))
