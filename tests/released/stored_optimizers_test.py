"""Stored states of distributed optimizers give their stored outputs, and training continues."""

from pathlib import Path

import numpy as np
import pytest

import gossamer
from gossamer.core.runs import checkpoint

from . import stored_optimizers

ROUNDING = 1e-5  # of outputs near 1, on another processor


def restore(name, program):
    """Returns the stored state of a program, after checking its outputs."""
    folder = Path("optimizers", name).absolute()
    if name.startswith("fit"):
        found = checkpoint.restore(folder / "checkpoints", program.first_state)
        assert found is not None
        state = found[1]
    else:
        state = gossamer.from_checkpoint(folder / "checkpoint", program.first_state)
    outputs = np.load(folder / "outputs.npy")
    np.testing.assert_allclose(program.predict(state), outputs, atol=ROUNDING)
    return state


@pytest.mark.slow
@pytest.mark.parametrize("name", stored_optimizers.NAMES)
def test_a_stored_state_gives_its_outputs(name, unpack):
    unpack("optimizers-0.10.0", odd=False)
    restore(name, stored_optimizers.create(name))


@pytest.mark.slow
@pytest.mark.parametrize("name", ["nodes-dpsgd", "pmap-dpsgd"])
def test_the_order_awc_reproduces_the_earlier_default(name, unpack):
    unpack("optimizers-0.10.0", odd=False)
    program = stored_optimizers.create(name, order="awc")
    state = stored_optimizers.advance(program, program.first_state)
    outputs = np.load(Path("optimizers", name, "outputs.npy"))
    np.testing.assert_allclose(program.predict(state), outputs, atol=ROUNDING)
