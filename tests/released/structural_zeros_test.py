"""Matrices with structural zeros that release 0.12.0 stored give the same outputs."""

from pathlib import Path

import jax
import numpy as np
import pytest
from flax import serialization

import gossamer

from . import structural_zeros
from .defaults_of_0_11 import INPUTS, dense
from .structural_zeros import CAUSAL, MODELS

pytestmark = pytest.mark.slow

ROUNDING = 1e-4  # of float32 sums of 64 terms, in another order


@pytest.fixture(autouse=True)
def folder(unpack):
    unpack("zeros-0.12.0", odd=False)


def read(name, key):
    with np.load(f"zeros/{name}.npz") as file:
        return file[key]


@pytest.mark.parametrize("name", MODELS)
def test_a_packed_file_keeps_its_outputs(name):
    small = gossamer.load_pretrained(f"zeros/{name}.safetensors", dense)
    np.testing.assert_allclose(small(INPUTS), read(name, "packed"), atol=ROUNDING)


@pytest.mark.parametrize("name", MODELS)
def test_the_release_alone_restores_a_checkpoint(name):
    model = structural_zeros.quantize(name, release="0.12.0")
    outputs = jax.jit(model)({"kernel": read(name, "kernel")}, INPUTS)
    np.testing.assert_allclose(outputs, read(name, "restored"), atol=ROUNDING)


def test_the_release_alone_restores_an_optimizer():
    optimizer = structural_zeros.create_optimizer(release="0.12.0")
    like = optimizer.init({"kernel": CAUSAL})
    state = serialization.from_bytes(like, Path("zeros/optimizer.msgpack").read_bytes())
    outputs = gossamer.pack_model(optimizer, state)(INPUTS)
    np.testing.assert_allclose(outputs, read("optimizer", "packed"), atol=ROUNDING)
