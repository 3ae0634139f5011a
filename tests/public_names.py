"""Finds the names of gossamer that a program uses, and tells the public ones."""

import ast
import importlib.util
import inspect
import pkgutil
from pathlib import Path


def list_names(source, package=None):
    """Returns the full names of all that a program imports from gossamer, or reaches by dots."""
    tree, imported = ast.parse(source), {}
    for node in ast.walk(tree):
        if isinstance(node, ast.Import | ast.ImportFrom):
            prefix = f"{source_module(node, package)}." if isinstance(node, ast.ImportFrom) else ""
            imported |= {x.asname or x.name: prefix + x.name for x in node.names}
    names = set(imported.values())
    for node in ast.walk(tree):
        first, _, rest = ast.unparse(node).partition(".") if is_dotted(node) else ("", "", "")
        if rest and first in imported:
            names.add(f"{imported[first]}.{rest}")
    return sorted(name for name in names if name.split(".")[0] == "gossamer")


def source_module(node, package):
    return importlib.util.resolve_name("." * node.level + (node.module or ""), package)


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
