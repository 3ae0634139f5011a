"""Compiled for H100s, a quantized DBLSTM launches few more kernels for a frame than a float one."""

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest

PLUGIN = Path(__file__).parents[3] / ".venv/cuda"  # which `make test-release` installs on Linux
FRAMES = 48
COUNT = f"""
import json, jax
from gossamer.benchmarks._harness import tour_steps
from gossamer.benchmarks._gpu.counts import count_step

jax.config.update("jax_platforms", "cpu")
sizes = dict(rows=128, frames={FRAMES}, states=512, layers=3, size=768)
names = None, "int4_bac", "w4a8"
print(json.dumps([count_step(tour_steps.dblstm(quantization=x, **sizes)) for x in names]))
"""

pytestmark = [
    pytest.mark.checkout,
    pytest.mark.release,
    pytest.mark.skipif(not PLUGIN.exists(), reason="needs the CUDA plugin: `make accelerators`"),
]


def test_quantized_steps_cost_about_what_the_float_step_does():
    # With the compiler's settings of a user, not those of the tests.
    variables = {name: x for name, x in os.environ.items() if not name.startswith(("JAX_", "XLA_"))}
    variables["PYTHONPATH"] = str(PLUGIN)
    printed = subprocess.check_output([sys.executable, "-c", COUNT], env=variables, timeout=900)
    print(printed)
    in_float, by_policy, traced = json.loads(printed)

    def count_further_launches(step):  # for each frame and layer, with those outside the loops
        return (step["launches"] - in_float["launches"]) / (3 * FRAMES)

    assert count_further_launches(by_policy) < 1.5
    # One kernel smooths, rotates, measures and rounds a frame's inputs. A second would exceed this.
    assert count_further_launches(traced) < 2.5
    assert by_policy["roofline_ms"] < 1.1 * in_float["roofline_ms"]
    assert traced["roofline_ms"] < 1.15 * in_float["roofline_ms"]
