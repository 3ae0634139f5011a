import os
import subprocess
import sys
from pathlib import Path

import jax
import jax.numpy as jnp
import pytest

from gossamer.benchmarks import _programs
from gossamer.benchmarks._programs.program import Budget, Program
from gossamer.benchmarks.devices import compile_ahead
from gossamer.core.jax_tools.accelerators import precise

pytestmark = pytest.mark.checkout

PLUGIN = Path(__file__).parents[3] / ".venv/cuda"  # which `make test-release` installs on Linux
JOBS = {field.__name__.rpartition(".")[2]: [*field.PROGRAMS] for field in _programs._FIELDS}
JOBS["at_scale"] = [*compile_ahead.AT_SCALE, "--learners", "256"]


def check(function, **promises):
    program = Program(function, lambda key: (jnp.eye(3),), **promises)
    return compile_ahead.check(program, jax.devices()[:1], compiles=False)


@pytest.mark.slow
def test_a_promise_of_precision_must_be_named():
    check(lambda x: x @ x)
    check(precise(lambda x: x @ x), is_precise=True)
    with pytest.raises(ValueError, match="1 products name no precision"):
        check(lambda x: x @ x, is_precise=True)


@pytest.mark.slow
def test_a_budget_is_held():
    text = "{\n %a = f32[] copy(%x)\n}\nENTRY {\n %b = f32[] fusion(%x)\n %c = f32[] copy(%b)"
    compile_ahead.check_budget(Budget(2, 100), text, 100)
    for budget in (Budget(1, 100), Budget(2, 99)):
        with pytest.raises(ValueError, match="2 kernels and 100 temporary bytes exceed"):
            compile_ahead.check_budget(budget, text, 100)
    with pytest.raises(ValueError, match="no Pallas kernel"):
        check(lambda x: x @ x, budget=Budget(2, 100))


def test_an_operation_that_tpus_lack_is_found():
    with pytest.raises(NotImplementedError, match="eig"):
        check(jnp.linalg.eigvals)


@pytest.mark.release
@pytest.mark.skipif(not PLUGIN.exists(), reason="needs JAX's CUDA plugin, see `make accelerators`")
@pytest.mark.parametrize("job", JOBS)
def test_programs_compile_for_an_h100_and_lower_for_tpus(job):
    # With the compiler's settings of a user, not those of the tests.
    variables = {name: x for name, x in os.environ.items() if not name.startswith(("JAX_", "XLA_"))}
    command = [sys.executable, compile_ahead.__file__, *JOBS[job]]
    variables["PYTHONPATH"] = str(PLUGIN)
    done = subprocess.run(command, env=variables, capture_output=True, text=True)
    assert done.returncode == 0, done.stdout + done.stderr


ASSEMBLE = """
import sys, jax
from unittest import mock
from gossamer.benchmarks import _programs
from gossamer.benchmarks.analysis import gpus
from gossamer.benchmarks.devices import compile_ahead

jax.config.update("jax_platforms", "cpu")
(build,) = _programs.choose(["codes_by_32_rows"]).values()
capability = gpus.BY_NAME[sys.argv[1]].capability
# Without a device, Mosaic GPU would assume Hopper.
with mock.patch("jax.experimental.mosaic.gpu.utils._infer_arch", return_value=capability):
    compile_ahead.check(build(1), compile_ahead.find_gpus(1, sys.argv[1])[:1], compiles=True)
"""


@pytest.mark.release
@pytest.mark.skipif(not PLUGIN.exists(), reason="needs JAX's CUDA plugin, see `make accelerators`")
@pytest.mark.parametrize(("gpu", "target"), [("A100", "sm_80"), ("L4", "sm_89")])
def test_the_packed_matmuls_kernels_assemble_for_older_gpus(gpu, target, tmp_path):
    variables = {name: x for name, x in os.environ.items() if not name.startswith(("JAX_", "XLA_"))}
    variables |= {"PYTHONPATH": str(PLUGIN), "MOSAIC_GPU_DUMP_TO": str(tmp_path)}
    subprocess.run([sys.executable, "-c", ASSEMBLE, gpu], env=variables, check=True, timeout=900)
    reports = [path.read_text() for path in tmp_path.glob("*.ptxas")]
    assert len(reports) == 2  # One kernel quantizes the rows, and one multiplies.
    assert all(f"for '{target}'" in report for report in reports)
