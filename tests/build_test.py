"""The build asks for the compiler that it lacks, and compiles what is stale."""

import importlib
import os
import platform
import re
import sys
import tomllib
from pathlib import Path

import jaxlib
import pytest

from gossamer.core.kernels.cpp import library

pytestmark = pytest.mark.checkout

ROOT = Path(__file__).parents[1]


@pytest.fixture
def backend(monkeypatch, tmp_path):
    """The build backend, with an empty folder as the path."""
    monkeypatch.setattr(sys, "path", [os.fspath(ROOT / "tools"), *sys.path])
    monkeypatch.delitem(sys.modules, "distutils", raising=False)  # setuptools would warn of it
    module = importlib.import_module("build_backend")
    monkeypatch.setenv("PATH", os.fspath(tmp_path))
    monkeypatch.delenv("CXX", raising=False)
    return module


def write_program(path, text=""):
    path.write_text(f"#!/bin/sh\n{text}")
    path.chmod(0o755)


@pytest.mark.slow
@pytest.mark.skipif(sys.platform != "linux", reason="Zig builds the kernels on Linux only")
def test_zig_is_asked_for_without_a_compiler_and_for_a_manylinux_wheel(backend, tmp_path):
    with_zig = [*backend.HEADERS, backend.kernel_compilers.ZIG_REQUIREMENT]
    assert backend._kernel_requirements(None) == with_zig
    write_program(tmp_path / "g++")
    assert backend._kernel_requirements(None) == backend.HEADERS
    assert backend._kernel_requirements({"manylinux": "true"}) == with_zig


@pytest.mark.slow
@pytest.mark.skipif(sys.platform != "linux", reason="Zig builds the kernels on Linux only")
def test_a_manylinux_wheel_is_refused_if_one_library_fails(backend, tmp_path, monkeypatch):
    script = 'case "$*" in *-DFAST*) exit 1;; esac; for last; do :; done; : >"$last"'
    write_program(tmp_path / "zig", script)
    zig = backend.kernel_compilers.Compiler(["./zig"], {"fast": []}, "manylinux_2_17_x86_64")
    monkeypatch.setattr(backend.kernel_compilers, "zig_compiler", lambda: zig)
    native = tmp_path / "core/kernels"
    (native / "cpp").mkdir(parents=True)
    monkeypatch.chdir(tmp_path)
    with pytest.raises(RuntimeError, match="must hold all native kernels"):
        backend.build_wheel("dist", {"manylinux": "true"})
    assert {path.name for path in native.glob("_*")} == {"_calls.so", "_plain.so"}


def test_without_kernels_nothing_is_fetched_or_compiled(backend, tmp_path, monkeypatch):
    write_program(tmp_path / "g++", ": >compiled")
    earlier = [
        tmp_path / "core/kernels/_plain.so",
        tmp_path / "build/lib/gossamer/core/kernels/_a.so",
    ]
    for path in earlier:
        path.parent.mkdir(parents=True)
        path.touch()
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(backend.build_meta, "build_wheel", lambda folder, settings, _: settings)
    assert backend._kernel_requirements({"kernels": "none"}) == []
    assert "--plat-name" not in str(backend.build_wheel("dist", {"kernels": "none"}))
    assert [path for path in [*earlier, tmp_path / "compiled"] if path.exists()] == []
    with pytest.raises(ValueError, match="`kernels` must be native, all or none, got 'no'"):
        backend.build_wheel("dist", {"kernels": "no"})


@pytest.mark.slow
@pytest.mark.skipif(platform.machine() != "x86_64", reason="it names the sets of x86")
@pytest.mark.parametrize(
    ("settings", "native", "sets", "num_units"),
    [
        (None, "avx2 fma avx512f avx512bw", ["avx512"], 8),
        (None, "avx2 fma avxvnni", ["avxvnni"], 8),
        (None, "", library.SETS[:5], 8 + 3 + 8 + 3 + 2),  # the compiler cannot tell
        ({"kernels": "all"}, "avx2 fma", library.SETS[:5], 8 + 3 + 8 + 3 + 2),
    ],
)
def test_each_file_is_compiled_once_for_the_sets_that_are_wanted(
    settings, native, sets, num_units, backend, tmp_path, monkeypatch
):
    # This compiler defines a macro for each flag, and logs what it compiles.
    script = f"""for last; do :; done
    case "$*" in
      *-march=native*) for name in {native}; do echo "#define -m$name"; done;;
      *-dM*) for word; do case $word in -m*) echo "#define $word";; esac; done;;
      *stamp.cpp*|*-shared*) : >"$last";;
      *) echo "$@" >>log;;
    esac"""
    write_program(tmp_path / "g++", script)
    (tmp_path / "core/kernels/cpp").mkdir(parents=True)
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(backend.build_meta, "build_wheel", lambda *_: "")
    backend.build_wheel("dist", settings)
    built = {path.stem.removeprefix("_") for path in tmp_path.glob("core/kernels/_*")}
    assert built == {"calls", "plain", *sets}
    commands = [line.partition(" -o ")[0] for line in Path("log").read_text().splitlines()]
    assert len(commands) == len(set(commands)) == 1 + 8 + num_units


def test_a_wheel_has_every_set_that_can_be_loaded(backend):
    sets = backend.kernel_compilers.ZIG_INSTRUCTION_SETS
    assert (*reversed(sets["x86_64"]), *sets["aarch64"], "plain") == library.SETS


@pytest.mark.slow
def test_a_checkout_gets_the_best_set_that_an_old_compiler_builds(backend, tmp_path, monkeypatch):
    # It does not know the flag of one set, and fails to assemble another.
    script = """case "$*" in *-mnewest*|*-DNEW*) exit 1;; *-dM*) exit;; esac
    for last; do :; done; : >"$last"
    """
    write_program(tmp_path / "compiler", script)
    sets = {"oldest": [], "old": [], "new": [], "newest": ["-mnewest"]}
    native = tmp_path / "core/kernels"
    (native / "cpp").mkdir(parents=True)
    monkeypatch.chdir(tmp_path)
    compiler = backend.kernel_compilers.Compiler(["./compiler"], sets, "linux_x86_64")
    backend.build_kernels(compiler, everywhere=False)
    assert {path.name for path in native.glob("_*")} == {"_calls.so", "_plain.so", "_old.so"}


@pytest.mark.slow
def test_windows_builds_without_kernels(backend, tmp_path, monkeypatch):
    write_program(tmp_path / "g++")
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "platform", "win32")
    assert backend._kernel_requirements(None) == []
    assert not backend.build_kernels(backend._choose_compiler(None))


def test_the_build_takes_the_oldest_headers(backend):
    needed = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]["dependencies"]
    (oldest,) = re.findall(r"\bjax>=([\d.]+)", " ".join(needed))
    assert [f"jaxlib=={oldest}"] == backend.HEADERS


@pytest.mark.slow
def test_the_build_replaces_what_is_stale(backend, tmp_path, monkeypatch):
    # This compiler writes its options into an object; as a linker it joins objects, and logs.
    script = """for last; do :; done
    case $last in
      *.o) echo "$@" >"$last";;
      *) for word; do case $word in *.o) /bin/cat "$word";; esac; done >"$last"
         echo "$last" >>log;;
    esac"""
    write_program(tmp_path / "compiler", script)
    header = tmp_path / "jaxlib/include/xla/ffi/api/c_api.h"
    header.parent.mkdir(parents=True)
    native = tmp_path / "core/kernels"
    (native / "cpp").mkdir(parents=True)
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(jaxlib.__spec__, "origin", os.fspath(tmp_path / "jaxlib/__init__.py"))

    def build(changed=None, tag="linux_x86_64"):
        Path("log").write_text("")
        if changed is not None:
            changed.write_text("changed")
            os.utime(changed, (0, 0))  # as pip unpacks it
        backend.build_kernels(backend.kernel_compilers.Compiler(["./compiler"], {}, tag))
        return sorted(Path(line).name.split(".")[0] for line in Path("log").read_text().split())

    assert build() == ["_calls", "_plain"]
    assert build() == []
    assert build(header) == ["_calls"]
    assert build(native / "cpp/lstm.cpp") == ["_calls", "_plain"]
    assert build(tag="manylinux_2_17_x86_64") == ["_calls", "_plain"]
