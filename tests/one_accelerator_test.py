"""The programs that users run first train on a single accelerator, and compile for real ones."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from . import guides_test, notebooks_test, speech_system_test, tour_test

pytestmark = [pytest.mark.checkout, pytest.mark.release]

ROOT = Path(__file__).parents[1]
PLUGIN = ROOT / ".venv/cuda"  # which `make test-release` installs on Linux
QUICKSTART = (ROOT / "cli/_quickstart/training.py").read_text(encoding="utf-8")
NOTEBOOK = notebooks_test.read_code(ROOT / "notebooks/first_steps.ipynb")
# Each program with the number of its training steps. Fewer steps change nothing in them.
PROGRAMS = {
    "quickstart": (tour_test.replace_once(QUICKSTART, "= 400, 128", "= 2, 128"), 4),
    "notebook": (tour_test.replace_once(NOTEBOOK, "STEPS = 420", "STEPS = 2"), 6),
    "tour": (tour_test.LOOP + tour_test.DATASET + tour_test.RESNET, 1),
    "speech": (speech_system_test.SOURCE, 4),
}


@pytest.mark.on_demand
@pytest.mark.skipif(not PLUGIN.exists(), reason="needs JAX's CUDA plugin, see `make accelerators`")
@pytest.mark.parametrize("target", ["H100", "T4", "TPU"])
@pytest.mark.parametrize("name", PROGRAMS)
def test_the_steps_compile_for_one_accelerator(name, target, tmp_path):
    program, num_steps = PROGRAMS[name]
    (tmp_path / "program.py").write_text(program, encoding="utf-8")
    speech_system_test.write_digits(tmp_path / "digits.tsv", speech_system_test.DIGITS)
    options = ["--data", "digits.tsv", "--steps", "200"] if name == "speech" else []
    # With the compiler's settings of a user, not those of the tests.
    variables = {key: x for key, x in os.environ.items() if not key.startswith(("JAX_", "XLA_"))}
    variables |= {"PYTHONPATH": str(PLUGIN), "MPLBACKEND": "agg"}
    command = [
        sys.executable,
        ROOT / "tests/first_steps_on_gpus.py",
        target,
        "program.py",
        *options,
    ]
    done = subprocess.run(command, cwd=tmp_path, env=variables, capture_output=True, text=True)
    assert done.returncode == 0, done.stderr
    assert done.stdout.count(f"STEP for {target}") == num_steps


def test_the_quickstart_stays_on_a_single_accelerator(tmp_path):
    program = PROGRAMS["quickstart"][0].partition('if __name__ == "__main__"')[0]
    program = program.replace("jax.device_get(weights)", "check_devices(weights)")
    check = """
def check_devices(weights):
    assert jax.tree.leaves(weights)[0].devices() == set(jax.devices("other"))
    return weights

_, curve, sent_bytes = train(Perceptron(), list_methods()[1], print)
assert curve and round(sent_bytes) == 8456  # as the README says of four separate nodes
"""
    done = guides_test.run(program + check, 1, tmp_path)
    assert done.returncode == 0, done.stderr
    assert "simulated on the CPU" not in done.stderr
