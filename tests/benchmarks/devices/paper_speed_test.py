"""The table of the papers' models, and their launches at sizes that the table does not have."""

import os
import subprocess
import sys

import pytest

from gossamer.benchmarks.devices import paper_speed

from .compile_ahead_test import PLUGIN

pytestmark = pytest.mark.checkout

COUNT = """
import jax
from gossamer.benchmarks._harness.tour_steps import dblstm, rnnt
from gossamer.benchmarks.devices.paper_speed import count_step

jax.config.update("jax_platforms", "cpu")
print(count_step({workload})["launches"])
"""


def test_a_quantized_step_is_compared_with_the_float_one():
    step = {"launches": 2000, "roofline_ms": 10.0, "with_launches_ms": 20.0}
    step |= {"memory_gb": 1.0, "compile_seconds": 5.0}
    table = paper_speed.format_table({"rnnt": step, "rnnt_int4_bac": step | {"roofline_ms": 12.5}})
    assert "| RNN-T: launches | counted | 2,000 |  |" in table
    assert "roofline time | estimated | 12.5 ms | 1.25 times float's 10.0 ms |" in table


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
