"""The pages of the reference: one for each package that has a stub, and the source they link to.

Only the source has the comments behind fields and constants that tell their shapes, and signatures
as they were written.
"""

import re
import textwrap
from collections.abc import Iterable, Iterator
from pathlib import Path

from griffe import Attribute, Class, Function, Module, Object

from .docstrings import attributes, escape, to_rst
from .names import group_names, has_stub, offered_by, read_source

RECORDS = ("NamedTuple", "dataclass", "nn.Module")  # their fields are their arguments
HIDDEN_BASES = ("NamedTuple", "abc.ABC", "object")
LONGEST_VALUE = 70  # characters of a constant or default that are shown
INDEX = """\
API reference
=============

Start with :doc:`gossamer`, which lists the recommended call for each task. Each public name is
documented once, under its shortest import path. Names that are not listed are internal.
Array shapes are written ``[batch, time]``.

{table}

.. toctree::
   :hidden:

"""
SOURCE = """\
:orphan:
:nosearch:

{title}

.. literalinclude:: /{path}
"""


def write(folder: Path, offered: dict[str, Object], sources: Iterable[Module]) -> None:
    """Writes the pages that changed, and removes those that are no longer wanted.

    Args:
        folder: where all pages of the reference lie.
        offered: the result of `names.shortest_names`.
        sources: the modules whose source gets a page.
    """
    packages = {name: member for name, member in sorted(offered.items()) if has_stub(member)}
    pages = {name: page(name, offered) for name in packages}
    pages["index"] = INDEX.format(table=_table(packages, offered))
    pages["index"] += "".join(f"   {name}\n" for name in packages)
    root = offered["gossamer"].filepath.parent
    for module in sources:
        path = module.filepath.relative_to(root).as_posix()
        pages[source_page(module)] = SOURCE.format(title=_title(path, "="), path=path)

    texts = {folder / f"{name}.rst": text for name, text in pages.items()}
    for path in set(folder.rglob("*.rst")) - set(texts):
        path.unlink()
    for path, text in texts.items():
        if not path.exists() or path.read_text(encoding="utf-8") != text:
            path.parent.mkdir(parents=True, exist_ok=True)
            path.write_text(text, encoding="utf-8")


def source_page(module: Module) -> str:
    """The page that shows a module's source, relative to the folder of the reference."""
    return f"source/{module.path}"


def page(name: str, offered: dict[str, Object], underline: str = "=") -> str:
    """The page of a package, or the section of a module that it lists.

    Its table has all names that are offered there. Those with a shorter name elsewhere are links
    to that page; the others are described below the table.
    """
    module = offered[name]
    members = offered_by(module)
    parts = [_title(name, underline), f".. py:module:: {name}", to_rst(_doc(module))]
    for heading, names in group_names(module).items():
        parts.append(heading and f".. rubric:: {escape(heading)}")
        parts.append(_table({name: members[name] for name in names}, offered))
    sections = []
    for short_name, member in members.items():
        if f"{name}.{short_name}" not in offered or has_stub(member):
            continue
        if member.is_module:
            sections.append(page(f"{name}.{short_name}", offered, "-"))
        else:
            link = f":doc:`{member.module.path} <{source_page(member.module)}>`"
            parts += [describe(member), f"   Source: {link}"]
    return _join(parts + sections) + "\n"


def public(owner: Class) -> Iterator[Class | Function | Attribute]:
    """The methods and fields of a class that have no leading underscore, as they stand."""
    constructor = owner.members.get("__init__")
    inside = range(constructor.lineno, constructor.endlineno + 1) if constructor else ()
    for name, member in owner.members.items():
        is_hidden = member.is_alias or (name.startswith("_") and name != "__call__")
        if not is_hidden and member.lineno not in inside:  # no assignment to `self`
            yield member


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
    lines = read_source(member.filepath).splitlines()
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
    marks = [*map(str, record.bases), *(str(decorator.value) for decorator in record.decorators)]
    if not any(mark.partition("(")[0].endswith(RECORDS) for mark in marks):
        return {}
    defaults = {}
    for base in record.resolved_bases:
        defaults |= fields(base)
    for name, member in record.members.items():
        if "instance-attribute" in member.labels and member.annotation and member.is_attribute:
            value = "" if member.value is None else str(member.value)
            defaults[name] = value if len(value) <= LONGEST_VALUE else "..."
    return defaults


def _table(members: dict[str, Object], offered: dict[str, Object]) -> str:
    """Names as links into the reference, each with the first line of its docstring."""
    full_names = {member.path: name for name, member in offered.items()}
    rows = ""
    for name, member in members.items():
        text = _doc(member) or (comment(member) if member.is_attribute else "")
        summary, _, _ = text.partition("\n")
        rows += f"   * - :py:obj:`{name} <{full_names[member.path]}>`\n     - {escape(summary)}\n"
    return rows and f".. list-table::\n   :widths: 30 70\n\n{rows}"


def _title(text: str, underline: str) -> str:
    return f"{escape(text)}\n{underline * len(escape(text))}"


def _describe_class(member: Class) -> str:
    doc = _doc(member)
    constructor = member.members.get("__init__")
    if isinstance(constructor, Function):
        arguments = _signature(constructor).removeprefix("__init__").removesuffix(" -> None")
    else:
        written = [f"{name}={value}" if value else name for name, value in fields(member).items()]
        arguments = f"({', '.join(written)})" if written else ""
    bases = [str(base) for base in member.bases if str(base) not in HIDDEN_BASES]
    body = [f"Bases: {', '.join(f':py:obj:`{base}`' for base in bases)}"] if bases else []
    body.append(to_rst(doc))
    body += [describe(inner) for inner in public(member) if inner.name not in attributes(doc)]
    kind = "exception" if any(base.endswith(("Error", "Exception")) for base in bases) else "class"
    return f".. py:{kind}:: {member.name}{arguments}\n\n{textwrap.indent(_join(body), '   ')}"


def _signature(function: Function) -> str:
    """The signature as a caller writes it: without ``self`` or ``cls``."""
    return re.sub(r"\((self|cls)\b(, )?", "(", function.signature(return_type=True), count=1)


def _directive(kind: str, signature: str, options: dict, doc: str) -> str:
    lines = [f":{name}: {value}".rstrip() for name, value in options.items()]
    body = "\n".join([*lines, "", to_rst(doc)])
    return f".. py:{kind}:: {signature}\n{textwrap.indent(body, '   ')}"


def _doc(member: Object) -> str:
    return member.docstring.value if member.docstring else ""


def _join(parts: list[str]) -> str:
    return "\n\n".join(part.rstrip("\n") for part in parts if part.strip())
