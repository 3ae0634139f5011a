"""Help and configurations start without JAX, and each extra suffices for what it is named for."""

import importlib
import re
import subprocess
import sys
import tomllib
from pathlib import Path

import pytest

HEAVY = ("jax", "numpy", "flax", "optax", "tensorflow_datasets", "matplotlib", "rich", "ray")


@pytest.mark.sampled(0, 1)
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
# Hides all packages but those in `sys.argv` and their dependencies.
ONLY_REQUIRED = """
import importlib.machinery, importlib.metadata as installed, importlib.util, signal, subprocess, sys
from packaging.requirements import Requirement

def with_needs(lines, extras=()):
    names = set()
    for requirement in map(Requirement, lines):
        marker = requirement.marker
        if marker is None or any(marker.evaluate({"extra": x}) for x in ("", *extras)):
            package = installed.distribution(requirement.name)
            if (key := (package.name, *sorted(requirement.extras))) not in seen:
                seen.add(key)
                names |= {package.name} | with_needs(package.requires or (), requirement.extras)
    return names

seen = set()
present = with_needs(sys.argv[1:]) | {"gossamer"}
owners = installed.packages_distributions()
absent = {top for top, names in owners.items() if not present & {*names}}
find = importlib.machinery.PathFinder.find_spec
importlib.machinery.PathFinder.find_spec = lambda name, *rest: (
    None if name in absent else find(name, *rest)
)
assert not importlib.util.find_spec("pytest")
"""
AS_ON_WINDOWS = """
sys.modules |= dict.fromkeys(["fcntl", "resource"])
del signal.SIGPIPE
"""
# Prints each public name of a package that cannot be had, with the extra that its error names.
PUBLIC_NAMES = """
import re
package = importlib.import_module("{}")
for name in package.__all__:
    try:
        getattr(package, name)
    except ModuleNotFoundError as error:
        print(name, re.search(r"pip install .*\\[(.+)\\]", str(error))[1])
"""
TRANSCRIBE = """
import huggingface_hub
import gossamer.speech.recognizers.parakeet.recognizer
import gossamer.speech.recognizers.whisper.recognizer
from gossamer.core.quantization import quantize_pretrained
from gossamer.cli.main import main
assert main(["transcribe", "--example"]) == 0
assert main(["serve"]) == 2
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


def run_with(extra: str | None, code: str, folder: Path) -> subprocess.CompletedProcess[str]:
    """Runs code as if only the required packages and those of one extra were installed."""
    project = tomllib.loads(PYPROJECT.read_text())["project"]
    requirements = project["dependencies"] + project["optional-dependencies"].get(extra, [])
    command = [sys.executable, "-c", ONLY_REQUIRED + code, *requirements]
    done = subprocess.run(command, cwd=folder, capture_output=True, text=True)
    assert done.returncode == 0, done.stderr
    return done


@pytest.mark.release
@pytest.mark.checkout
def test_transforms_and_quantize_need_no_extra(tmp_path):
    assert run_with(None, AS_ON_WINDOWS + TRANSFORMS, tmp_path).stdout == "16.0\n"


@pytest.mark.release
@pytest.mark.checkout
def test_without_extras_a_public_name_works_or_names_the_extra_of_its_field(tmp_path):
    packages = ["", ".physics", ".core.training", ".speech", ".language", ".vision"]
    code = "".join(PUBLIC_NAMES.format(f"gossamer{package}") for package in packages)
    missing = dict(line.split() for line in run_with(None, code, tmp_path).stdout.splitlines())
    assert missing["word_error_rate"] == "speech"
    assert missing["explain"] == "language"
    assert missing["evaluation_batches"] == "datasets"
    assert not {"Checkpointer", "create", "log_mel", "spec_augment", "ctc_loss"} & set(missing)
    assert not set(importlib.import_module("gossamer").__all__) & set(missing)


@pytest.mark.release
@pytest.mark.checkout
@pytest.mark.parametrize(
    ("extra", "package"), [("speech", "speech"), ("language", "language"), ("datasets", "vision")]
)
def test_one_extra_gives_all_public_names_of_a_field(extra, package, tmp_path):
    assert run_with(extra, PUBLIC_NAMES.format(f"gossamer.{package}"), tmp_path).stdout == ""


@pytest.mark.release
@pytest.mark.checkout
def test_transcribing_needs_its_extra_alone_and_other_commands_say_what_they_miss(tmp_path):
    done = run_with("speech", AS_ON_WINDOWS + TRANSCRIBE, tmp_path)
    assert "please enter your password" in done.stdout
    assert re.fullmatch(
        r"gossamer: this needs .* pip install .*\[serve\]'", done.stderr.splitlines()[-1]
    )
