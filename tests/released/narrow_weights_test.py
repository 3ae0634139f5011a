"""Files of 2- and 3-bit weights give what they gave; release 0.9.0 stored them in 4 bits."""

from pathlib import Path

import chex
import jax
import numpy as np
import pytest
import safetensors

import gossamer

INPUTS = np.random.default_rng(0).normal(size=(2, 72)).astype(np.float32)


def dense(params, x):
    return x @ params["kernel"]


def write():
    """What made the archive."""
    params = {"kernel": np.random.default_rng(1).normal(0, 0.1, (72, 20)).astype(np.float32)}
    for bits in 2, 3, 4, 8:
        model = gossamer.quantize(dense, weight_bits=bits, activation_bits=32)
        jax.eval_shape(model, params, INPUTS)
        small = gossamer.pack_model(model, params)
        small.save(f"{bits}.safetensors")
        np.save(f"{bits}.npy", small(INPUTS))


def save_anew(bits):
    small = gossamer.load_pretrained(f"{bits}.safetensors", dense)
    small.save("anew.safetensors")
    return small


@pytest.mark.slow
@pytest.mark.parametrize("bits", [2, 3])
def test_a_narrow_file_gives_its_outputs_and_shrinks_when_saved_anew(bits, unpack):
    unpack("narrow-0.9.0")
    small = save_anew(bits)
    np.testing.assert_allclose(small(INPUTS), np.load(f"{bits}.npy"), atol=1e-5)  # sums of 96 terms
    anew = gossamer.load_pretrained("anew.safetensors", dense)
    chex.assert_trees_all_equal(anew.params, small.params)
    assert Path("anew.safetensors").stat().st_size < Path(f"{bits}.safetensors").stat().st_size


@pytest.mark.parametrize("bits", [2, 3])
def test_a_densely_packed_file_gives_its_outputs(bits, unpack):
    unpack("narrow-0.10.0")
    small = gossamer.load_pretrained(f"{bits}.safetensors", dense)
    np.testing.assert_allclose(small(INPUTS), np.load(f"{bits}.npy"), atol=1e-5)  # sums of 96 terms


@pytest.mark.parametrize("bits", [4, 8])
def test_wider_files_keep_their_header_and_tensors(bits, unpack):
    def read(path):  # safetensors writes the header's keys in any order
        with safetensors.safe_open(path, "numpy") as file:
            return file.metadata()  # with the checksum of all tensors

    unpack("narrow-0.9.0")
    save_anew(bits)
    assert read("anew.safetensors") == read(f"{bits}.safetensors")
