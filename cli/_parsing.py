"""Parses a command's words by tyro, and answers ``--help`` and ``--help-all``.

The help of tyro lists every option and alias in the order of the fields, which for a training is a
hundred. Ours begins with the few that most people need.
"""

import dataclasses
import re
import shutil
import textwrap
from collections.abc import Sequence
from typing import Any

import tyro

from ..core.guards.texts import show
from ._messages import HELP_FLAGS
from ._options import Option, list_options

_FOLDER_FLAGS = {"--run", "--output"}  # an option that has both shows both
_NARROWEST, _WIDEST = 60, 100  # columns of a help; longer lines are hard to read
_TEXT_COLUMN = 28  # where the texts of options begin; most flags fit before it


def parse[Config](
    config_class: type[Config],
    words: Sequence[str],
    command: str,
    description: str,
    *,
    common: Sequence[str] | None = None,
    defaults: Config | None = None,
) -> Config:
    """Makes a dataclass of a command's words.

    Args:
        config_class: has a field for each option, with its help as the field's docstring.
        words: those after the command.
        command: its words after ``gossamer``.
        description: paragraphs, and then perhaps lists under headings such as ``examples:``.
        common: the flags that ``--help`` shows, in this order; by default all.
        defaults: replaces the defaults of the class, as a preset does.

    Raises:
        SystemExit: with 0 after the help, and with 2 after a usage error.
    """
    program = f"gossamer {command}"
    flags = words[: words.index("--")] if "--" in words else words  # the others are values
    if set(flags).isdisjoint(HELP_FLAGS):
        given: dict[str, Any] = {} if defaults is None else {"default": defaults}
        return tyro.cli(config_class, prog=program, args=words, **given)
    options = list(list_options(config_class, defaults))
    show(_format_help(program, description, options, common, is_full="--help-all" in flags))
    raise SystemExit(0)


def _format_help(
    program: str,
    description: str,
    options: list[Option],
    common: Sequence[str] | None,
    *,
    is_full: bool,
) -> str:
    """Lays out the usage, the description, the common options, the others, and the examples."""
    positional = [option for option in options if not option.flag]
    by_flag = {option.flag: option for option in options if option.flag}
    first = [by_flag.pop(flag) for flag in (list(by_flag) if common is None else common)]
    others = list(by_flag.values())

    sections = {"arguments": positional, "common options" if others else "options": first}
    if is_full:
        for option in others:
            sections.setdefault(option.group, []).append(option)

    width = min(max(shutil.get_terminal_size().columns, _NARROWEST), _WIDEST)
    # Lists begin at the first heading, a word and a colon; they keep their lines.
    prose, *lists = re.split(r"\n\n(?=\w+:\n)", description)
    paragraphs = [_wrap(paragraph, width) for paragraph in prose.split("\n\n")]
    tables = [_format_section(title, rows, width) for title, rows in sections.items() if rows]
    if others and not is_full:
        lists.append(f"`{program} --help-all` lists {len(others)} more options.")

    usage = " ".join([program, "[OPTIONS]", *map(_name_argument, positional)])
    return "\n\n".join([f"usage: {usage}", *paragraphs, *tables, *lists])


def _format_section(title: str, options: list[Option], width: int) -> str:
    """Lays out options in two columns under a title."""
    lines = [f"{title}:"]
    for option in options:
        name = f"  {_name_option(option)}"
        text = textwrap.indent(_wrap(option.text, width - _TEXT_COLUMN), " " * _TEXT_COLUMN)
        is_beside = len(name) + 2 <= _TEXT_COLUMN  # else the text begins on the next line
        lines.append(name + text[len(name) :] if is_beside else f"{name}\n{text}")
    return "\n".join(lines)


def _wrap(text: str, width: int) -> str:
    """Breaks lines at spaces alone, so that flags and the names of models stay whole."""
    words = " ".join(text.split())
    return textwrap.fill(words, width, break_on_hyphens=False, break_long_words=False)


def _name_argument(option: Option) -> str:
    """Names an argument by position as a usage line does, such as ``MODEL`` or ``[AUDIO ...]``."""
    is_required = option.default is dataclasses.MISSING
    return option.metavar if is_required else f"[{option.metavar}]"


def _name_option(option: Option) -> str:
    """Writes an option as it is typed, such as ``--beam INT`` or ``--vad, --no-vad``."""
    flags = [option.flag]
    if {option.flag, *option.aliases} == _FOLDER_FLAGS:
        flags += option.aliases
    if option.default is True and not option.metavar:
        group, dot, name = option.flag.removeprefix("--").rpartition(".")
        flags.append(f"--{group}{dot}no-{name}")
    return f"{', '.join(flags)} {option.metavar}".strip()
