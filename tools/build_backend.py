"""Builds gossamer by setuptools, native kernels first; the PEP 517 backend of pip, uv and `build`.

The kernels are compiled by the system's C++ compiler.  On Linux the build asks for Zig's where
there is none, and for a manylinux wheel, which the setting ``manylinux=true`` orders.  With neither
compiler the package is the same but for the kernels, see `core.kernels`.

The setting ``kernels`` says for which processors they are compiled:

    native    this one, with generic code for all others; the default
    all       all of this architecture, as a manylinux wheel always is
    none      none, and nothing is fetched for compiling
"""

from pathlib import Path
from typing import Any

import kernel_compilers
from kernel_build import build_kernels
from setuptools import build_meta
from setuptools.build_meta import build_sdist as build_sdist
from setuptools.build_meta import get_requires_for_build_sdist as get_requires_for_build_sdist
from setuptools.build_meta import (
    prepare_metadata_for_build_editable as prepare_metadata_for_build_editable,
)
from setuptools.build_meta import (
    prepare_metadata_for_build_wheel as prepare_metadata_for_build_wheel,
)

Settings = dict[str, Any] | None

# Those of XLA's foreign functions, of the oldest jaxlib that pyproject.toml allows: a newer one
# takes older handlers, but not the other way round.
HEADERS = ["jaxlib==0.12.2"]
KERNEL_CHOICES = ("native", "all", "none")


def get_requires_for_build_wheel(config_settings: Settings = None) -> list[str]:
    """What to install before building a wheel."""
    of_setuptools = build_meta.get_requires_for_build_wheel(config_settings)
    return of_setuptools + _kernel_requirements(config_settings)


def get_requires_for_build_editable(config_settings: Settings = None) -> list[str]:
    """What to install before building an editable installation."""
    of_setuptools = build_meta.get_requires_for_build_editable(config_settings)
    return of_setuptools + _kernel_requirements(config_settings)


def build_wheel(folder: str, config_settings: Settings = None, metadata: str | None = None) -> str:
    """A wheel for this platform, or for all where nothing was compiled.

    Raises:
        RuntimeError: if a manylinux wheel, which is made for others, would lack a library.
    """
    compiler = _choose_compiler(config_settings)
    is_built = build_kernels(compiler, everywhere=_wants_all_sets(config_settings))
    is_complete = compiler is not None and all(is_built.values())
    if _wants_manylinux(config_settings) and not is_complete:
        raise RuntimeError("a manylinux wheel must hold all native kernels; see the lines above.")
    options = []
    if compiler and any(is_built.values()):
        options.append(f"--plat-name={compiler.platform_tag}")
    if not _wants_all_sets(config_settings):
        # pip unpacks this wheel at once, and most of it is models and audio, which hardly shrink.
        options.append("--compression=stored")
    config_settings = (config_settings or {}) | {"--build-option": options}
    # setuptools packs whatever an earlier build has left in its folder.
    for leftover in Path("build").glob("lib*/gossamer/core/kernels/_*.so"):
        leftover.unlink()
    return build_meta.build_wheel(folder, config_settings, metadata)


def build_editable(
    folder: str, config_settings: Settings = None, metadata: str | None = None
) -> str:
    """A link to the source tree, where the native kernels are compiled."""
    build_kernels(_choose_compiler(config_settings), everywhere=_wants_all_sets(config_settings))
    return build_meta.build_editable(folder, config_settings, metadata)


def _read_kernels(settings: Settings) -> str:
    """The setting ``kernels``, one of `KERNEL_CHOICES`."""
    choice = (settings or {}).get("kernels", "native")
    if choice not in KERNEL_CHOICES:
        raise ValueError(f"the setting `kernels` must be native, all or none, got {choice!r}.")
    return choice


def _wants_all_sets(settings: Settings) -> bool:
    """Whether the kernels are for other processors too, as those of a wheel for others are."""
    return _read_kernels(settings) == "all" or (settings or {}).get("manylinux") == "true"


def _wants_manylinux(settings: Settings) -> bool:
    """Whether a manylinux wheel is ordered; systems for which Zig builds none ignore the order."""
    return (settings or {}).get("manylinux") == "true" and kernel_compilers.zig_builds_here()


def _takes_zig(settings: Settings) -> bool:
    """Whether Zig compiles the kernels: for a manylinux wheel, or for want of another compiler."""
    lacks_compiler = kernel_compilers.system_compiler() is None
    return _wants_manylinux(settings) or (lacks_compiler and kernel_compilers.zig_builds_here())


def _kernel_requirements(settings: Settings) -> list[str]:
    """The packages that compiling the kernels takes; none where nothing is to compile them."""
    if _read_kernels(settings) == "none":
        return []
    if _takes_zig(settings):
        return [*HEADERS, kernel_compilers.ZIG_REQUIREMENT]
    return HEADERS if kernel_compilers.system_compiler() else []


def _choose_compiler(settings: Settings) -> kernel_compilers.Compiler | None:
    if _read_kernels(settings) == "none":
        return None
    if _takes_zig(settings):
        return kernel_compilers.zig_compiler()
    return kernel_compilers.system_compiler()
