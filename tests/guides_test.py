"""The first program of each guide runs in a new process, with one accelerator, four, or none.

A second CPU client stands in for them. As with a GPU, it is the default back end, and the number
of simulated CPU devices does not change it.
"""

import ast
import contextlib
import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

from gossamer.core.models import hub

pytestmark = pytest.mark.checkout

ROOT = Path(__file__).parents[1]
STAND_IN = """
from jax._src import xla_bridge
from jaxlib import xla_client
xla_bridge.register_backend_factory("other", lambda: xla_client.make_cpu_client(num_devices={}))
"""
PROGRAMS = {
    page.name: block[1]
    for page in [ROOT / "README.md", *sorted((ROOT / "docs").glob("*.md"))]
    if (block := re.search(r"^```python\n(.*?)^```", page.read_text("utf-8"), re.M | re.S))
}


def cases():
    for page, program in PROGRAMS.items():
        counts_devices = re.search(r"mesh|devices|parallelize", program)
        for accelerators in (0, 1, 4) if counts_devices else (1,):
            is_sample = (page, accelerators) == ("gossip.md", 1)
            tier = pytest.mark.slow if is_sample else pytest.mark.release
            yield pytest.param(page, accelerators, marks=tier)


def run(program, accelerators, folder, platforms="other,cpu"):
    script = folder / "program.py"
    script.write_text(STAND_IN.format(accelerators) + program, encoding="utf-8")
    variables = os.environ | {"JAX_PLATFORMS": platforms if accelerators else "cpu"}
    variables.pop("JAX_NUM_CPU_DEVICES", None)
    command = [sys.executable, script]
    return subprocess.run(command, cwd=folder, env=variables, capture_output=True, text=True)


@pytest.mark.parametrize(("page", "accelerators"), list(cases()))
def test_the_first_program_runs(page, accelerators, tmp_path, needs_hub, request):
    program = PROGRAMS[page]
    for name in re.findall(r'"((?:openai|distilbert)/[\w.-]+)"', program):
        with needs_hub():
            hub.download(name, "model.safetensors")
    if accelerators:
        program += f"import jax; assert jax.device_count() == {accelerators}\n"
    has_peers = "gossamer.join(" in program
    with request.getfixturevalue("ray_head")() if has_peers else contextlib.nullcontext():
        done = run(program, accelerators, tmp_path)
    assert done.returncode == 0, done.stderr


@pytest.mark.release
def test_a_mesh_takes_the_accelerators_and_says_how_to_simulate_more(tmp_path):
    program = """import gossamer, jax
assert {*gossamer.make_mesh((2, 2), ("a", "b")).devices.flat} == {*jax.devices("other")}
gossamer.make_mesh((2, 4), ("a", "b"))"""
    said = run(program, 4, tmp_path, platforms="other").stderr
    assert said.endswith("start Python with JAX_PLATFORMS=other,cpu.\n")


def with_long_loops(program):
    """Makes each loop that calls a training step run 1,000 times, on two cores."""
    tree, num_loops = ast.parse(program), 0
    for node in ast.walk(tree):
        if isinstance(node, ast.For) and "step(" in ast.unparse(node.body):
            repeated = f"itertools.islice(itertools.cycle({ast.unparse(node.iter)}), 1000)"
            node.iter, num_loops = ast.parse(repeated, mode="eval").body, num_loops + 1
    assert num_loops
    on_two_cores = "os.sched_setaffinity(0, sorted(os.sched_getaffinity(0))[:2])"
    return f"import itertools, os\n{on_two_cores}\n{ast.unparse(tree)}"


LOOPS = {
    f"{page.name}-{number}": block
    for page in [ROOT / "README.md", *sorted((ROOT / "docs").glob("*.md"))]
    for number, block in enumerate(
        re.findall(r"^```python\n(.*?)^```", page.read_text("utf-8"), re.M | re.S)
    )
    if re.search(r"make_mesh\(|parallelize\(", block) and re.search(r"^ *for .*:$", block, re.M)
}


def test_no_guide_waits_for_its_steps():
    assert len(LOOPS) >= 7
    pages = [ROOT / "README.md", *(ROOT / "docs").glob("*.md")]
    assert [page.name for page in pages if "block_until_ready(" in page.read_text("utf-8")] == []


@pytest.mark.release
@pytest.mark.skipif(sys.platform != "linux", reason="It restricts the process to two cores.")
@pytest.mark.parametrize("name", LOOPS)
def test_a_loop_on_several_devices_runs_1000_steps(name, tmp_path, monkeypatch):
    for of_the_suite in "XLA_FLAGS", "JAX_DISABLE_MOST_OPTIMIZATIONS":
        monkeypatch.delenv(of_the_suite)
    program = with_long_loops(LOOPS[name])
    if name.startswith("two_machines"):  # which takes its length and devices from the environment
        monkeypatch.setenv("NUM_STEPS", "1000")
        program = "import gossamer; gossamer.testing.simulate_devices(4)\n" + program
    elif "make_mesh(" not in program:  # `parallelize` takes the devices that exist
        program = "import gossamer; gossamer.testing.simulate_devices(4)\n" + program
    done = run(program, 0, tmp_path)
    assert done.returncode == 0, done.stderr
