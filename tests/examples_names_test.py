"""The examples use only public names, so that a reader can copy them."""

import ast
import inspect
import pkgutil
from pathlib import Path

import pytest

pytestmark = pytest.mark.checkout

ROOT = Path(__file__).parents[1]
EXAMPLES = sorted(ROOT.glob("examples/*.py"))


def list_names(source):
    """Returns the full names of all that a program imports from gossamer, or reaches by dots."""
    tree, imported = ast.parse(source), {}
    for node in ast.walk(tree):
        if isinstance(node, ast.Import | ast.ImportFrom):
            prefix = f"{node.module}." if isinstance(node, ast.ImportFrom) else ""
            imported |= {x.asname or x.name: prefix + x.name for x in node.names}
    names = set(imported.values())
    for node in ast.walk(tree):
        first, _, rest = ast.unparse(node).partition(".") if is_dotted(node) else ("", "", "")
        if rest and first in imported:
            names.add(f"{imported[first]}.{rest}")
    return sorted(name for name in names if name.split(".")[0] == "gossamer")


def is_dotted(node):
    return isinstance(node, ast.Name) or (isinstance(node, ast.Attribute) and is_dotted(node.value))


def is_public(name):
    """Applies the rule of CONTRIBUTING.md to each part of a name."""
    parts = name.split(".")
    for end in range(1, len(parts)):
        parent, part = pkgutil.resolve_name(".".join(parts[:end])), parts[end]
        if not inspect.ismodule(parent):
            return not part.startswith("_")
        stub = Path(parent.__file__).with_suffix(".pyi")
        if stub.exists():
            is_listed = f" as {part}\n" in stub.read_text(encoding="utf-8")
        else:  # a module that is listed whole
            is_listed = part.isupper() or "Example:" in (getattr(parent, part).__doc__ or "")
        if not is_listed:
            return False
    return True


@pytest.mark.slow
@pytest.mark.parametrize("path", EXAMPLES, ids=lambda path: path.stem)
def test_an_example_uses_only_public_names(path):
    names = list_names(path.read_text(encoding="utf-8"))
    assert names
    assert [name for name in names if not is_public(name)] == []


def test_private_names_are_found():
    source = """
import gossamer
from gossamer.core import processes
from gossamer.core.files import whole_file
processes.join, processes.largest, gossamer.topology.ring, gossamer.speech.runtime
"""
    assert [name for name in list_names(source) if not is_public(name)] == [
        "gossamer.core.files.whole_file",
        "gossamer.core.processes.largest",
        "gossamer.speech.runtime",
    ]
