"""What release 0.10.0 stored under defaults that have changed since gives the same outputs."""

from pathlib import Path

import chex
import jax
import numpy as np
import pytest
from flax import serialization

import gossamer

from . import earlier_defaults
from .earlier_defaults import FUNCTIONS, INPUTS, draw_params

pytestmark = pytest.mark.slow

ROUNDING = 1e-4  # of float32 sums of 64 terms, in another order


@pytest.fixture(autouse=True)
def folder(unpack):
    unpack("defaults-0.10.0", odd=False)


def check_outputs(name, outputs):
    with np.load(f"defaults/{name}.npz") as expected:
        np.testing.assert_allclose(outputs, expected["outputs"], atol=ROUNDING, rtol=ROUNDING)


@pytest.mark.parametrize("name", FUNCTIONS)
def test_a_packed_file_keeps_its_outputs(name):
    small = gossamer.load_pretrained(f"defaults/{name}.safetensors", FUNCTIONS[name])
    check_outputs(name, small(INPUTS))


def quantize_as_0_10_0(name):
    policy = gossamer.nvfp4() if name == "fused" else gossamer.low_bits(activation_bits=32)
    return gossamer.quantize(FUNCTIONS[name], policy, release="0.10.0")


# quantized_programs_test.py shows the same for the bits of activations.
@pytest.mark.parametrize("name", FUNCTIONS)
def test_the_release_alone_reproduces_training(name):
    check_outputs(name, jax.jit(quantize_as_0_10_0(name))(draw_params(name), INPUTS))


def test_the_release_alone_reproduces_an_export():
    model = quantize_as_0_10_0("fused")
    jax.eval_shape(model, params := draw_params("fused"), INPUTS)
    with np.load("defaults/fused.npz") as expected:
        for path, weight in gossamer.quantized_weights(model, params).items():
            for field, array in weight._asdict().items():
                np.testing.assert_array_equal(np.float32(array), expected[f"{path}/{field}"])


def test_a_packed_module_gives_the_outputs_of_its_evaluation_mode():
    module = earlier_defaults.Regularized()
    loaded = gossamer.load_pretrained("defaults/dropout.safetensors", module)
    check_outputs("dropout", loaded(INPUTS))


def test_an_optimizer_state_in_bfloat16_keeps_its_outputs_and_trains_on():
    optimizer, params = earlier_defaults.create_optimizer(), draw_params("bfloat16")
    stored = Path("defaults/bfloat16.msgpack").read_bytes()
    params, state = serialization.from_bytes((params, optimizer.init(params)), stored)
    check_outputs("bfloat16", gossamer.pack_model(optimizer, state)(INPUTS))

    _, later = jax.jit(lambda *x: earlier_defaults.take_step(optimizer, *x))(params, state)
    chex.assert_trees_all_equal_dtypes(later, optimizer.init(params))
    # Adam moves each parameter by at most about its learning rate, 0.01.
    change = np.abs(later.float_params["scale"] - np.float32(state.float_params["scale"]))
    assert 0 < change.max() < 0.011


def test_calibration_in_a_folder_of_checkpoints_gives_the_same_model():
    check_outputs("calibration", earlier_defaults.calibrate("defaults/calibration")(INPUTS))
