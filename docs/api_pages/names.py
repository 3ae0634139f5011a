"""Which names gossamer offers, from its source as griffe reads it: nothing is imported.

A package offers what its stub lists. A listed module that has no stub offers its functions and
classes that have an example; if there are none, it offers its constants.
"""

import ast
import functools
from collections.abc import Iterator
from pathlib import Path

from griffe import GriffeError, Module, ModulesCollection, Object, visit

PACKAGES = (
    "core",
    "speech",
    "vision",
    "language",
    "physics",
    "standalone",
    "papers",
    "testing",
    "cli",
)
HEADING = "# Section: "  # in a stub, it starts a table of the reference


def read_modules(root: Path) -> dict[Path, Module]:
    """Reads the modules below the root of the repository, each package before what is inside."""
    collection = ModulesCollection()
    modules: dict[Path, Module] = {}
    paths = [root / "__init__.py"]
    paths += [path for package in PACKAGES for path in (root / package).rglob("*.py")]
    for path in sorted(paths, key=lambda path: (path.parent, path.stem != "__init__", path.stem)):
        location = path.parent if path.stem == "__init__" else path
        parent = modules.get(location.parent / "__init__.py")
        name = location.stem if parent else "gossamer"
        source = read_source(path)
        modules[path] = visit(name, path, source, parent=parent, modules_collection=collection)
        (parent or collection).set_member(name, modules[path])
    return modules


@functools.cache
def read_source(path: Path) -> str:
    """The source of a module, followed by its stub if it has one."""
    stub = path.with_suffix(".pyi")
    return path.read_text("utf-8") + (stub.read_text("utf-8") if stub.exists() else "")


def has_stub(member: Object) -> bool:
    """Whether something is a package with a stub, and so with a page of the reference."""
    return member.is_module and member.filepath.with_suffix(".pyi").exists()


def has_example(member: Object) -> bool:
    """Whether a docstring has the section ``Example:``."""
    return bool(member.docstring) and "\nExample:\n" in member.docstring.value


def offered_by(module: Module) -> dict[str, Object]:
    """The definitions of what a package or a listed module offers, by their names there."""
    if has_stub(module):
        listing = module.filepath.with_suffix(".pyi").read_text("utf-8")
        imports = [node for node in ast.parse(listing).body if isinstance(node, ast.ImportFrom)]
        return {
            alias.name: _definition((module[node.module] if node.module else module)[alias.name])
            for node in imports
            for alias in node.names
        }
    source = read_source(module.filepath)
    members = {
        name: _definition(member)
        for name, member in module.members.items()
        if not name.startswith("_") and (not member.is_alias or f" {name} as {name}\n" in source)
    }
    shown = {name: x for name, x in members.items() if has_example(x) and not x.is_module}
    return shown or {name: member for name, member in members.items() if name.isupper()}


def group_names(module: Module) -> dict[str, list[str]]:
    """The offered names by the heading above them in the stub; by "" where there is none."""
    headings, heading = {}, ""
    for line in read_source(module.filepath).splitlines():
        if line.startswith(HEADING):
            heading = line.removeprefix(HEADING)
        elif line.startswith("from "):
            headings[line.split()[-1]] = heading
    groups: dict[str, list[str]] = {}
    for name in offered_by(module):
        groups.setdefault(headings.get(name, ""), []).append(name)
    return groups


def shortest_names(modules: dict[Path, Module]) -> dict[str, Object]:
    """The definition of everything that is offered, once, by its shortest full name."""
    packages = [module for module in modules.values() if has_stub(module)]
    offers = [offer for package in packages for offer in _walk(package.path, package)]
    shortest = {}
    for name, member in sorted(offers, key=lambda offer: (offer[0].count("."), offer[0])):
        shortest.setdefault(member.path, (name, member))
    return dict(shortest.values())


def public_name(name: str, scope: Object | None, offered: dict[str, Object]) -> str:
    """The name under which the reference shows what a docstring or an annotation mentions.

    Args:
        name: as it is written, such as ``topology.ring``.
        scope: the class or module in which it is written; those around it are searched too.
        offered: the result of `shortest_names`.

    Returns:
        The full name in the reference, or `name` itself if it means nothing that is offered.
    """
    while scope is not None:
        try:
            meant = _definition(scope[name])
        except (KeyError, GriffeError):
            scope = scope.parent
            continue
        for full_name, member in offered.items():
            if member is meant:
                return full_name
            if member.is_class and member is meant.parent:
                return f"{full_name}.{meant.name}"
        break
    return name


def _walk(name: str, module: Module) -> Iterator[tuple[str, Object]]:
    """A module and all that it offers, by full names, without the packages that have stubs."""
    yield name, module
    for short_name, member in offered_by(module).items():
        if not member.is_module:
            yield f"{name}.{short_name}", member
        elif not has_stub(member):
            yield from _walk(f"{name}.{short_name}", member)


def _definition(member) -> Object:
    return member.final_target if member.is_alias else member
