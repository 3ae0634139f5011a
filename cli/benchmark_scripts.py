"""The benchmark scripts: purpose, libraries compared with, and the host they run on."""

import ast
import importlib.metadata
import os
import re
from pathlib import Path
from typing import NamedTuple

from ..core.guards import resources

OWN = Path(__file__).parents[1] / "benchmarks"  # of a checkout; a wheel has none
# Folders and modules that are no scripts.
SHARED = (
    "_churn",
    "_gpu",
    "_harness",
    "_links",
    "_programs",
    "analysis",
    "attribution_methods",
)  # no scripts


class Script(NamedTuple):
    """A benchmark."""

    name: str
    purpose: str  # first line of its docstring
    peers: tuple[str, ...]  # packages of the `pip install` in its docstring
    path: Path

    def versions(self) -> dict[str, str]:
        """Returns the version of each peer, empty where it is not installed."""
        return {peer: _version(peer) for peer in self.peers}


def find(folder: Path | None = None) -> dict[str, Script]:
    """Finds all scripts below a folder by name, field by field; none if there is no such folder.

    The default folder is that of this checkout or, if installed, of the working directory.
    """
    if folder is None:
        here = Path("benchmarks").absolute()
        folder = here if not (OWN / "speech").is_dir() and (here / "_harness").is_dir() else OWN
    paths = sorted(
        path for path in folder.rglob("*.py") if not {path.parent.name, path.stem} & {*SHARED}
    )
    return {path.stem: _read(path) for path in paths}


def describe_host() -> dict[str, str]:
    """Describes the processor, the cores that this process may use, memory and load."""
    return {
        "processor": resources.describe_processor(),
        "cores": str(resources.count_cores()),
        "memory": f"{resources.count_memory() / 2**30:.0f} GiB",
        "load": f"{os.getloadavg()[0]:.1f}",
    }


def _read(path: Path) -> Script:
    """Takes the purpose and the peers of a script from its docstring, without running it."""
    text = ast.get_docstring(ast.parse(path.read_text(encoding="utf-8"))) or ""
    purpose = text.partition("\n")[0].rstrip(".")
    commands = re.findall(r"^\s*pip install ([^#\n]+)", text, re.MULTILINE)
    words = [word for command in commands for word in command.split()]
    names = [re.sub(r"^\.\[(.*)\]$", r"\1", word.strip("'")) for word in words]  # '.[ray]' -> ray
    peers = tuple(re.split(r"[=<>~!]", name)[0] for name in names)
    return Script(path.stem, purpose, peers, path)


def _version(package: str) -> str:
    try:
        return importlib.metadata.version(package)
    except importlib.metadata.PackageNotFoundError:
        return ""
