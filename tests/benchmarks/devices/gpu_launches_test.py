"""The launches of the papers' models, at sizes that the GPU benchmark does not have."""

import os
import subprocess
import sys

import pytest

from .compile_ahead_test import PLUGIN

pytestmark = pytest.mark.checkout

COUNT = """
import jax
from gossamer.benchmarks._harness.tour_steps import dblstm, rnnt
from gossamer.benchmarks._gpu.counts import count_step

jax.config.update("jax_platforms", "cpu")
print(count_step({workload})["launches"])
"""


# Without unrolling, a frame of a layer takes 16 launches, and an anti-diagonal of the lattice 5.
@pytest.mark.release
@pytest.mark.skipif(not PLUGIN.exists(), reason="needs JAX's CUDA plugin, see `make accelerators`")
@pytest.mark.parametrize(
    ("workload", "budget"),
    [
        # A prime number of frames, so that one is left over after the blocks.
        ("dblstm(32, 101, states=12, layers=1, size=256)", 4.6 * 101 + 70),
        # In a large layer, XLA gives the sum over the gates a kernel of its own.
        ("dblstm(128, 48, states=12, layers=1, size=1024)", 5.6 * 48 + 70),
        # The encoder's 400 frames, the predictor's 121, and 520 anti-diagonals.
        (
            "rnnt(8, 400, encoder_layers=1, encoder_size=128, predictor_size=128)",
            4.6 * (400 + 121) + 0.6 * 520 + 250,
        ),
    ],
)
def test_a_step_keeps_its_budget_of_launches_on_an_h100(workload, budget):
    variables = {name: x for name, x in os.environ.items() if not name.startswith(("JAX_", "XLA_"))}
    variables["PYTHONPATH"] = str(PLUGIN)
    command = [sys.executable, "-c", COUNT.format(workload=workload)]
    launches = int(subprocess.check_output(command, env=variables, text=True, timeout=1800))
    assert budget / 2 < launches <= budget
