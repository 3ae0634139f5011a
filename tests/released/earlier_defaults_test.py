"""What release 0.10.0 stored under defaults that have changed since gives the same outputs."""

import numpy as np
import pytest

import gossamer

from .earlier_defaults import FUNCTIONS, INPUTS

ROUNDING = 1e-4  # of float32 sums of 64 terms, in another order


@pytest.fixture(autouse=True)
def folder(unpack):
    unpack("defaults-0.10.0", odd=False)


def check_outputs(name, outputs):
    with np.load(f"defaults/{name}.npz") as expected:
        np.testing.assert_allclose(outputs, expected["outputs"], atol=ROUNDING, rtol=ROUNDING)


@pytest.mark.slow
@pytest.mark.parametrize("name", FUNCTIONS)
def test_a_packed_file_keeps_its_outputs(name):
    small = gossamer.load_pretrained(f"defaults/{name}.safetensors", FUNCTIONS[name])
    check_outputs(name, small(INPUTS))
