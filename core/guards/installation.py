"""Finds what an upgrade of jax has left behind: an accelerator's plugin, or a notebook's modules.

pip replaces jax when it installs gossamer, and does not know that the plugins depend on it. The
errors that follow name neither the cause nor the remedy. ``import gossamer`` runs this check, so it
imports neither JAX nor a plugin, and reads versions only where there is something to compare.
"""

import os
import re
import sys
import warnings
from importlib.util import find_spec

_CUDA_EXTRAS = ("cuda12", "cuda13")  # of jax


def warn_of_faults() -> None:
    """Gives one warning for all of `find_faults`."""
    if faults := find_faults():
        warnings.warn(" ".join(faults), RuntimeWarning, stacklevel=3)


def find_faults() -> list[str]:
    """Returns what is wrong with the installation of JAX, each with its remedy."""
    faults = [_find_stale_module()]
    if os.environ.get("JAX_PLATFORMS") != "cpu":
        faults += [_find_cuda_fault(), _find_tpu_fault()]
    return [fault for fault in faults if fault]


def has_accelerator_plugin() -> bool:
    """Whether JAX could find an accelerator at all, judged without importing it."""
    from importlib import metadata

    # Accelerators come as plugins: by an entry point, or as one of these packages.
    packages = "jax_plugins", "libtpu"
    return any(map(find_spec, packages)) or bool(metadata.entry_points(group="jax_plugins"))


def _find_stale_module() -> str | None:
    """Returns a message if IPython has imported another jax or NumPy than is installed."""
    if "IPython" not in sys.modules:  # other programs do not outlast an installation
        return None
    for name in ("jax", "numpy"):
        running = getattr(sys.modules.get(name), "__version__", None)
        installed = _version(name)
        if running and installed and _release(running) != _release(installed):
            return (
                f"This session still runs {name} {running}, but {installed} is installed now; "
                "restart it (on Colab: Runtime > Restart session)."
            )
    return None


def _find_cuda_fault() -> str | None:
    """Returns a message if JAX's CUDA plugin does not match jaxlib, or if there are two.

    A CUDA plugin has two packages, which work only with the jaxlib of their own release.
    """
    extras = [extra for extra in _CUDA_EXTRAS if find_spec(f"jax_{extra}_plugin")]
    if not extras or not (jaxlib := _version("jaxlib")):
        return None
    stale = {}  # by CUDA version, such as "cuda12": a package of another release than jaxlib
    for extra in extras:
        for package in (f"jax-{extra}-pjrt", f"jax-{extra}-plugin"):
            version = _version(package)
            if version and _release(version) != _release(jaxlib):
                stale[extra] = f"{package} {version}"
    # Advise keeping a plugin that matches jaxlib; if none does, reinstalling the first.
    matching = [extra for extra in extras if extra not in stale]
    kept = matching[0] if matching else extras[0]
    install = f'pip install "jax[{kept}]=={_version("jax")}"'
    if len(extras) > 1:
        (other,) = set(extras) - {kept}
        return (
            "JAX has plugins for both CUDA 12 and CUDA 13, and may load either; run `pip uninstall "
            f"-y jax-{other}-plugin jax-{other}-pjrt && {install}`, and restart Python."
        )
    if stale:
        return (
            f"{stale[kept]} does not fit jaxlib {jaxlib}, so programs will not compile for the "
            f"GPU; run `{install}`, and restart Python."
        )
    return None


def _find_tpu_fault() -> str | None:
    """Returns a message if libtpu is older than the version that ``jax[tpu]`` requires.

    A newer libtpu is the user's choice.
    """
    if not find_spec("libtpu"):
        return None
    from importlib import metadata

    libtpu, jax = _version("libtpu"), _version("jax")
    if not libtpu or not jax:
        return None
    wanted = re.search(r"libtpu *==(\d+\.\d+\.\d+)", " ".join(metadata.requires("jax") or ()))
    if not wanted or _release(libtpu) >= _release(wanted[1]):
        return None
    return (
        f"libtpu {libtpu} is older than the {wanted[1]} that jax {jax} asks for, so programs may "
        f'not compile for the TPU; run `pip install "jax[tpu]=={jax}"`, and restart Python.'
    )


def _version(package: str) -> str | None:
    """Returns the installed version of a package without importing it; None if it is absent."""
    from importlib import metadata  # imported lazily, since it takes longer than all of gossamer

    try:
        return metadata.version(package)
    except metadata.PackageNotFoundError:
        return None


def _release(version: str) -> tuple[int, ...]:
    """Returns the first three numbers of a version, without the date of a nightly build."""
    return tuple(map(int, re.findall(r"\d+", version)[:3]))
