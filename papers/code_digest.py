"""A digest of the code that measures, so that no result outlives the code that gave it.

Any module of the library can change a measurement, so all of them count. What only judges or
presents results does not: after an edit of a bar or a figure, stored measurements are judged anew.
"""

import ast
import functools
import hashlib
import inspect
from collections.abc import Callable, Iterable
from pathlib import Path
from typing import Any

import jax

_PACKAGE = Path(__file__).resolve().parents[1]
_LIBRARY = ("core", "language", "physics", "speech", "vision")
_SOURCES = (".py", ".cpp", ".h")
_PRESENTING_FILES = ("catalog.py", "claims.py", "figures.py", "report.py", "wording.py")
_PRESENTING_NAMES = {
    "judge",
    "compare",
    "compare_sizes",
    "describe",
    "describe_design",
    "tabulate",
    "draw",
    "CAPTION",
    "CHANGED_RULES",
}


@functools.cache  # a process keeps running the code that it has imported
def of_package(root: Path = _PACKAGE) -> str:
    """Returns a digest of the library, of the papers' measurements, and of JAX's version."""
    digest = hashlib.sha256(jax.__version__.encode())
    for folder in _LIBRARY:
        for path in _sources(root / folder):
            digest.update(path.read_bytes())
    for path in _sources(root / "papers"):
        if path.name not in _PRESENTING_FILES:
            digest.update(measuring_part(path.read_bytes()).encode())
    return digest.hexdigest()[:16]


def outside_package(function: Callable[..., Any]) -> str:
    """Returns the measuring code of a function's file if that is a user's own script, else ""."""
    while isinstance(function, functools.partial):
        function = function.func
    path = Path(inspect.getfile(inspect.unwrap(function))).resolve()
    if path.is_relative_to(_PACKAGE) or not path.is_file():
        return ""
    return measuring_part(path.read_bytes())


def measuring_part(source: str | bytes) -> str:
    """Returns a script without its comments, its docstrings and what only presents results."""
    try:
        module = ast.parse(source)
    except SyntaxError:  # one paper's half-edited script must not stop the test of another
        return repr(source)
    for node in ast.walk(module):
        is_scope = isinstance(node, ast.Module | ast.ClassDef | ast.FunctionDef)
        if is_scope and ast.get_docstring(node):
            del node.body[0]
    statements = module.body
    # A module without `judge` is a helper, of which other modules may use any name.
    if any("judge" in _defined(x) for x in statements):
        presenters = [x for x in statements if _defined(x) & _PRESENTING_NAMES]
        presenting = _needed_by(presenters, statements)
        measuring = _needed_by(set(statements) - presenting, statements)
        statements = [x for x in statements if x in measuring]
    return "\n".join(map(ast.dump, statements))


def _sources(folder: Path) -> list[Path]:
    """Lists the source files below a folder, without the dangling links that editors leave."""
    return sorted(x for x in folder.rglob("*") if x.suffix in _SOURCES and x.is_file())


def _needed_by(roots: Iterable[ast.stmt], statements: list[ast.stmt]) -> set[ast.stmt]:
    """Returns the roots, and the statements that define a name which they use, at any remove."""
    needed, added = set(), set(roots)
    while added:
        needed |= added
        used = _names_in(added)
        added = {x for x in statements if _defined(x) & used} - needed
    return needed


def _defined(statement: ast.stmt) -> set[str]:
    """Returns the names that a statement binds; none if it may do more, as ``a.b = 1`` does."""
    match statement:
        case ast.FunctionDef(name=name) | ast.ClassDef(name=name):
            return {name}
        case ast.Import(names=aliases) | ast.ImportFrom(names=aliases):
            return {alias.asname or alias.name for alias in aliases}
        case ast.Assign(targets=[ast.Name() | ast.Tuple() as target]):
            return _names_in([target])
    return set()


def _names_in(nodes: Iterable[ast.AST]) -> set[str]:
    return {x.id for node in nodes for x in ast.walk(node) if isinstance(x, ast.Name)}
