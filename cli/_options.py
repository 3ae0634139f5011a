"""Lists the options of a command from the dataclass that tyro parses, for its help."""

import ast
import dataclasses
import functools
import inspect
import itertools
import textwrap
import types
import typing
from collections.abc import Iterator
from pathlib import Path
from typing import Any, Literal, NamedTuple

import tyro

_METAVARS = {int: "INT", float: "FLOAT", Path: "PATH"}
_LONGEST_CHOICES = 40  # characters; a longer list goes into the text, where lines can break


class Option(NamedTuple):
    """An option, or an argument by position."""

    flag: str  # empty for an argument by position
    aliases: tuple[str, ...]  # other flags that are understood
    metavar: str  # what the value is called; empty for a switch
    text: str  # what it does, with its default
    group: str  # the title of its section in the full help
    default: Any  # `dataclasses.MISSING` if it is required


def list_options(config_class: type, defaults: Any = None, prefix: str = "") -> Iterator[Option]:
    """Yields the options of a dataclass, with those of the dataclasses in its fields.

    Args:
        config_class: the dataclass.
        defaults: an instance whose values replace the defaults of the class, such as a preset.
        prefix: what the flags begin with after their dashes, such as ``optimizer.``.
    """
    hints = typing.get_type_hints(config_class, include_extras=True)
    for field in dataclasses.fields(config_class):
        kind, marks = _split_annotation(hints[field.name])
        if tyro.conf.Suppress in marks:
            continue
        default = _find_default(field) if defaults is None else getattr(defaults, field.name)
        name = field.name.replace("_", "-")
        if isinstance(kind, type) and dataclasses.is_dataclass(kind):
            yield from list_options(kind, default, f"{prefix}{name}.")
            continue

        is_positional = tyro.conf.Positional in marks
        own_prefix = "" if _read_setting(marks, "prefix_name") is False else prefix
        flag = f"--{own_prefix}{_read_setting(marks, 'name') or name}"
        metavar = _read_setting(marks, "metavar") or (name.upper() if is_positional else None)
        metavar = metavar or _name_value(kind)
        if ... in typing.get_args(kind):  # any number of words; by position, also none
            metavar = f"{metavar.removesuffix(' ...')} ..."
            default = () if is_positional else default
        text = _read_docstring(config_class, field.name)
        if len(metavar) > _LONGEST_CHOICES:
            text += f" One of {metavar.strip('{}').replace(',', ', ')}."
            metavar = "NAME"
        hint = _read_setting(marks, "help_behavior_hint")
        hint = _describe_default(default) if hint is None else hint
        yield Option(
            flag="" if is_positional else flag,
            aliases=tuple(_read_setting(marks, "aliases") or ()),
            metavar=metavar,
            text=f"{text} {hint}".strip(),
            group=_find_title(config_class, field.name, is_nested=bool(prefix)),
            default=default,
        )


def _split_annotation(annotation: Any) -> tuple[Any, tuple[Any, ...]]:
    """Splits a type into the bare one, without `None`, and the metadata of its `Annotated`."""
    marks = ()
    if typing.get_origin(annotation) is typing.Annotated:
        annotation, *marks = typing.get_args(annotation)
    if typing.get_origin(annotation) in (typing.Union, types.UnionType):
        members = [member for member in typing.get_args(annotation) if member is not type(None)]
        annotation, inner_marks = _split_annotation(members[0])
        marks = (*inner_marks, *marks)
    return annotation, tuple(marks)


def _read_setting(marks: tuple[Any, ...], name: str) -> Any:
    """Returns an argument that `tyro.conf.arg` got in an annotation, or None."""
    values = (getattr(mark, name, None) for mark in reversed(marks))  # the last one counts
    return next((value for value in values if value is not None), None)


def _find_default(field: dataclasses.Field[Any]) -> Any:
    if field.default_factory is not dataclasses.MISSING:
        return field.default_factory()
    return field.default


def _name_value(kind: Any) -> str:
    """Names the words that a type takes: ``INT``, ``{srt,vtt}``, ``PATH ...``; none for a bool."""
    members = typing.get_args(kind)
    if typing.get_origin(kind) is Literal:
        return "{" + ",".join(map(str, members)) + "}"
    if typing.get_origin(kind) is tuple:
        names = ("..." if x is ... else _name_value(_split_annotation(x)[0]) for x in members)
        return " ".join(names)
    return "" if kind is bool else _METAVARS.get(kind, "TEXT")


def _describe_default(default: Any) -> str:
    """Says what holds without an option; where that is nothing or depends, its docstring does."""
    if default is dataclasses.MISSING:
        return "(required)"
    if default is None or default is False or default in ((), ""):
        return ""
    if default is True:
        return "(default: on)"
    values = default if isinstance(default, tuple) else (default,)
    return f"(default: {' '.join(map(str, values))})"


def _find_title(config_class: type, name: str, *, is_nested: bool) -> str:
    """Finds the title of a field's group: the first line of its dataclass's docstring."""
    owner = config_class
    if not is_nested:  # a command inherits its options from one class for each subject
        bases = reversed(config_class.__mro__)
        owner = next(base for base in bases if name in inspect.get_annotations(base))
    title = (inspect.getdoc(owner) or "").partition("\n")[0].removesuffix(".")
    # A dataclass without a docstring gets its signature as one.
    return "more options" if title.startswith(f"{owner.__name__}(") else title


def _read_docstring(config_class: type, name: str) -> str:
    """Reads the string below a field, in its class or the nearest base that has one."""
    documented = (_read_docstrings(base) for base in config_class.__mro__[:-1])  # not `object`
    return next((texts[name] for texts in documented if name in texts), "")


@functools.cache
def _read_docstrings(config_class: type) -> dict[str, str]:
    """Reads the docstrings of a class's own fields from its source; Python does not keep them."""
    (definition,) = ast.parse(textwrap.dedent(inspect.getsource(config_class))).body
    assert isinstance(definition, ast.ClassDef)
    texts = {}
    for pair in itertools.pairwise(definition.body):
        match pair:
            case ast.AnnAssign(target=ast.Name(id=name)), ast.Expr(ast.Constant(str(text))):
                texts[name] = " ".join(text.split())
    return texts
