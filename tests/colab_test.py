"""The notebooks' first cell installs a wheel over Colab's versions, and then the notebooks run.

They run on the CPU, and programs are compiled for a T4 by the plugin that the cell has installed.
"""

import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from .notebooks_test import FOLDER, NOTEBOOKS, assert_runs, provide_for, read_first_cell

pytestmark = [
    pytest.mark.checkout,
    pytest.mark.release,
    pytest.mark.on_demand,
    pytest.mark.skipif(sys.platform != "linux", reason="Colab's packages are those of Linux"),
]

ROOT = Path(__file__).parents[1]
PYTHON = "3.13"
VERSIONS = Path(__file__).with_name("colab_versions.txt")
MINIATURES = {  # replacements in the code of the notebooks that take long
    "check": {"gossamer check": "gossamer check quantize"},
    "explanation": {"steps=200": "steps=20", "test[:15]": "test[:1]"},
    "four_bits": {"join(texts)": "join(texts[:200])"},
    "images": {"steps=60": "steps=10", "linspace(-1, 1, 9)": "linspace(-1, 1, 2)"},
    "first_steps": {"STEPS = 420": "STEPS = 28"},
    "spins": {"measurements=200": "measurements=50", "steps=100": "steps=10"},
    "transducer": {"STEPS = 60": "STEPS = 2"},
    "whisper": {"steps=50": "steps=5", '== "test"]': '== "test"][:3]'},
}
T4_PROGRAMS = ("ring", "sparse_adamw", "power_sgd", "codes_of_policy", "codes_by_1_row")
FOR_A_T4 = """
import jax, jax.numpy as jnp
from jax.experimental import topologies
from gossamer.benchmarks.analysis.gpus import T4

config = T4.target_config()
gpus = topologies.get_topology_desc("", "cuda", target_config=config, topology="1x1x1").devices
sharding = jax.NamedSharding(jax.sharding.Mesh(gpus, "one"), jax.P())

def program(seed):  # of operations that a plugin of another release cannot compile
    q, r = jnp.linalg.qr(jax.random.normal(jax.random.key(seed), (8, 8)))
    return jnp.linalg.eigh(q), jnp.linalg.cholesky(r)

jax.jit(program).lower(jax.ShapeDtypeStruct((), "int32", sharding=sharding)).compile()
"""


def run(*command, **options):
    return subprocess.run(command, capture_output=True, text=True, **options)


def succeed(*command, **options):
    done = run(*command, **options)
    assert done.returncode == 0, done.stdout + done.stderr
    return done


def build_wheel(source, folder):
    """Packs a copy of the checkout with the kernels that it has, which take minutes to compile."""
    unneeded = {"build", "dist", "docs", "runs", "tests", *(x.name for x in ROOT.glob(".*"))}
    shutil.copytree(ROOT, source, ignore=lambda at, _: unneeded if Path(at) == ROOT else ())
    code = "import sys; from setuptools import build_meta; build_meta.build_wheel(sys.argv[1])"
    succeed(sys.executable, "-P", "-c", code, folder, cwd=source)


def install_colabs_versions(environment):
    """Of CUDA's libraries, gigabytes that only a GPU could use, pip gets the versions alone."""
    pins = [line for line in VERSIONS.read_text().splitlines() if not line.startswith("#")]
    compilers = ("nvidia-cuda-nvcc=", "nvidia-nvvm=")
    libraries = [x for x in pins if x.startswith("nvidia-") and not x.startswith(compilers)]
    # A mirror may lack a release, and then the one before it serves.
    packages = [pin.replace("==", "<=") for pin in pins if pin not in libraries]
    succeed(environment / "bin/python", ROOT / "tools/install.py", *packages)
    for pin in libraries:
        name, version = pin.replace("-", "_").split("==")
        about = environment / f"lib/python{PYTHON}/site-packages/{name}-{version}.dist-info"
        about.mkdir()
        (about / "METADATA").write_text(
            f"Metadata-Version: 2.1\nName: {name}\nVersion: {version}\n"
        )
        (about / "RECORD").write_text(f"{about.name}/METADATA,,\n{about.name}/RECORD,,\n")


def run_first_cell(path, python):
    folder_of_wheel = python.parents[2]
    said = succeed(python, "-c", read_first_cell(path), cwd=folder_of_wheel).stdout
    assert "Restart session" in said, said


def install_again(path, python):
    """Adds the extra that a notebook's first cell names."""
    succeed(python, "-m", "pip", "uninstall", "--yes", "gossamer", cwd=python.parent)
    run_first_cell(path, python)


def has_extra(path):
    return 'EXTRAS = "[' in read_first_cell(path)


@pytest.fixture(scope="module")
def python(tmp_path_factory):
    """The Python of a runtime in which the first cell has run."""
    found = run(sys.executable, ROOT / "tools/find_python.py", PYTHON)
    if found.returncode:
        pytest.skip(found.stderr.strip())
    folder = tmp_path_factory.mktemp("colab")
    python = folder / "env/bin/python"
    with pytest.MonkeyPatch.context() as patch:
        patch.delenv("PYTHONPATH", raising=False)
        patch.delenv("XLA_FLAGS")  # those of conftest.py are for the jax of this process
        patch.setenv("JAX_PLATFORMS", "cpu")
        patch.setenv("JAX_SKIP_CUDA_CONSTRAINTS_CHECK", "1")  # which would load the libraries
        patch.setenv("PIP_COMPILE", "0")  # bytecode of all modules takes a minute
        patch.setenv("GOSSAMER_CACHE", str(folder / "cache"))
        succeed(found.stdout.strip(), "-m", "venv", "--without-pip", folder / "env")
        install_colabs_versions(folder / "env")
        build_wheel(folder / "source", folder)
        run_first_cell(FOLDER / "check.ipynb", python)
        yield python


def test_the_plugin_fits(python, tmp_path):
    with_gpu = os.environ | {"JAX_PLATFORMS": ""}
    succeed(python, "-W", "error", "-c", "import gossamer", cwd=tmp_path, env=with_gpu)
    succeed(python, "-c", FOR_A_T4, cwd=tmp_path)


def test_colabs_numba_still_accepts_numpy(python, tmp_path):
    code = "import numba; assert numba.__version__ == '0.64.0' and numba.njit(lambda: 1)() == 1"
    succeed(python, "-c", code, cwd=tmp_path)


@pytest.mark.parametrize("path", NOTEBOOKS, ids=lambda path: path.stem)
def test_notebook_runs(path, python, tmp_path, request):
    if has_extra(path):
        install_again(path, python)
    provide_for(path, request)
    assert_runs(path, tmp_path, python, MINIATURES.get(path.stem))


def test_programs_compile_for_a_t4(python, tmp_path, monkeypatch):
    install_again(FOLDER / "transducer.ipynb", python)  # The programs include speech models.
    monkeypatch.setenv("GOSSAMER_BENCHMARKS", str(ROOT / "benchmarks"))
    script = ROOT / "benchmarks/devices/compile_ahead.py"
    succeed(python, script, "--gpu", "T4", *T4_PROGRAMS, cwd=tmp_path)
