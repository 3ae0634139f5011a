"""A training under `quantize` goes on with the rounding of the release that began it."""

from pathlib import Path

import jax
import numpy as np
import pytest
from flax import serialization

import gossamer
from gossamer.core.quantization import upgrade_checkpoint

from . import quantized_programs
from .quantized_programs import NAMES

# Of outputs near 1 on another processor. The batches were chosen so that no code changes there.
ROUNDING = 1e-4
pytestmark = pytest.mark.filterwarnings("ignore:.* of the weights stay in float")

UPGRADED = [name for name in NAMES if name.startswith(("linen", "equinox"))]
CHECKPOINTS = [
    *((release, name) for release in ("0.6.0", "0.7.0") for name in NAMES),
    *(("0.10.0", x) for x in ("linen-mixed", "function-mixed", "equinox-clips", "nnx-lstm")),
]


def check_outputs(name, outputs, key="outputs"):
    with np.load(f"quantized/{name}/results.npz") as results:
        np.testing.assert_allclose(outputs, results[key], atol=ROUNDING)


def read_batch(name):
    with np.load(f"quantized/{name}/results.npz") as results:
        return results["batch"]


def run_packed(name, path):
    small = gossamer.load_pretrained(path, quantized_programs.create_float(name))
    return jax.jit(small.apply)(small.params, read_batch(name))


def check_packing(name, program, state):
    program.pack(state).save("anew.safetensors")
    check_outputs(name, run_packed(name, "anew.safetensors"))


def check_resumption(name, program, state):
    batch = read_batch(name)
    check_outputs(name, program.predict(state, batch))
    later = quantized_programs.advance(program, state, batch)
    check_outputs(name, program.predict(later, batch), "later_outputs")


def upgrade(name, path, like):
    is_of_linen = name.startswith("linen")
    stored = serialization.msgpack_restore(path.read_bytes()) if is_of_linen else path
    with pytest.warns(UserWarning, match='release="0.5.0"'):
        return upgrade_checkpoint(stored, like)


@pytest.mark.sampled(1, 1)
@pytest.mark.parametrize(("release", "name"), CHECKPOINTS)
def test_a_checkpoint_resumes(name, release, unpack):
    unpack(f"quantized-{release}", odd=False)  # orbax itself is called
    program = quantized_programs.create(name, release=release)
    path = Path("quantized", name, "checkpoint")
    state = quantized_programs.restore(name, path, program.first_state)
    check_resumption(name, program, state)
    check_packing(name, program, state)


@pytest.mark.sampled(1, 2)
@pytest.mark.parametrize("name", NAMES)
def test_a_checkpoint_of_0_5_0_resumes_with_its_rules(name, unpack):
    unpack("quantized-0.5.0", odd=False)
    program = quantized_programs.create(name, release="0.5.0")
    read = upgrade if name in UPGRADED else quantized_programs.restore
    state = read(name, Path("quantized", name, "checkpoint"), program.first_state)
    if not name.startswith("function"):  # whose program has no `init`
        check_packing(name, program, state)  # before any call but that of `init`
    check_resumption(name, program, state)
    check_packing(name, program, state)


@pytest.mark.slow
@pytest.mark.parametrize("name", [name for name in NAMES if name.endswith("clips")])
def test_a_packed_file_of_0_6_0_gives_the_trained_outputs(name, unpack):
    unpack("quantized-0.6.0")
    check_outputs(name, run_packed(name, f"quantized/{name}/packed.safetensors"))


@pytest.mark.slow
def test_a_packed_file_of_0_5_0_is_given_its_rules_by_packing_it_anew(unpack):
    unpack("quantized-0.5.0")
    name = "linen-clips"
    module = quantized_programs.create_float(name)
    small = gossamer.load_pretrained(f"quantized/{name}/packed.safetensors", module)
    params = gossamer.trainable(small.params, release="0.5.0")
    gossamer.pack_model(small, params).save("anew.safetensors")
    check_outputs(name, run_packed(name, "anew.safetensors"))
