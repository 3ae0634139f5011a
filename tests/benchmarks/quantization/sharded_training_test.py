"""Compiled for H100s, quantization-aware training has about the float step's memory and traffic."""

import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[3]
PLUGIN = ROOT / ".venv/cuda"  # which `make test-release` installs on Linux
FLOAT32_SHARD_GB = {"1B": 0.54, "8B": 4.03}  # an eighth of the weights
# With tensor parallelism, three of a layer's five all-reduces have exact int32 sums, at twice the
# bytes. The job with experts has that in its attention, for which the manual gives up to 1.25.
MAX_TRAFFIC = {("tensor", "w4a8"): 8 / 5, ("experts", "w4a8"): 1.3}
LINE = re.compile(r"(\w+): memory ([\d.]+) GB .* sent ([\d.]+) GB")

pytestmark = [
    pytest.mark.checkout,
    pytest.mark.release,
    pytest.mark.skipif(not PLUGIN.exists(), reason="needs the CUDA plugin: `make accelerators`"),
]


@pytest.mark.parametrize("axes", ["auto", "explicit"])
@pytest.mark.parametrize("job", ["fsdp", "tensor", "experts", "lora"])
@pytest.mark.parametrize("size", ["1B", pytest.param("8B", marks=pytest.mark.on_demand)])
def test_memory_and_traffic_are_near_those_of_float(size, job, axes):
    # With the compiler's settings of a user, not those of the tests.
    variables = {name: x for name, x in os.environ.items() if not name.startswith(("JAX_", "XLA_"))}
    variables["PYTHONPATH"] = str(PLUGIN)
    methods = ["w4a8", "q4_0", *(["straight_through"] if job == "fsdp" else [])]
    options = [f"--size={size}", f"--jobs={job}", f"--axes={axes}", "--methods", *methods]
    command = [sys.executable, "benchmarks/quantization/sharded_training.py", *options]
    printed = subprocess.check_output(command, env=variables, cwd=ROOT, text=True)
    print(printed)

    costs = {name: (float(memory), float(sent)) for name, memory, sent in LINE.findall(printed)}
    float_memory, float_sent = costs["float"]
    for method in methods:
        memory, sent = costs[method]
        copy = FLOAT32_SHARD_GB[size] if method == "straight_through" else 0
        assert memory - copy <= (1.3 if job == "lora" else 1.15) * float_memory, method
        assert sent <= MAX_TRAFFIC.get((job, method), 1.1) * float_sent, method
