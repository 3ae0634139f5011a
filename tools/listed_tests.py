"""Cuts the tests of a release down to those that use gossamer by its listed names alone.

A test is chosen if it reaches a listed name or the command line, and no other name of gossamer:
in its own code, its decorators, or the fixtures, helpers and constants that these name. A listed
name also counts by the path of the module that defines it. Nothing is imported; all is read.
"""

import ast
import functools
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path

COMMAND_LINE = "gossamer.cli.main.main"


class Interface:
    """The listed names of a release."""

    def __init__(self, root: Path, names: Mapping[str, Sequence[str]]):
        """Takes its source tree, and the names that each of its packages or modules offers."""
        self._sources = {}  # where a stub has each of its names from
        for stub in root.rglob("__init__.pyi"):
            package = ".".join(["gossamer", *stub.parent.relative_to(root).parts])
            for name, source in _list_imports(_parse(stub), package):
                self._sources[f"{package}.{name}"] = source
        offered = {self._trace(f"{module}.{name}") for module in names for name in names[module]}
        self._listed = offered - {*map(self._trace, names)} | {COMMAND_LINE}

    def lists(self, path: str) -> bool:
        """Tells whether a dotted path leads to a listed name, or to a public member of one."""
        first, *parts = path.split(".")
        is_listed = False
        for part in parts:
            first = self._trace(f"{first}.{part}")
            is_listed |= first in self._listed
        return is_listed and not any(part.startswith("_") for part in parts)

    def _trace(self, path: str) -> str:
        """Follows a name through the stubs to its definition."""
        while self._sources.get(path, path) != path:
            path = self._sources[path]
        return path


class Tests:
    """The modules in the folder `tests` of a source tree, by their dotted names."""

    def __init__(self, root: Path, interface: Interface):
        self._interface = interface
        files = root.glob("tests/**/*.py")
        self.paths = {".".join(x.relative_to(root).with_suffix("").parts): x for x in files}
        self._trees = {module: _parse(path) for module, path in self.paths.items()}
        self._imports = {
            module: dict(_list_imports(tree, module.rpartition(".")[0]))
            for module, tree in self._trees.items()
        }
        self._find_uses = functools.cache(self._find_uses)

    def cut(self, module: str) -> tuple[str, int]:
        """Returns the source of a module without what is not chosen, and its number of tests."""
        kept, body = [], self._trees[module].body
        # Marks and automatic fixtures apply to tests that do not name them.
        runs_tests = all(self._is_listed(module, x) for x in body if _applies_to_all(x))
        for statement in body:
            is_wanted = not _is_test(statement) or (runs_tests and self._reach(module, statement))
            if is_wanted and self._is_listed(module, statement):
                kept.append(statement)
        used = {path.partition(".")[0] for statement in kept for path in _list_paths(statement)}
        sources = [_keep_imports(x, used) if _is_import(x) else ast.unparse(x) for x in kept]
        return "\n".join(sources), sum(map(_is_test, kept))

    def _is_listed(self, module: str, statement: ast.stmt) -> bool:
        return all(map(self._interface.lists, self._reach(module, statement)))

    def _reach(self, module: str, statement: ast.stmt) -> set[str]:
        """Returns the paths in gossamer that a statement uses, however indirectly."""
        waiting = [f"{module}.{path}" for path in _list_paths(statement)]
        seen = set(waiting)
        while waiting:
            new = self._find_uses(waiting.pop()) - seen
            seen |= new
            waiting += new
        return {path for path in seen if path.partition(".")[0] == "gossamer"}

    def _find_uses(self, path: str) -> set[str]:
        """Returns what a name in a module of the tests is imported from, or is defined by."""
        module = path
        while module and module not in self._trees:
            module = module.rpartition(".")[0]
        if module in ("", path):
            return set()
        name, dot, members = path.removeprefix(f"{module}.").partition(".")
        if name in self._imports[module]:
            return {self._imports[module][name] + dot + members}
        if definitions := [x for x in self._trees[module].body if name in _list_defined(x)]:
            return {f"{module}.{used}" for x in definitions for used in _list_paths(x)}
        # It may be a fixture of a folder above.
        folders = (module.rsplit(".", levels)[0] for levels in range(1, module.count(".") + 1))
        return {f"{folder}.conftest.{name}" for folder in folders}


def _parse(path: Path) -> ast.Module:
    return ast.parse(path.read_text(encoding="utf-8"))


def _list_imports(tree: ast.Module, package: str) -> Iterator[tuple[str, str]]:
    """Lists each imported name with its absolute path."""
    for node in ast.walk(tree):
        if isinstance(node, ast.Import):
            yield from ((_bound(x), x.name if x.asname else _bound(x)) for x in node.names)
        elif isinstance(node, ast.ImportFrom):
            above = package.rsplit(".", node.level - 1)[0] if node.level else None
            source = ".".join(filter(None, (above, node.module)))
            yield from ((_bound(x), f"{source}.{x.name}") for x in node.names)


def _bound(alias: ast.alias) -> str:
    return alias.asname or alias.name.partition(".")[0]


def _list_paths(node: ast.AST) -> Iterator[str]:
    """Lists the names in some code with all their attributes, and the fixtures that it asks for."""
    root = node
    while isinstance(root, ast.Attribute):
        root = root.value
    if isinstance(root, ast.Name):
        yield ast.unparse(node)
        return
    if isinstance(node, ast.arg):
        yield node.arg
    if isinstance(node, ast.Call) and ast.unparse(node.func) == "pytest.mark.usefixtures":
        yield from map(ast.literal_eval, node.args)
    for child in ast.iter_child_nodes(node):
        yield from _list_paths(child)


@functools.cache
def _list_defined(statement: ast.stmt) -> list[str]:
    if isinstance(statement, ast.FunctionDef | ast.AsyncFunctionDef | ast.ClassDef):
        return [statement.name]
    targets = getattr(statement, "targets", None) or [getattr(statement, "target", ast.Pass())]
    return [x.id for target in targets for x in ast.walk(target) if isinstance(x, ast.Name)]


def _is_test(statement: ast.stmt) -> bool:
    return isinstance(statement, ast.FunctionDef) and statement.name.startswith("test")


def _is_import(statement: ast.stmt) -> bool:
    return isinstance(statement, ast.Import | ast.ImportFrom)


def _applies_to_all(statement: ast.stmt) -> bool:
    decorators = map(ast.unparse, getattr(statement, "decorator_list", ()))
    return "pytestmark" in _list_defined(statement) or any("autouse" in x for x in decorators)


def _keep_imports(statement: ast.stmt, used: set[str]) -> str:
    """Returns an import of gossamer without the names that are not used, since they may be gone."""
    if not isinstance(statement, ast.ImportFrom) or not (statement.module or "").startswith(
        "gossamer"
    ):
        return ast.unparse(statement)
    names = [alias for alias in statement.names if _bound(alias) in used]
    return ast.unparse(ast.ImportFrom(statement.module, names, 0)) if names else ""
