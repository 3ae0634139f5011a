"""XLA's program for H100s has few launches for each array of the tour's optimizer."""

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest

PLUGIN = Path(__file__).parents[3] / ".venv/cuda"  # which `make test-release` installs on Linux
COUNT = """
import json
import jax
from gossamer.benchmarks._harness import tour_steps
from gossamer.benchmarks._gpu.counts import count_step

jax.config.update("jax_platforms", "cpu")
workload = tour_steps.transformer("small", vocabulary=1000)
figures = count_step(workload, tour_steps.three_transforms, only_optimizer=True)
print(json.dumps(figures | {"arrays": len(jax.tree.leaves(workload.variables))}))
"""


@pytest.mark.release
@pytest.mark.checkout
@pytest.mark.skipif(not PLUGIN.exists(), reason="needs JAX's CUDA plugin, see `make accelerators`")
def test_the_three_transforms_keep_their_budget_of_launches():
    # With the compiler's settings of a user, not those of the tests.
    variables = {name: x for name, x in os.environ.items() if not name.startswith(("JAX_", "XLA_"))}
    variables["PYTHONPATH"] = str(PLUGIN)
    output = subprocess.check_output([sys.executable, "-c", COUNT], env=variables, timeout=1800)
    figures = json.loads(output)
    # An array has up to five results to write. Array by array, each would take about 17 launches.
    assert figures["launches"] <= 5 * figures["arrays"] + 60
    assert figures["conditionals"] == 0
    assert figures["collectives"] <= 12
