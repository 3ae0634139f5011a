"""Compiles the native kernels of `core.kernels` into shared libraries in that folder.

Each library holds a digest of its sources, by which the package refuses a stale one, and a digest
of its recipe, by which a build keeps a current one. All files are compiled in parallel, and one
that several sets of instructions have in common is compiled once.
"""

import hashlib
import importlib.util
import os
import runpy
import subprocess
import sys
import tempfile
from collections.abc import Iterable
from concurrent.futures import Future, ThreadPoolExecutor
from pathlib import Path
from typing import NamedTuple

from kernel_compilers import Compiler

FOLDER = Path("core/kernels")  # of the libraries
SOURCE_FOLDER = FOLDER / "cpp"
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
# A set that extends another of the same vector width: that one, and the files that use the added
# instructions. The other files would give the same machine code again.
EXTENSIONS = {
    "avxvnni": ("avx2", {"products.cpp", "convolution.cpp", "attention.cpp"}),
    "vnni": ("avx512", {"products.cpp", "convolution.cpp", "attention.cpp"}),
    "amx": ("vnni", {"products.cpp", "convolution.cpp"}),
}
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


class Unit(NamedTuple):
    """What one call of the compiler makes an object file of."""

    source: str  # the name of a file in `SOURCE_FOLDER`
    flags: tuple[str, ...] = ()  # beyond `COMPILE_FLAGS`


class Library(NamedTuple):
    """A shared library to build."""

    path: Path
    units: list[Unit]  # in the order of linking
    recipe: str  # a digest of all that it depends on


def build_kernels(compiler: Compiler | None, *, everywhere: bool = True) -> dict[Path, bool]:
    """Compiles what is missing or stale; returns for each library whether it is there now.

    Args:
        compiler: without one, all libraries are removed, since nothing tells what they run on.
        everywhere: for all processors of this kind, or only for the one that is here.
    """
    if compiler is None:
        _remove_libraries(keep=[])
        print("No native kernels: products of codes are left to XLA and NumPy.", file=sys.stderr)
        return {}
    with tempfile.TemporaryDirectory() as folder:
        scratch = Path(folder)
        names = list(compiler.instruction_sets) if everywhere else _sets_here(compiler, scratch)
        libraries = _plan_libraries(compiler, names)
        _remove_libraries(keep=libraries)
        _build([library for library in libraries if not _is_current(library)], compiler, scratch)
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


def _sets_here(compiler: Compiler, scratch: Path) -> list[str]:
    """The best set of this processor; all sets if none is found, since the compiler may err."""
    for name in reversed(compiler.instruction_sets):
        if compiler.runs_here(name, scratch):
            return [name]
    return list(compiler.instruction_sets)


def _plan_libraries(compiler: Compiler, set_names: list[str]) -> list[Library]:
    """XLA's targets, the kernels in generic code, and the kernels for each set of instructions."""
    xla_headers = list(_jaxlib_include().glob("xla/ffi/api/*.h"))
    libraries = [
        _plan_library("calls", [Unit("calls.cpp")], xla_headers, compiler),
        _plan_library("plain", [Unit(source) for source in KERNEL_SOURCES], [], compiler),
    ]
    for name in set_names:
        units = [_plan_unit(source, name, compiler) for source in KERNEL_SOURCES]
        libraries.append(_plan_library(name, units, [], compiler))
    return libraries


def _plan_unit(source: str, set_name: str, compiler: Compiler) -> Unit:
    """A file with the flags of a set, or of the set that it extends if both give the same code."""
    if set_name in EXTENSIONS:
        extended, differing = EXTENSIONS[set_name]
        if source not in differing:
            return _plan_unit(source, extended, compiler)
    return Unit(source, (*compiler.instruction_sets[set_name], f"-D{set_name.upper()}"))


def _plan_library(name: str, units: list[Unit], headers: list[Path], compiler: Compiler) -> Library:
    """A library of `units` and its stamp; `headers` are those of other packages that it needs."""
    sources = _digest(file for file in SOURCE_FOLDER.iterdir() if file.suffix in (".cpp", ".h"))
    # The tag keeps a library of the system's compiler out of a manylinux wheel.
    recipe = _digest(headers, repr([compiler.platform_tag, COMPILE_FLAGS, units, sources]))
    stamp = Unit("stamp.cpp", (f'-DSOURCES="{sources}"', f'-DRECIPE="{recipe}"'))
    return Library(FOLDER / f"_{name}.so", [*units, stamp], recipe)


def _is_current(library: Library) -> bool:
    return library.path.exists() and library.recipe.encode() in library.path.read_bytes()


def _build(libraries: list[Library], compiler: Compiler, scratch: Path) -> None:
    """Compiles each unit of the libraries once, on all cores, and links them."""
    units = dict.fromkeys(unit for library in libraries for unit in library.units)
    # Long files take longest. They come first, so that no core is left alone with one at the end.
    ordered = sorted(units, key=_count_source_bytes, reverse=True)
    pool = ThreadPoolExecutor(_count_cores())
    try:
        objects = {
            unit: pool.submit(_compile, unit, scratch / f"{number}.o", compiler)
            for number, unit in enumerate(ordered)
        }
        for library in libraries:
            _link(library, [objects[unit] for unit in library.units], compiler, scratch)
    finally:
        pool.shutdown(cancel_futures=True)  # so that Ctrl-C does not wait for the whole queue


def _compile(unit: Unit, object_file: Path, compiler: Compiler) -> Path:
    flags = [*COMPILE_FLAGS, *unit.flags, f"-I{_jaxlib_include()}"]
    compiler.run([*flags, "-c", SOURCE_FOLDER / unit.source, "-o", object_file], object_file.parent)
    return object_file


def _link(library: Library, objects: list[Future[Path]], compiler: Compiler, scratch: Path) -> None:
    """Links a library once its objects are there; one that fails is reported and absent."""
    library.path.unlink(missing_ok=True)
    unfinished = f"{library.path}.part"
    try:
        object_files = [compiled.result() for compiled in objects]
        # Without the flags of the instructions: Zig compiles its C++ library anew for each set
        # that it links for, which takes a minute.
        compiler.run([*LINK_FLAGS, *object_files, "-o", unfinished], scratch)
    except subprocess.CalledProcessError:
        print(f"{library.path} cannot be compiled: slower code does its work.", file=sys.stderr)
    else:
        os.replace(unfinished, library.path)


def _count_source_bytes(unit: Unit) -> int:
    source = SOURCE_FOLDER / unit.source
    return source.stat().st_size if source.exists() else 0  # the compiler reports a missing one


def _count_cores() -> int:
    """Counts the available cores with the package's own code, which cannot be imported yet."""
    resources = runpy.run_path(str(Path(__file__).parents[1] / "core/guards/resources.py"))
    return resources["count_cores"]()


def _jaxlib_include() -> Path:
    """The folder of XLA's headers; without jaxlib, a folder that has none."""
    jaxlib = importlib.util.find_spec("jaxlib")
    return Path(jaxlib.origin).parent / "include" if jaxlib and jaxlib.origin else FOLDER


def _digest(files: Iterable[Path], text: str = "") -> str:
    """SHA-256 of files in the order of their names, and of a text."""
    contents = b"".join(file.read_bytes() for file in sorted(files))
    return hashlib.sha256(contents + text.encode()).hexdigest()
