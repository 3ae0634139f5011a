"""The root of the repository is the package: what must ship does, and nothing else does."""

import os
import re
import shutil
import subprocess
import sys
import tomllib
import zipfile
from pathlib import Path

import pytest

pytestmark = pytest.mark.checkout

ROOT = Path(__file__).parents[1]
SETUPTOOLS = tomllib.loads((ROOT / "pyproject.toml").read_text())["tool"]["setuptools"]
NOT_SHIPPED = {
    "benchmarks",
    "build",
    "dist",
    "docs",
    "examples",
    "notebooks",
    "runs",
    "tests",
    "tools",
}
DATA_GLOBS = [(name, glob) for name, globs in SETUPTOOLS["package-data"].items() for glob in globs]


def folder(package: str) -> Path:
    """Where a package lives: gossamer.speech is speech/."""
    return ROOT.joinpath(*package.split(".")[1:])


def shipped_folders() -> list[Path]:
    """Folders of the package: those at the top, and the released tools of benchmarks."""
    top = [
        path
        for path in ROOT.iterdir()
        if path.is_dir()
        and path.name not in NOT_SHIPPED
        and not path.name.startswith((".", "__"))
        and path.suffix != ".egg-info"
    ]
    return [*top, ROOT / "benchmarks" / "analysis"]


def shipped_files() -> set[str]:
    """Every file the wheel must hold, below gossamer/."""
    paths = [ROOT / "__init__.py", ROOT / "__init__.pyi", ROOT / "py.typed"]
    for top in shipped_folders():
        paths += [path for path in top.rglob("*") if path.is_file()]
    return {
        f"gossamer/{path.relative_to(ROOT).as_posix()}"
        for path in paths
        if "__pycache__" not in path.parts
    }


def test_one_python_file_at_the_root():
    assert [path.name for path in ROOT.glob("*.py")] == ["__init__.py"]


def test_continuous_integration_names_tests_that_exist():
    scripts = "\n".join(script.read_text() for script in (ROOT / ".ci").iterdir())
    named = re.findall(r"tests/[\w/.]*\w", scripts)
    assert named
    assert [path for path in named if not (ROOT / path).exists()] == []


@pytest.mark.slow
def test_root_imports_two_small_modules_alone():
    code = "import sys, gossamer; print(*(name for name in sys.modules if 'gossamer.' in name))"
    run = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=True)
    assert sorted(run.stdout.split()) == [
        "gossamer.core",
        "gossamer.core.guards",
        "gossamer.core.guards.installation",
    ]


def test_every_folder_of_code_is_a_listed_package():
    folders = {ROOT} | {path.parent for top in shipped_folders() for path in top.rglob("*.py")}
    assert {folder(package) for package in SETUPTOOLS["packages"]} == folders
    assert not [path for path in folders if not (path / "__init__.py").exists()]


@pytest.mark.slow
@pytest.mark.parametrize(("package", "glob"), [x for x in DATA_GLOBS if x[1] != "*.so"])
def test_every_data_pattern_matches_a_file(package, glob):
    assert next(folder(package).glob(glob), None) is not None


def test_the_license_expression_is_that_of_the_code_and_of_all_notices():
    expression = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]["license"]
    notices = re.findall(r"^SPDX: +(.*)", (ROOT / "NOTICE").read_text(encoding="utf-8"), re.M)
    assert set(expression.split(" AND ")) == set(" AND ".join(notices).split(" AND "))


@pytest.mark.release
def test_wheel_holds_every_file_and_no_other(tmp_path):
    source = tmp_path / "source"
    (source / "benchmarks").mkdir(parents=True)
    for path in [*ROOT.glob("*.py"), *ROOT.glob("*.pyi"), *ROOT.glob("*.md"), *shipped_folders()]:
        copy = shutil.copytree if path.is_dir() else shutil.copy
        copy(path, source / path.relative_to(ROOT))
    for name in ["pyproject.toml", "py.typed", "LICENSE", "NOTICE"]:
        shutil.copy(ROOT / name, source)
    shutil.copytree(ROOT / "tools", source / "tools")
    compiler = tmp_path / "compiler"  # which makes its last argument an empty file
    compiler.write_text('#!/bin/sh\nfor last; do :; done\n: >"$last"')
    compiler.chmod(0o755)
    options = ["--wheel", "--no-isolation", "--skip-dependency-check", "--outdir", tmp_path]
    options += ["--config-setting", "kernels=all"]  # among which are those of this checkout
    subprocess.run(
        [sys.executable, "-m", "build", *options, source],
        check=True,
        capture_output=True,
        env=os.environ | {"CXX": os.fspath(compiler)},
    )
    (wheel,) = tmp_path.glob("*.whl")
    names = zipfile.ZipFile(wheel).namelist()
    libraries = {f"gossamer/{path.relative_to(source)}" for path in source.glob("core/**/*.so")}
    assert {"_calls", "_plain"} <= {Path(name).stem for name in libraries}
    assert {name for name in names if name.startswith("gossamer/")} == shipped_files() | libraries
    others = {name.split("/", 1)[1] for name in names if not name.startswith("gossamer/")}
    assert {"licenses/LICENSE", "licenses/NOTICE", "entry_points.txt"} <= others
    assert not {name for name in names if not name.startswith(("gossamer/", "gossamer-"))}
