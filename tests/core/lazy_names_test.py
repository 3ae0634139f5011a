"""What `gossamer.core` holds is imported at its first use."""

import subprocess
import sys

import pytest

PROGRAM = """
import sys
import gossamer

assert "gossamer.core.gossip" not in sys.modules
assert gossamer.core.gossip.__name__ == "gossamer.core.gossip"
assert "jax" not in sys.modules
assert gossamer.core.gossip.unroll.unroll.__name__ == "unroll"
assert not hasattr(gossamer.core, "no_such_package")
"""


@pytest.mark.release
def test_subpackages_load_at_their_first_use():
    run = subprocess.run([sys.executable, "-c", PROGRAM], capture_output=True, text=True)
    assert run.returncode == 0, run.stderr


LATE_IMPORTS = """
import gossamer, jax

gossamer.sparse_adamw, gossamer.straight_through
step = jax.jit(lambda x: x + 1)
step(1.0)
gossamer.parallelize, gossamer.measure_traffic
import gossamer.core.quantization._tracing.call
step(1.0)
assert step._cache_size() == 1
"""


@pytest.mark.release
def test_what_loads_after_the_transforms_makes_no_step_compile_again():
    run = subprocess.run([sys.executable, "-c", LATE_IMPORTS], capture_output=True, text=True)
    assert run.returncode == 0, run.stderr
