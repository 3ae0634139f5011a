"""The entries of the file that a user may send back.

It holds versions, the kind of device and our own numbers. The texts of errors and warnings may name
folders, users and hosts, so it has only their classes and their places in gossamer's source.
"""

import contextlib
import importlib.metadata
import math
import platform
import re
import traceback
import warnings
from pathlib import Path
from typing import Any

import jax

from ... import __version__
from ...core.kernels.cpp import calls
from .check import Check, Devices
from .comparison import Comparison

Entry = dict[str, Any]

PASSED = "passed"
_PACKAGES = "jax", "jaxlib", "flax", "optax", "numpy"
_PLUGINS = "jax-cuda12-plugin", "jax-cuda13-plugin", "libtpu"
_ROOT = Path(__file__).parents[2]
_STATUS_OF_XLA = re.compile(
    "INTERNAL|UNIMPLEMENTED|RESOURCE_EXHAUSTED|INVALID_ARGUMENT|FAILED_PRECONDITION|NOT_FOUND"
)


def describe_machine(devices: Devices) -> Entry:
    """Describes the devices and the software."""
    versions = {"gossamer": __version__, "python": platform.python_version()}
    for package in (*_PACKAGES, *_PLUGINS):
        with contextlib.suppress(importlib.metadata.PackageNotFoundError):
            # A local build may name its maker after the plus.
            versions[package] = importlib.metadata.version(package).partition("+")[0]
    return {
        "device": devices[0].device_kind,
        "devices_used": len(devices),
        "precision": jax.config.values["jax_default_matmul_precision"] or "default",
        "system": f"{platform.system()} {platform.machine()}",
        "has_cpu_kernels": bool(calls.register()),
        "versions": versions,
    }


def describe_comparison(check: Check, comparison: Comparison) -> Entry:
    """Describes a check that has run to its end."""
    return {
        "outcome": PASSED if comparison.distance <= check.tolerance else "wrong",
        "distances": {name: _shorten(x) for name, x in comparison.distances.items()},
        "tolerance": check.tolerance,
        "seconds": _shorten(comparison.seconds),
        "plain_seconds": _shorten(comparison.plain_seconds),
    }


def describe_error(error: Exception) -> Entry:
    """Describes a check that has raised an error."""
    frames = traceback.extract_tb(error.__traceback__)
    places = [_locate(frame.filename, frame.lineno) for frame in frames]
    status = _STATUS_OF_XLA.match(str(error))
    return {
        "outcome": "error",
        "error": type(error).__name__ + (f" {status[0]}" if status else ""),
        "places": [place for place in places if place],
    }


def describe_warning(warning: warnings.WarningMessage) -> str:
    """Describes a warning, such as that of a Pallas kernel that was left out."""
    return f"{warning.category.__name__} {_locate(warning.filename, warning.lineno)}".strip()


def _locate(file: str, line: int | None) -> str:
    """Returns a place in gossamer's source, and nothing for any other file."""
    if not Path(file).is_relative_to(_ROOT):
        return ""
    path = Path(file).relative_to(_ROOT)
    is_ours = (_ROOT / path.parts[0] / "__init__.py").exists()  # a checkout also has environments
    return f"{path.as_posix()}:{line}" if is_ours else ""


def _shorten(number: float) -> float | None:
    """Keeps three digits; JSON has no numbers that are not finite."""
    return float(f"{number:.3g}") if math.isfinite(number) else None
