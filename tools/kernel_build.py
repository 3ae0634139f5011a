"""Compiles the native kernels of `core.kernels` into libraries beside their sources.

Each library holds a digest of its sources, by which the package refuses a stale one, and a digest
of its recipe, by which a build keeps a current one.
"""

import hashlib
import importlib.util
import os
import subprocess
import sys
import tempfile
from collections.abc import Iterable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import NamedTuple

from kernel_compilers import Compiler

FOLDER = Path("core/kernels")
KERNEL_SOURCES = [
    "products.cpp",
    "numbers.cpp",
    "epilogue.cpp",
    "convolution.cpp",
    "depthwise.cpp",
    "lstm.cpp",
    "attention.cpp",
    "spins.cpp",
]
COMPILE_FLAGS = [
    "-std=c++17",
    "-O3",
    "-fno-math-errno",
    "-fno-trapping-math",
    "-fno-strict-aliasing",
    "-fPIC",
    "-pthread",
    "-w",
]
LINK_FLAGS = ["-O3", "-shared", "-pthread", "-w"]


class Library(NamedTuple):
    """A shared library to build."""

    path: Path
    sources: list[str]  # names of files in `FOLDER`
    flags: list[str]  # beyond `COMPILE_FLAGS`
    headers: list[Path]  # of other packages, on which it depends


def build_kernels(compiler: Compiler | None, *, everywhere: bool = True) -> dict[Path, bool]:
    """Compiles what is missing or stale; returns for each library whether it is there now.

    Args:
        compiler: without one, all libraries are removed, since nothing tells what they run on.
        everywhere: for all processors of this kind, or for the one that is here, in half the time.
    """
    if compiler is None:
        _remove_libraries(keep=[])
        print("No C++ compiler: products of codes are left to XLA and NumPy.", file=sys.stderr)
        return {}
    with tempfile.TemporaryDirectory() as folder, ThreadPoolExecutor() as pool:
        scratch = Path(folder)
        libraries = _plan_libraries(compiler, everywhere, scratch)
        _remove_libraries(keep=libraries)
        builds = [pool.submit(_build, library, compiler, scratch) for library in libraries]
        for build in builds:
            build.result()  # raises what the thread raised
    is_built = {library.path: library.path.exists() for library in libraries}
    sets = compiler.instruction_sets
    others = {name: sets[name] for name in sets if is_built.get(FOLDER / f"_{name}.so", True)}
    if not everywhere and others != sets:
        # A compiler may know instructions that its assembler lacks. The next set then serves.
        return build_kernels(compiler._replace(instruction_sets=others), everywhere=False)
    return is_built


def _remove_libraries(keep: list[Library]) -> None:
    """Removes what other builds have left: nothing would renew it, so it would become stale."""
    for path in set(FOLDER.glob("_*.so")) - {library.path for library in keep}:
        path.unlink()


def _plan_libraries(compiler: Compiler, everywhere: bool, scratch: Path) -> list[Library]:
    """XLA's targets, the kernels in generic code, and the kernels for each set of instructions."""
    names = list(compiler.instruction_sets)
    if not everywhere:
        usable = [name for name in names if compiler.runs_here(name, scratch)]
        names = usable[-1:]
    xla_headers = list(_jaxlib_include().glob("xla/ffi/api/*.h"))
    libraries = [
        Library(FOLDER / "_calls.so", ["calls.cpp"], [], xla_headers),
        Library(FOLDER / "_plain.so", KERNEL_SOURCES, [], []),
    ]
    for name in names:
        flags = [*compiler.instruction_sets[name], f"-D{name.upper()}"]
        libraries.append(Library(FOLDER / f"_{name}.so", KERNEL_SOURCES, flags, []))
    return libraries


def _build(library: Library, compiler: Compiler, scratch: Path) -> None:
    """Builds a library unless it is current; one that cannot be built is reported and absent."""
    sources_digest = _digest(file for file in FOLDER.iterdir() if file.suffix in (".cpp", ".h"))
    flags = [*COMPILE_FLAGS, *library.flags, f'-DSOURCES="{sources_digest}"']
    # The tag keeps a library of the system's compiler out of a manylinux wheel.
    recipe = _digest(library.headers, " ".join([compiler.platform_tag, *flags]))
    if library.path.exists() and recipe.encode() in library.path.read_bytes():
        return
    library.path.unlink(missing_ok=True)

    flags += [f'-DRECIPE="{recipe}"', f"-I{_jaxlib_include()}"]
    sources = [*library.sources, "stamp.cpp"]
    objects = [scratch / f"{library.path.stem}-{source}.o" for source in sources]
    unfinished = f"{library.path}.part"
    try:
        for source, object_file in zip(sources, objects, strict=True):
            compiler.run([*flags, "-c", FOLDER / source, "-o", object_file], scratch)
        # Linked apart, without the flags of the instructions: Zig compiles its C++ library anew
        # for each set that it links for, which takes a minute.
        compiler.run([*LINK_FLAGS, *objects, "-o", unfinished], scratch)
    except subprocess.CalledProcessError:
        print(f"{library.path} cannot be compiled: slower code does its work.", file=sys.stderr)
    else:
        os.replace(unfinished, library.path)


def _jaxlib_include() -> Path:
    """The folder of XLA's headers; without jaxlib, a folder that has none."""
    jaxlib = importlib.util.find_spec("jaxlib")
    return Path(jaxlib.origin).parent / "include" if jaxlib and jaxlib.origin else FOLDER


def _digest(files: Iterable[Path], text: str = "") -> str:
    """SHA-256 of files in the order of their names, and of a text."""
    contents = b"".join(file.read_bytes() for file in sorted(files))
    return hashlib.sha256(contents + text.encode()).hexdigest()
