"""Help, configurations and subpackages start without JAX and what only some commands need."""

import importlib
import subprocess
import sys
import tomllib
from pathlib import Path

import pytest

HEAVY = ("jax", "numpy", "flax", "optax", "tensorflow_datasets", "matplotlib", "rich", "ray")


@pytest.mark.slow
@pytest.mark.parametrize(
    "statement",
    [
        "import gossamer",
        *(f"import gossamer.{x}" for x in ("core", "speech", "vision", "language", "physics")),
        "from gossamer.cli.main import main; assert main(['--help']) == 0",
        "from gossamer.cli.main import main; assert main(['--version']) == 0",
        "from gossamer.cli.main import main; assert main(['no-such-command']) == 2",
        "from gossamer.speech.config import hybrid, language_model_run, presets",
        "from gossamer.vision import config, study_config",
        "from gossamer.language import config",
        "from gossamer.language.translation import config",
    ],
)
def test_nothing_heavy_is_imported(statement):
    check = f"import sys; print(sorted(set({HEAVY}) & set(sys.modules)), file=sys.stderr)"
    code = f"{statement}; {check}"
    done = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True)
    assert done.returncode == 0, done.stderr
    assert done.stderr.splitlines()[-1] == "[]"


@pytest.mark.parametrize("package", ["", ".speech", ".vision", ".language", ".physics"])
def test_each_name_that_a_package_offers_is_there(package):
    module = importlib.import_module(f"gossamer{package}")
    assert len(module.__all__) > 2
    for name in module.__all__:
        assert getattr(module, name).__name__.rpartition(".")[2] == name


PYPROJECT = Path(__file__).parents[1] / "pyproject.toml"
# Hides all packages but the required ones and their dependencies, and what Python lacks on Windows.
ONLY_REQUIRED = """
import importlib.machinery, importlib.metadata as installed, importlib.util, signal, subprocess, sys
from packaging.requirements import Requirement

def with_needs(lines):
    names = set()
    for requirement in map(Requirement, lines):
        if requirement.marker is None or requirement.marker.evaluate({"extra": ""}):
            package = installed.distribution(requirement.name)
            names |= {package.name} | with_needs(package.requires or ())
    return names

present = with_needs(sys.argv[1:]) | {"gossamer"}
owners = installed.packages_distributions()
absent = {top for top, names in owners.items() if not present & {*names}}
find = importlib.machinery.PathFinder.find_spec
importlib.machinery.PathFinder.find_spec = lambda name, *rest: (
    None if name in absent else find(name, *rest)
)
assert not importlib.util.find_spec("flax")
sys.modules |= dict.fromkeys(["fcntl", "resource"])
del signal.SIGPIPE
"""
TRANSCRIBE = """
import gossamer.speech.whisper.recognizer, gossamer.speech.parakeet.recognizer, huggingface_hub
from gossamer.core.quantization import quantize_pretrained
from gossamer.cli.main import main
assert main(["transcribe", "--example"]) == 0
assert main(["evaluate", "hybrid"]) == 2
"""
TRANSFORMS = """
import jax, jax.numpy as jnp, optax
from gossamer.core import gossip, learners
from gossamer.core.gossip import bias_correction, local_sgd, push_sum, topology
from gossamer.core.gradient_compression import compressed_gossip, low_rank, sign, sparsification
from gossamer.core.quantization import Policy, load, max_abs, quantize, save

params, x = {"kernel": jnp.ones((16, 4))}, jnp.ones((2, 16))
for optimizer in (gossip.dpsgd(optax.sgd(0.1), topology.ring(4)), sparsification.scalecom(4)):
    state = learners.replicate((params, optimizer.init(params), params), 4)
    jax.jit(jax.vmap(optimizer.update, axis_name="learner"))(*state)
network = quantize(lambda params, x: x @ params["kernel"], Policy(((".*", max_abs(4)),)))
clips = network.init(params, x)
save("network.safetensors", network.deploy(params, clips, x), clips)
print(round(float(network.apply(*load("network.safetensors", params), x).mean()), 3))

from gossamer import across_nodes, load_pretrained, low_rank_adamw, pack_model, per_node
apply = lambda params, x: x @ params["kernel"]
pack_model(network, params, clips).save("packed.safetensors")
loaded = load_pretrained("packed.safetensors", apply)
assert jnp.allclose(loaded.apply(loaded.params, x), 16, rtol=0.01)
"""


def requirements_of(group: str) -> list[str]:
    """The requirements of a dependency group, with those of the groups that it includes."""
    requirements = []
    for entry in tomllib.loads(PYPROJECT.read_text())["dependency-groups"][group]:
        is_group = isinstance(entry, dict)
        requirements += requirements_of(entry["include-group"]) if is_group else [entry]
    return requirements


def run_with_group(group: str, code: str, folder: Path) -> subprocess.CompletedProcess[str]:
    command = [sys.executable, "-c", ONLY_REQUIRED + code, *requirements_of(group)]
    return subprocess.run(command, cwd=folder, capture_output=True, text=True)


@pytest.mark.checkout
def test_the_groups_repeat_dependencies_with_their_bounds_and_markers():
    dependencies = tomllib.loads(PYPROJECT.read_text())["project"]["dependencies"]
    assert set(requirements_of("transcribe")) < set(dependencies)


@pytest.mark.slow
@pytest.mark.checkout
def test_transforms_and_quantize_need_their_group_alone(tmp_path):
    done = run_with_group("transforms", TRANSFORMS, tmp_path)
    assert done.stdout == "16.0\n", done.stderr


@pytest.mark.slow
@pytest.mark.checkout
def test_transcribing_needs_its_group_alone_and_other_commands_say_what_they_miss(tmp_path):
    done = run_with_group("transcribe", TRANSCRIBE, tmp_path)
    assert done.returncode == 0, done.stderr
    assert "please enter your password" in done.stdout
    assert "gossamer: this command needs " in done.stderr
