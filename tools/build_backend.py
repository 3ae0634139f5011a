"""Builds gossamer by setuptools, native kernels first; the PEP 517 backend of pip, uv and `build`.

Without a C++ compiler the package is the same but for the native kernels, see
`core.quantization.native`.
"""

import hashlib
import importlib.util
import os
import platform
import shutil
import subprocess
import sys
import sysconfig
from collections.abc import Iterable
from pathlib import Path
from typing import Any

from setuptools import build_meta
from setuptools.build_meta import build_sdist as build_sdist
from setuptools.build_meta import get_requires_for_build_sdist as get_requires_for_build_sdist
from setuptools.build_meta import (
    prepare_metadata_for_build_editable as prepare_metadata_for_build_editable,
)
from setuptools.build_meta import (
    prepare_metadata_for_build_wheel as prepare_metadata_for_build_wheel,
)

FOLDER = Path("core/quantization/native")
COMPILER = os.environ.get("CXX") or shutil.which("c++") or shutil.which("g++")
# Those of XLA's foreign functions, of the oldest jaxlib that pyproject.toml allows: a newer one
# takes older handlers, but not the other way round.  Later Pythons have no wheel of it.
HEADERS = ["jaxlib==0.10.2; python_version < '3.15'", "jaxlib>=0.10.2"]
FLAGS = [
    "-std=c++17",
    "-O3",
    "-fno-math-errno",
    "-fno-trapping-math",
    "-fno-strict-aliasing",
    "-fPIC",
    "-shared",
    "-pthread",
    "-w",
]
# Compiled for each set of instructions.
SOURCES = ["products.cpp", "numbers.cpp", "lstm.cpp", "attention.cpp"]
SETS = {  # of instructions, see `core.quantization.native.library`; the best last
    "x86_64": {
        "avx2": ["-mavx2", "-mfma"],
        "avx512": ["-mavx512f", "-mavx512bw", "-mfma"],
        "vnni": ["-mavx512f", "-mavx512bw", "-mavx512vnni", "-mfma"],
    },
    "aarch64": {"dotprod": ["-march=armv8.2-a+dotprod"]},
    "arm64": {"dotprod": ["-mcpu=apple-m1"]},
}


def get_requires_for_build_wheel(config_settings: Any = None) -> list[str]:
    """What to install before building."""
    return build_meta.get_requires_for_build_wheel(config_settings) + HEADERS * bool(COMPILER)


def get_requires_for_build_editable(config_settings: Any = None) -> list[str]:
    """What to install before building."""
    return build_meta.get_requires_for_build_editable(config_settings) + HEADERS * bool(COMPILER)


def build_wheel(folder: str, config_settings: Any = None, metadata: str | None = None) -> str:
    """A wheel for this platform, or for all where nothing was compiled."""
    if compile_products():
        system = sysconfig.get_platform().replace("-", "_").replace(".", "_")
        config_settings = {**(config_settings or {}), "--build-option": f"--plat-name={system}"}
    return build_meta.build_wheel(folder, config_settings, metadata)


def build_editable(folder: str, config_settings: Any = None, metadata: str | None = None) -> str:
    """A link to the source tree, where the native kernels for this processor are compiled."""
    compile_products(everywhere=False)
    return build_meta.build_editable(folder, config_settings, metadata)


def compile_products(*, everywhere: bool = True) -> bool:
    """Compiles what is missing or stale; returns whether there are any native kernels.

    Args:
        everywhere: for all processors of this kind, or for the one that is here, in half the time.
    """
    jobs = {"plain": (SOURCES, []), "calls": (["calls.cpp"], [])}
    sets = SETS.get(platform.machine(), {})
    if not everywhere:
        sets = dict([each for each in sets.items() if runs_here(each[1])][-1:])
    jobs |= {name: (SOURCES, flags) for name, flags in sets.items()}
    for target in FOLDER.glob("_*.so"):
        if target.stem.removeprefix("_") not in jobs:
            target.unlink()  # It would be stale one day.
    jaxlib = importlib.util.find_spec("jaxlib")
    include = Path(jaxlib.origin).parent / "include" if jaxlib and jaxlib.origin else FOLDER
    sources = digest(file for file in FOLDER.iterdir() if file.suffix in (".cpp", ".h"))
    running = {}
    for name, (names, flags) in jobs.items():
        target = FOLDER / f"_{name}.so"
        flags = [*FLAGS, *flags, *[f"-D{name.upper()}"] * bool(flags), f'-DSOURCES="{sources}"']
        headers = include.glob("xla/ffi/api/*.h") if name == "calls" else ()
        recipe = digest(headers, " ".join([platform.machine(), *flags]))
        if target.exists() and recipe.encode() in target.read_bytes():
            continue
        target.unlink(missing_ok=True)
        if COMPILER:
            files = [FOLDER / source for source in (*names, "stamp.cpp")]
            command = [COMPILER, *flags, f'-DRECIPE="{recipe}"', f"-I{include}", *files]
            running[target] = subprocess.Popen([*command, "-o", f"{target}.part"])
    for target, process in running.items():
        if process.wait() == 0:
            os.replace(f"{target}.part", target)
        else:
            print(f"{target} cannot be compiled: slower code does its work.", file=sys.stderr)
    if not COMPILER:
        print("No C++ compiler: products of codes are left to XLA and NumPy.", file=sys.stderr)
    return any(FOLDER.glob("_*.so"))


def digest(files: Iterable[Path], more: str = "") -> str:
    """SHA-256 of files in the order of their names, and of a text."""
    return hashlib.sha256(b"".join(map(Path.read_bytes, sorted(files))) + more.encode()).hexdigest()


def runs_here(flags: list[str]) -> bool:
    """Whether this processor has the instructions that flags of the compiler allow."""
    if not COMPILER:
        return False

    def macros(*flags: str) -> set[str]:
        command = [COMPILER, *flags, "-dM", "-E", "-x", "c++", os.devnull]
        found = subprocess.run(command, capture_output=True, text=True, check=False)
        return {line.split()[1] for line in found.stdout.splitlines()}

    return macros(*flags) - macros() <= macros("-march=native")
