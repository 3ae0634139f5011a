"""Loads the native kernels, without JAX, and names the constants of their interface.

The installation builds them in generic code and for the SIMD instruction set of its processor; a
wheel has all sets. The best that the processor supports is loaded. All give the same integers. The
"plain" library is the generic one, without SIMD.
"""

import ctypes
import functools
import hashlib
import os
import threading
from pathlib import Path

from ...guards import user_warnings

SETS = ("amx", "vnni", "avx512", "avxvnni", "avx2", "dotprod", "plain")  # best first; see sets.h
MAX_INPUTS = 2**31 // (255 * 128)  # most inputs whose sum cannot overflow int32
FLOAT_INPUTS, ROUNDED_INPUTS, CODE_INPUTS = range(3)  # kinds of inputs, see calls.h
NO_ACTIVATION, RELU, GELU, SILU = range(4)  # of an `Epilogue`, see calls.h
HAS_WARNED = threading.Event()  # one warning is enough for all libraries


@functools.cache
def load(instructions: str | None = None) -> ctypes.CDLL | None:
    """Loads the kernels; None, with one message, if they were not built or are unusable.

    Args:
        instructions: one of `SETS`, by default the best usable one; or "calls" for the XLA targets.
    """
    if instructions is not None:
        return _open(instructions)
    if not is_built():
        _log_missing_kernels()
        return None
    plain = _open("plain")
    if plain is None:
        return None
    # The generic library runs anywhere, and reports which SIMD sets this processor supports.
    simd_sets = SETS[:-1]
    supported = [name for name in simd_sets if plain.runs(name.encode())]
    for name in supported:  # the fastest first
        if (library := _open(name)) is not None:
            return library
    # SIMD libraries were built, but none of those that this processor could use has loaded.
    if supported and any(map(is_built, simd_sets)):
        _warn_once(
            "gossamer's native kernels were compiled for another processor, so slower code does "
            "their work; install it again on this one, or with the setting `kernels=all`."
        )
    return plain


def is_built(instructions: str = "plain") -> bool:
    """Whether the installation has the library of one of `SETS`; by default, any kernels."""
    return _path_of(instructions).exists()


def _open(name: str) -> ctypes.CDLL | None:
    """Loads one library; None if it is absent or, with a warning, stale or broken."""
    path = _path_of(name)
    if not path.exists():
        return None
    try:
        library = ctypes.CDLL(os.fspath(path))
        # The build stores a digest of the C++ sources in the library, as the symbol `sources`.
        if ctypes.c_char_p.in_dll(library, "sources").value == _digest_sources().encode():
            return library
        warn_unusable(f"{path} is older than its sources")
    except (OSError, ValueError) as error:  # ValueError: it has no `sources` symbol
        warn_unusable(str(error))
    return None


def _path_of(name: str) -> Path:
    return Path(__file__).parents[1] / f"_{name}.so"


def _digest_sources() -> str:
    """The digest that tools/kernel_build.py compiles into each library."""
    files = (file for file in Path(__file__).parent.iterdir() if file.suffix in (".cpp", ".h"))
    return hashlib.sha256(b"".join(file.read_bytes() for file in sorted(files))).hexdigest()


def warn_unusable(reason: str) -> None:
    """Warns, once in a process, that a library was built but cannot be used."""
    _warn_once(
        f"a native kernel cannot be used ({reason:.200}), so slower code computes the same; "
        "install gossamer again."
    )


@functools.cache  # once in a process
def _log_missing_kernels() -> None:
    """Logs an installation without kernels; `kernels=none` is a valid choice, and no fault."""
    user_warnings.log(
        "gossamer was installed without its native kernels, so slower code does their work on "
        "a CPU; install it again with a C++ compiler, and without the setting `kernels=none`."
    )


def _warn_once(message: str) -> None:
    if not HAS_WARNED.is_set():
        HAS_WARNED.set()
        user_warnings.warn(message)
