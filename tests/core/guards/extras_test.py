"""A package of an extra is imported only where its absence gives the command to run."""

import ast
import importlib.metadata
import shlex
import sys
import tomllib
from pathlib import Path

import pytest
from packaging.requirements import Requirement
from packaging.utils import canonicalize_name
from packaging.version import Version

import gossamer
from gossamer.cli import _messages
from gossamer.core.guards import extras

ROOT = Path(__file__).parents[3]
SOURCES = (
    "cli",
    "core",
    "language",
    "papers",
    "physics",
    "speech",
    "standalone",
    "testing",
    "vision",
)
# Packages that jax, optax and orbax require, and the one of users who take the fixtures.
IMPLIED = {"jaxlib", "absl-py", "pytest"}
# Imports that do without a package, or that come after a call of `extras.require`.
UNGUARDED = {
    ("core/kernels/blas.py", "threadpoolctl"),
    ("core/runs/checksums.py", "google_crc32c"),
    ("core/training/_ray_policies.py", "ray"),
    ("core/training/_ray_train.py", "ray"),
    ("speech/audio/files/blocks.py", "soxr"),
    ("vision/cropping.py", "cykooz_resizer"),
}


def import_absent():
    with extras.needed("speech"):
        importlib.import_module("absent_package.part")


def test_a_checkout_is_installed_again_with_the_extra(tmp_path, monkeypatch):
    checkout = tmp_path / "my code"
    (checkout / "cli").mkdir(parents=True)
    (checkout / "pyproject.toml").touch()
    monkeypatch.setattr(extras, "_ROOT", checkout)
    with pytest.raises(ModuleNotFoundError, match=r"^this needs absent_package, .*$") as caught:
        import_absent()
    command = shlex.split(str(caught.value).partition("run: ")[2])
    assert command == [sys.executable, "-m", "pip", "install", "-e", f"{checkout}[speech]"]
    assert _messages.describe(caught.value) == str(caught.value)


def test_an_installed_gossamer_is_asked_for_by_its_version(tmp_path, monkeypatch):
    (tmp_path / "cli").mkdir()
    monkeypatch.setattr(extras, "_ROOT", tmp_path)
    with pytest.raises(ModuleNotFoundError) as caught:
        extras.require("ray", "json", "absent_package")
    assert str(caught.value).endswith(f"pip install 'gossamer[ray]=={gossamer.__version__}'")


def test_an_export_names_no_extra(tmp_path, monkeypatch):
    monkeypatch.setattr(extras, "_ROOT", tmp_path)
    with pytest.raises(ModuleNotFoundError, match="No module named 'absent_package'"):
        import_absent()


def test_a_module_that_an_installed_package_lacks_is_not_blamed_on_the_extra():
    with pytest.raises(ModuleNotFoundError, match=r"No module named 'json\.nothing'"):
        extras.import_module("json.nothing", "speech")


def test_a_system_without_a_wheel_is_told_so(monkeypatch):
    monkeypatch.setattr(sys, "platform", "win32")
    message = extras.describe("array_record", "speech")
    assert "no wheel for Windows; use Linux" in message
    assert "pip" not in message
    assert "pip install" in extras.describe("grain", "speech")


@pytest.mark.checkout
@pytest.mark.parametrize("minor", [13, 14, 15])
def test_pip_is_advised_only_where_it_installs_the_package(minor, declared, monkeypatch):
    system = {"python_version": f"3.{minor}", "sys_platform": "linux"}
    # The other markers choose between two packages, or mark one that only saves time.
    names = "array-record", "grain", "kaldialign", "onnxruntime", "tensorflow-datasets", "soundfile"
    requirements = {requirement.name: requirement for requirement in declared["all"]}
    for name in names:
        with monkeypatch.context() as patch:
            patch.setattr(sys, "version_info", (3, minor, 0))
            patch.setattr(sys, "platform", "linux")
            message = extras.describe(name.replace("-", "_"), "all")
        marker = requirements[name].marker
        is_installed = marker is None or marker.evaluate(system)
        assert ("pip install" in message) == is_installed, name
        assert ("use Python 3.14" in message) != is_installed, name


@pytest.fixture(scope="module")
def declared():
    """The requirements of each extra, with those that it includes; under None, the required."""
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
    lists = project["optional-dependencies"] | {None: project["dependencies"]}

    def expand(extra):
        for requirement in map(Requirement, lists[extra]):
            if requirement.name == "gossamer":
                for included in requirement.extras:
                    yield from expand(included)
            else:
                yield requirement

    return {extra: list(expand(extra)) for extra in lists}


def find_imports(node, extra=None):
    """Yields each package that is imported when the code runs, and the extra named around it."""
    if isinstance(node, ast.If) and ast.unparse(node.test) == "TYPE_CHECKING":
        return
    if isinstance(node, ast.With):
        for call in (item.context_expr for item in node.items):
            if ast.unparse(call).startswith("extras.needed("):
                extra = call.args[0].value
    if isinstance(node, ast.Import):
        yield from ((alias.name.partition(".")[0], extra) for alias in node.names)
    elif isinstance(node, ast.ImportFrom) and not node.level:
        yield node.module.partition(".")[0], extra
    for child in ast.iter_child_nodes(node):
        yield from find_imports(child, extra)


@pytest.mark.slow
@pytest.mark.checkout
def test_each_import_is_required_or_names_an_extra_that_has_it(declared):
    owners = importlib.metadata.packages_distributions()
    faults = []
    for path in (path for folder in SOURCES for path in (ROOT / folder).rglob("*.py")):
        file = path.relative_to(ROOT).as_posix()
        for module, extra in find_imports(ast.parse(path.read_bytes())):
            if module in {*sys.stdlib_module_names, "gossamer"} or (file, module) in UNGUARDED:
                continue
            installed = {canonicalize_name(x.name) for x in declared[None] + declared[extra]}
            if not (installed | IMPLIED) & set(map(canonicalize_name, owners[module])):
                faults.append(f"{file}: {module}")
    assert faults == []


@pytest.mark.checkout
def test_extras_that_share_a_package_ask_for_the_same_versions(declared):
    names = [requirement.name for requirement in set(declared["all"])]
    assert len(names) == len(set(names))


@pytest.mark.checkout
@pytest.mark.parametrize(
    ("package", "last_without"),
    [
        ("safetensors", "0.5.3"),  # `offset_keys`
        ("pillow", "11.2.1"),  # wheels that read AVIF
        ("huggingface-hub", "0.33.5"),  # the command `hf`, which our messages name
    ],
)
def test_bounds_exclude_releases_that_lack_what_we_use(declared, package, last_without):
    (requirement,) = {x for x in declared[None] + declared["all"] if x.name == package}
    assert Version(last_without) not in requirement.specifier
