"""A page for every module, from its source as griffe reads it: nothing is imported.

Only the source has the comments behind fields and constants that tell their shapes, and signatures
as they were written.
"""

import functools
import re
import textwrap
from collections.abc import Iterator, Sequence
from pathlib import Path

from griffe import Alias, Attribute, Class, Function, GriffeError, Module, ModulesCollection, visit

from .docstrings import attributes, escape, to_rst

PACKAGES = ("core", "speech", "vision", "language", "physics", "cli")
RECORDS = ("NamedTuple", "dataclass", "nn.Module")  # their fields are their arguments
HIDDEN_BASES = ("NamedTuple", "abc.ABC", "object")
LONGEST_VALUE = 70  # characters of a constant or default that are shown
HEAD = """\
Reference
=========

Most programs need only the names below. Shapes of arrays are written ``[batch, time]``.

{doors}

All modules
-----------

.. toctree::
   :maxdepth: 1

"""


def read_modules(root: Path) -> dict[Path, Module]:
    """Reads the modules below the root of the repository, each package before what is inside."""
    collection = ModulesCollection()
    found: dict[Path, Module] = {}
    inside = [path for package in PACKAGES for path in sorted((root / package).rglob("*.py"))]
    for path in sorted([root / "__init__.py", *inside], key=lambda x: (x.parent, x.stem)):
        is_package = path.stem == "__init__"
        names = path.relative_to(root).with_suffix("").parts
        if any(name.startswith("_") for name in names[: -1 if is_package else None]):
            continue
        folder = path.parent.parent if is_package else path.parent
        parent = found.get(folder / "__init__.py")
        name = (path.parent.name if parent else "gossamer") if is_package else path.stem
        text = "\n".join(_lines(path))
        found[path] = visit(name, path, text, parent=parent, modules_collection=collection)
        (parent or collection).set_member(name, found[path])
    return found


def public(thing: Module | Class) -> Iterator[Module | Class | Function | Attribute]:
    """What a module or class defines without a leading underscore, as it stands."""
    constructor = thing.members.get("__init__")
    inside = range(constructor.lineno, constructor.endlineno + 1) if constructor else ()
    for name, member in thing.members.items():
        if isinstance(member, Alias) or (name.startswith("_") and name != "__call__"):
            continue
        if member.is_module or member.lineno not in inside:  # no assignment to `self`
            yield member


def write(folder: Path, modules: Sequence[Module]) -> None:
    """Writes the pages that changed, and removes those of modules that are gone.

    Args:
        folder: of all these pages.
        modules: gossamer itself, then all others.
    """
    top, *others = modules
    pages = {f"{page_name(module)}.rst": page(module) for module in others}
    doors = [top, *(top[name] for name in PACKAGES)]
    pages["index.rst"] = HEAD.format(doors=_join([*map(_list_door, doors)])) + "".join(
        f"   {one.name} <{page_name(one)}>\n" for one in public(top) if one.is_module
    )
    for path in folder.rglob("*.rst"):
        if str(path.relative_to(folder)) not in pages:
            path.unlink()
    for name, text in pages.items():
        path = folder / name
        if not path.exists() or path.read_text(encoding="utf-8") != text:
            path.parent.mkdir(parents=True, exist_ok=True)
            path.write_text(text, encoding="utf-8")


def _list_door(package: Module) -> str:
    """A table of the names that a package offers, with the first line of each one's docstring."""
    rows = "".join(
        f"   * - :py:obj:`{name} <{package[name].canonical_path}>`\n"
        f"     - {escape(_doc(package[name]).splitlines()[0])}\n"
        for name in exports(package)
    )
    title = f"{package.path}\n{'-' * len(package.path)}"
    return rows and f"{title}\n\n.. list-table::\n   :widths: 30 70\n   :class: modules\n\n{rows}"


def page_name(module: Module) -> str:
    """The page of a module, relative to the folder of all these pages."""
    path = "/".join(module.path.split(".")[1:])
    return f"{path}/index" if module.is_init_module else path


def page(module: Module) -> str:
    """The page of a module: its docstring, what is inside, and what it passes on."""
    title = module.path.removeprefix("gossamer.")
    parts = [f"{title}\n{'=' * len(title)}", f".. py:module:: {module.path}", to_rst(_doc(module))]
    if passed := exports(module):
        parts.append("Offered here, defined elsewhere:")
        parts.append("\n".join(f"- `{module[name].target_path}`" for name in passed))
    members = list(public(module))
    parts += [describe(member) for member in members if not member.is_module]
    if inside := sorted((x for x in members if x.is_module), key=lambda x: x.name):
        table = "\n".join(
            f"   * - :py:mod:`{one.name} <{one.path}>`\n     - {escape(_doc(one).splitlines()[0])}"
            for one in inside
        )
        names = "\n".join(f"   {one.name} </docs/api/{page_name(one)}>" for one in inside)
        parts.append(f".. list-table::\n   :widths: 30 70\n   :class: modules\n\n{table}")
        parts.append(f".. toctree::\n   :hidden:\n\n{names}")
    return _join(parts) + "\n"


def exports(module: Module) -> list[str]:
    """The names from other modules that one offers as its own, by `__all__` or ``x as x``."""
    listed = {str(name) for name in module.exports or ()}
    listed |= set(re.findall(r"\b(\w+) as \1\b", "\n".join(_lines(module.filepath))))
    return sorted(name for name in listed if isinstance(module.members.get(name), Alias))


def describe(member: Class | Function | Attribute) -> str:
    """The directive of a function, class, constant or field."""
    if isinstance(member, Class):
        return _describe_class(member)
    in_class = isinstance(member.parent, Class)
    if isinstance(member, Function):
        marks = sorted(member.labels & {"classmethod", "staticmethod"})
        kind = "method" if in_class else "function"
        return _directive(kind, _signature(member), dict.fromkeys(marks, ""), _doc(member))
    options = {"type": member.annotation} if member.annotation else {}
    if "property" in member.labels:
        return _directive("property", member.name, options, _doc(member))
    if member.value and len(str(member.value)) <= LONGEST_VALUE:
        options["value"] = member.value
    kind = "attribute" if in_class else "data"
    return _directive(kind, member.name, options, _doc(member) or comment(member))


def comment(member: Attribute) -> str:
    """The comment at the end of a statement, or the lines of one above it."""
    lines = _lines(member.filepath)
    _, mark, text = lines[member.endlineno - 1].partition("  # ")
    if mark:
        return text
    above = []
    for line in reversed(lines[: member.lineno - 1]):
        if not line.startswith("# "):
            break
        above.insert(0, line[2:])
    return "\n".join(above)


def fields(record: Class) -> dict[str, str]:
    """The fields that are arguments of a class, those of its bases first, and their defaults."""
    marks = [*map(str, record.bases), *(str(one.value) for one in record.decorators)]
    if not any(mark.partition("(")[0].endswith(RECORDS) for mark in marks):
        return {}
    found = {name: value for base in record.resolved_bases for name, value in fields(base).items()}
    for name, member in record.members.items():
        if "instance-attribute" in member.labels and member.annotation and member.is_attribute:
            value = "" if member.value is None else str(member.value)
            found[name] = value if len(value) <= LONGEST_VALUE else "..."
    return found


def full_name(name: str, here: Module, owner: str | None) -> str:
    """What a name in a module means: a field, something imported, of the module or around it.

    Args:
        name: such as ``mixing.pull``.
        here: the module.
        owner: the class in whose documentation the name is, if any.

    Returns:
        The full name of its definition, or the name itself if nothing in gossamer has it.
    """
    scope = here[owner] if owner else here
    while scope:
        try:
            return scope[name].canonical_path
        except (KeyError, GriffeError):
            scope = scope.parent
    return name


def _describe_class(member: Class) -> str:
    doc = _doc(member)
    constructor = member.members.get("__init__")
    if isinstance(constructor, Function):
        arguments = _signature(constructor).removeprefix("__init__").removesuffix(" -> None")
    else:
        found = [f"{name}={value}" if value else name for name, value in fields(member).items()]
        arguments = f"({', '.join(found)})" if found else ""
    bases = [str(base) for base in member.bases if str(base) not in HIDDEN_BASES]
    body = [f"Bases: {', '.join(f':py:obj:`{base}`' for base in bases)}"] if bases else []
    body.append(to_rst(doc))
    body += [describe(one) for one in public(member) if one.name not in attributes(doc)]
    kind = "exception" if any(base.endswith(("Error", "Exception")) for base in bases) else "class"
    return f".. py:{kind}:: {member.name}{arguments}\n\n{textwrap.indent(_join(body), '   ')}"


def _signature(function: Function) -> str:
    """As it is called: without ``self`` or ``cls``."""
    return re.sub(r"\((self|cls)\b(, )?", "(", function.signature(return_type=True), count=1)


def _directive(kind: str, signature: str, options: dict, doc: str) -> str:
    lines = [f":{name}: {value}".rstrip() for name, value in options.items()]
    body = "\n".join([*lines, "", to_rst(doc)])
    return f".. py:{kind}:: {signature}\n{textwrap.indent(body, '   ')}"


def _doc(member: Module | Class | Function | Attribute) -> str:
    return member.docstring.value if member.docstring else ""


def _join(parts: list[str]) -> str:
    return "\n\n".join(part.rstrip("\n") for part in parts if part.strip())


@functools.cache
def _lines(path: Path) -> list[str]:
    """The source of a module, and behind that of a package the names that its stub offers."""
    stub = path.with_suffix(".pyi")
    text = path.read_text("utf-8") + (stub.read_text("utf-8") if stub.exists() else "")
    return text.splitlines()
