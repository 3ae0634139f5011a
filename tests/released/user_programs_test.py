"""A user's program resumes from its checkpoint, and goes on as the release that wrote it did."""

import sys
from pathlib import Path

import equinox as eqx
import jax
import numpy as np
import orbax.checkpoint as ocp
import pytest

import gossamer

from . import packed_modules, user_programs
from .user_programs import ACROSS_NODES, ACROSS_NODES_SINCE_0_6, BATCH, QUANTIZED, SINCE_0_7

ROUNDING = 1e-4  # of outputs near 1, after three steps on another processor
# Another processor may give a change the next code of four bits. That moves one weight by a
# seventh of the largest change, which is about 0.02, and an output by a fraction of that.
ANOTHER_CODE = 2e-3
# These continue under other rules. In three steps their outputs move by 0.99 and 0.48.
OTHER_RULES = {
    "nodes-muloco": 0.1,  # 0.074: the quantization error now stays in the local parameters
    "nodes-frozen_muloco": 0.01,  # 0.0055: no further averages move the global parameters
}


@pytest.fixture(params=["0.5.0", "0.6.0", "0.7.0"])
def release(request, unpack):
    unpack(f"programs-{request.param}", odd=False)  # orbax itself is called
    return request.param


def check_resumption(name, release):
    program, folder = user_programs.create(name, release), Path("programs", name).absolute()
    with ocp.StandardCheckpointer() as reader:
        if name.startswith("linen") and release == "0.5.0":
            stored = reader.restore(folder / "checkpoint")
            with pytest.warns(UserWarning, match="0.5.0"):
                state = gossamer.core.quantization.upgrade_checkpoint(stored, program.first_state)
        elif name.startswith(("nodes", "haliax")) and release != "0.8.0":  # in the older layout
            state = gossamer.from_checkpoint(folder / "checkpoint", program.first_state)
        else:
            state = reader.restore(folder / "checkpoint", program.first_state)
    outputs = program.predict(state)
    np.testing.assert_allclose(outputs, np.load(folder / "outputs.npy"), atol=ROUNDING)
    outputs = program.predict(user_programs.advance(program, state))
    tolerance = ANOTHER_CODE if name.endswith(("muloco", "diloco")) else ROUNDING
    tolerance = OTHER_RULES.get(name, tolerance)
    np.testing.assert_allclose(outputs, np.load(folder / "later_outputs.npy"), atol=tolerance)


@pytest.mark.sampled(1, 3)
@pytest.mark.parametrize("name", QUANTIZED)
def test_a_quantized_module_resumes(name, release):
    check_resumption(name, release)


@pytest.mark.sampled(1, 1)
@pytest.mark.parametrize("name", ACROSS_NODES)
def test_a_program_across_nodes_resumes(name, release):
    check_resumption(name, release)


@pytest.mark.sampled(1, 1)
@pytest.mark.parametrize("name", ACROSS_NODES_SINCE_0_6)
def test_a_program_resumes_in_the_middle_of_a_round(name, unpack):
    unpack("programs-0.6.0", odd=False)
    check_resumption(name, "0.6.0")


@pytest.mark.sampled(1, 2)
@pytest.mark.parametrize("name", SINCE_0_7)
def test_a_lean_or_quantizing_optimizer_resumes(name, unpack, monkeypatch):
    unpack("optimizers-0.7.0", odd=False)
    monkeypatch.setitem(sys.modules, "haliax", user_programs.named_arrays)
    check_resumption(name, "0.7.0")


@pytest.mark.sampled(1, 3)
@pytest.mark.parametrize("name", user_programs.SINCE_0_8)
def test_diloco_a_compact_state_or_a_server_format_resumes(name, unpack):
    unpack("diloco-0.8.0", odd=False)
    check_resumption(name, "0.8.0")


@pytest.mark.slow
@pytest.mark.parametrize("name", [f"straight-{x}" for x in ("default", "q4_0", "mxfp4", "nvfp4")])
def test_a_file_of_straight_through_gives_the_trained_outputs(name, unpack):
    unpack("optimizers-0.7.0" if name in SINCE_0_7 else "diloco-0.8.0")
    path, net = Path("programs", name, "packed.safetensors"), user_programs.Net()
    small = gossamer.load_pretrained(path, lambda params, x: net.apply({"params": params}, x))
    outputs = jax.jit(small.apply)(small.params, BATCH)
    np.testing.assert_allclose(outputs, np.load(path.with_name("outputs.npy")), atol=ROUNDING)


@pytest.mark.slow
@pytest.mark.parametrize("name", ["heads-q4_0", "heads-int4"])
def test_a_file_with_groups_over_two_axes_gives_the_trained_outputs(name, unpack):
    unpack("diloco-0.8.0")
    path = Path("programs", name, "packed.safetensors")
    small = gossamer.load_pretrained(path, user_programs.join_heads)
    outputs = jax.jit(small.apply)(small.params, BATCH)
    np.testing.assert_allclose(outputs, np.load(path.with_name("outputs.npy")), atol=ROUNDING)


@pytest.mark.sampled(0, 5)
@pytest.mark.usefixtures("release")
@pytest.mark.parametrize("name", QUANTIZED)
def test_a_packed_module_gives_the_trained_outputs(name):
    path = Path("programs", name, "packed.safetensors")
    if not name.startswith("nnx"):
        small = gossamer.load_pretrained(path, user_programs.Net())
        outputs = jax.jit(small.apply)(small.params, BATCH)
    else:
        outputs = gossamer.load_pretrained(path, user_programs.NnxNet()).module(BATCH)
    np.testing.assert_allclose(outputs, np.load(path.with_name("outputs.npy")), atol=ROUNDING)


@pytest.mark.slow
def test_a_file_of_nnx_has_statistics_and_buffers(unpack):
    unpack("programs-0.6.0")
    with pytest.warns(UserWarning, match="the module has no penalty"):
        small = gossamer.load_pretrained("packed/nnx.safetensors", packed_modules.NnxNet(0.0))
    outputs = small.module(packed_modules.ROW)
    np.testing.assert_allclose(outputs, np.load("packed/nnx.npy"), atol=ROUNDING)


@pytest.mark.slow
def test_a_file_of_equinox_has_numbers_and_state(unpack):
    unpack("programs-0.6.0")
    fresh = eqx.nn.make_with_state(packed_modules.EquinoxNet)(0.0)
    small = gossamer.load_pretrained("packed/equinox.safetensors", *fresh)
    outputs = small.module(packed_modules.ROW, small.state)
    np.testing.assert_allclose(outputs, np.load("packed/equinox.npy"), atol=ROUNDING)


@pytest.mark.slow
def test_an_exported_program_takes_packed_weights(unpack):
    unpack("programs-0.6.0")
    small = gossamer.load_pretrained("packed/nnx.safetensors", lambda params: None)
    exported = jax.export.deserialize(bytearray(Path("packed/program").read_bytes()))
    assert exported.in_tree == jax.tree.structure(((small.params["layer/kernel"],), {}))
