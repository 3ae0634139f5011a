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
