"""Tells the user which extra of gossamer has a missing package, and how to install it.

Every import of a package that a plain ``pip install`` leaves out stands in such a block:

    with extras.needed("speech"):
        import soundfile

An export is a standalone speech recognizer that ships with a partial copy of gossamer.
"""

import contextlib
import importlib.util
import shlex
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from ... import __version__

_ROOT = Path(__file__).resolve().parents[2]  # the folder of the package gossamer
# The modules that have no wheel for a system, so that no pip command can add them there.
_NOT_FOR_WINDOWS = ("array_record",)
_NOT_FOR_PYTHON_3_15 = (
    "array_record",
    "grain",
    "kaldialign",
    "onnxruntime",
    "ray",
    "tensorflow_datasets",
)


class MissingExtraError(ModuleNotFoundError):
    """A package of an extra is not installed; the message ends with the remedy."""


@contextlib.contextmanager
def needed(extra: str) -> Iterator[None]:
    """Raises a `MissingExtraError` if the block imports a package that is not installed.

    Args:
        extra: the name in pyproject.toml of an extra that has the block's packages.
    """
    try:
        yield
    except ModuleNotFoundError as error:
        # With a dot, the package was found, so this is a bug or a clash of versions.
        is_package = error.name is not None and "." not in error.name
        if not is_package or error.name in sys.stdlib_module_names or is_export():
            raise
        raise MissingExtraError(describe(str(error.name), extra), name=error.name) from None


def import_module(module: str, extra: str) -> Any:
    """Imports a module of an extra by its name, which type checkers then need not find."""
    with needed(extra):
        return importlib.import_module(module)


def require(extra: str, *modules: str) -> None:
    """Raises a `MissingExtraError` unless these modules are installed, and imports none."""
    for module in modules:
        if importlib.util.find_spec(module) is None:
            raise MissingExtraError(describe(module, extra), name=module)


def describe(module: str, extra: str) -> str:
    """Returns one line that names a missing module, and ends with the remedy."""
    if sys.platform == "win32" and module in _NOT_FOR_WINDOWS:
        return f"this needs {module}, which has no wheel for Windows; use Linux, as under WSL"
    if sys.version_info >= (3, 15) and module in _NOT_FOR_PYTHON_3_15:
        return f"this needs {module}, which has no wheel for Python 3.15; use Python 3.14"
    return f"this needs {module}, from the extra `{extra}`; run: {install_command(extra)}"


def install_command(extra: str) -> str:
    """Returns the shell command that adds an extra to the gossamer that is running."""
    if (_ROOT / "pyproject.toml").exists():  # a checkout
        target = ["-e", f"{_ROOT}[{extra}]"]
    else:
        # pip finds this gossamer installed, whatever it came from, and adds only the extra. The
        # interpreter and the version keep it from taking another project of this name instead.
        target = [f"gossamer[{extra}]=={__version__}"]
    return shlex.join([sys.executable, "-m", "pip", "install", *target])


def is_export() -> bool:
    """Returns whether this code is the copy in an exported recognizer, which has no extras."""
    return not (_ROOT / "cli").exists()
