"""Help, configurations and subpackages start without JAX and what only some commands need."""

import importlib
import re
import subprocess
import sys
from pathlib import Path

import pytest

HEAVY = ("jax", "numpy", "flax", "optax", "tensorflow_datasets", "matplotlib", "rich", "ray")


@pytest.mark.parametrize(
    "statement",
    [
        "import gossamer",
        *(f"import gossamer.{x}" for x in ("core", "speech", "vision", "language", "physics")),
        "from gossamer.cli.main import main; assert main(['--help']) == 0",
        "from gossamer.cli.main import main; assert main(['--version']) == 0",
        "from gossamer.cli.main import main; assert main(['no-such-command']) == 2",
        "from gossamer.speech import configs, language_model_run_config",
        "from gossamer.speech.hybrids import hybrid_config",
        "from gossamer.vision import run_config, study_config",
        "from gossamer.language import run_config",
        "from gossamer.language.translation import run_config",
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


FEW_PACKAGES = """
import importlib.machinery, importlib.metadata as installed, re, sys

def with_needs(name):
    needs = [line for line in installed.requires(name) or () if ";" not in line]
    names = (re.match(r"[\\w.-]+", line)[0] for line in needs)
    return {installed.distribution(name).name}.union(*map(with_needs, names))

present = set().union(*map(with_needs, sys.argv[1:]), {"gossamer"})
owners = installed.packages_distributions()
absent = {top for top, names in owners.items() if not present & {*names}}
find = importlib.machinery.PathFinder.find_spec
importlib.machinery.PathFinder.find_spec = lambda name, *rest: (
    None if name in absent else find(name, *rest)
)
assert not importlib.util.find_spec("flax")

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
"""


@pytest.mark.checkout
def test_transforms_and_quantize_need_the_few_packages_of_the_manual(tmp_path):
    manual = (Path(__file__).parents[1] / "BUILD.md").read_text(encoding="utf-8")
    (packages,) = re.findall(r"pip install (jax optax .*)\n *pip install --no-deps", manual)
    command = [sys.executable, "-c", FEW_PACKAGES, *packages.split()]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True)
    assert done.stdout == "16.0\n", done.stderr
