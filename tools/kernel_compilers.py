"""Finds the C++ compiler for the native kernels: that of the system, or Zig's.

Zig's compiler is Clang in a Python package, `ziglang`, so a build can ask pip for it.  It links
LLVM's C++ library statically and an old glibc dynamically: its libraries run on every Linux that
JAX runs on, which those of the system's compiler do not.
"""

import importlib.util
import os
import platform
import shutil
import subprocess
import sys
import sysconfig
from pathlib import Path
from typing import NamedTuple

# Until its version 1.0, each minor release of Zig may change the command line.
ZIG_REQUIREMENT = "ziglang>=0.17.1,<0.18"
# The flags of each set of instructions, the best set last; see `core.kernels.cpp.library`.
INSTRUCTION_SETS = {
    "x86_64": {
        "avx2": ["-mavx2", "-mfma"],
        "avxvnni": ["-mavx2", "-mavxvnni", "-mfma"],
        "avx512": ["-mavx512f", "-mavx512bw", "-mfma"],
        "vnni": ["-mavx512f", "-mavx512bw", "-mavx512vnni", "-mfma"],
        "amx": ["-mavx512f", "-mavx512bw", "-mavx512vnni", "-mamx-tile", "-mamx-int8", "-mfma"],
    },
    "aarch64": {"dotprod": ["-march=armv8.2-a+dotprod"]},
    "arm64": {"dotprod": ["-mcpu=apple-m1"]},
}
# Zig has names of its own for Arm's architectures.
ZIG_INSTRUCTION_SETS = {
    "x86_64": INSTRUCTION_SETS["x86_64"],
    "aarch64": {"dotprod": ["-mcpu=generic+v8_2a+dotprod"]},
}


class Compiler(NamedTuple):
    """A C++ compiler, and what it builds for."""

    command: list[str]  # to which flags and files are appended
    instruction_sets: dict[str, list[str]]  # the flags of each, the best set last
    platform_tag: str  # of a wheel with its libraries

    def run(self, arguments: list[str | Path], scratch: Path) -> str:
        """Runs the compiler, which may leave files in `scratch`; returns its standard output.

        Raises:
            subprocess.CalledProcessError: if it fails.
        """
        # Zig would otherwise leave its cache in the user's home, or fail where there is none.
        cache = os.environ.get("ZIG_GLOBAL_CACHE_DIR", os.fspath(scratch))
        environment = os.environ | {"ZIG_GLOBAL_CACHE_DIR": cache, "ZIG_LOCAL_CACHE_DIR": cache}
        return subprocess.check_output([*self.command, *arguments], env=environment, text=True)

    def runs_here(self, instruction_set: str, scratch: Path) -> bool:
        """Whether this processor has a set of instructions; False if the compiler cannot tell."""
        try:
            baseline = self._macros([], scratch)
            needed = self._macros(self.instruction_sets[instruction_set], scratch) - baseline
            return needed <= self._macros(["-march=native"], scratch)
        except subprocess.CalledProcessError:
            return False

    def _macros(self, flags: list[str], scratch: Path) -> set[str]:
        """The names of the predefined macros, of which each extension of a processor has one."""
        listing = self.run([*flags, "-dM", "-E", "-x", "c++", os.devnull], scratch)
        return {line.split()[1] for line in listing.splitlines()}


def system_compiler() -> Compiler | None:
    """The compiler that ``CXX`` names, else the one on the path; None if there is none."""
    program = os.environ.get("CXX")
    if not program and sys.platform != "win32":  # the kernels export no symbols from a DLL
        program = shutil.which("c++") or shutil.which("g++")
    if not program:
        return None
    platform_tag = sysconfig.get_platform().replace("-", "_").replace(".", "_")
    return Compiler([program], INSTRUCTION_SETS.get(platform.machine(), {}), platform_tag)


def zig_builds_here() -> bool:
    """Whether this is a system for which Zig builds the kernels: Linux with glibc, x86 or Arm."""
    has_glibc = sys.platform == "linux" and platform.libc_ver()[0] == "glibc"
    return has_glibc and platform.machine() in ZIG_INSTRUCTION_SETS


def zig_compiler() -> Compiler | None:
    """Zig's compiler for glibc 2.17; None if its package is not installed."""
    if importlib.util.find_spec("ziglang") is None:  # as in a build without isolation
        return None
    machine = platform.machine()
    target = f"{machine}-linux-gnu.2.17"
    # Unlike other compilers, Zig writes debugging information unless it is told not to: `-g0` for
    # the kernels, `-s` for its C++ library.
    command = [sys.executable, "-m", "ziglang", "c++", "-target", target, "-g0", "-s"]
    return Compiler(command, ZIG_INSTRUCTION_SETS[machine], f"manylinux_2_17_{machine}")
