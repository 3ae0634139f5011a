"""``gossamer cache``: list and remove what gossamer has cached."""

import dataclasses
import datetime
import sys

from ..core.files import cache_entries, caching, locks
from ..core.files.cache_entries import Entry
from ..core.guards.texts import show
from ..core.models.hub_names import SHORT_NAMES
from ._parsing import parse

DESCRIPTION = """List or remove entries in gossamer's cache. Removed entries are rebuilt when
needed. Downloaded models are stored separately, in the Hugging Face Hub cache; see
`hf cache --help`.

examples:
  gossamer cache
  gossamer cache --remove openai/whisper-base graphs
  gossamer cache --clear"""


@dataclasses.dataclass(frozen=True)
class _Arguments:
    remove: tuple[str, ...] = ()
    """Cache entries to remove. Pass an entry's name as listed, a cache folder such as `texts`, or
    the name of a quantized model."""
    clear: bool = False
    """Remove all cache entries. Files that gossamer did not write are never removed."""


def main(words: list[str]) -> int:
    """Runs ``gossamer cache`` with the words after it; returns the exit status.

    It removes the named entries, or all; without options it lists each with its size, date and
    contents.
    """
    arguments = parse(_Arguments, words, "cache", DESCRIPTION)
    entries = cache_entries.list_entries(caching.cache_dir())
    if arguments.remove:
        return _remove(_choose(entries, arguments.remove))
    if arguments.clear:
        return _remove(entries)
    width = max((len(entry.name) for entry in entries), default=0)
    for entry in entries:
        day = datetime.date.fromtimestamp(entry.time)
        contents = entry.kind.description + (f": {entry.origin}" if entry.origin else "")
        show(f"{entry.name:<{width}}  {_format_size(entry.size):>11}  {day}  {contents}")
    show(f"{_format_size(sum(entry.size for entry in entries))} in {caching.cache_dir()}")
    return 0


def _choose(entries: list[Entry], names: tuple[str, ...]) -> list[Entry]:
    """Returns the entries with some names; nothing is removed if one of them is mistyped."""
    chosen = []
    for name in names:
        known_as = {name, SHORT_NAMES.get(name, name)} - {""}
        matches = [
            entry
            for entry in entries
            if known_as & {entry.name, entry.origin} or entry.name.startswith(f"{name}/")
        ]
        if not matches:
            raise ValueError(f"the cache has no entry {name!r}; `gossamer cache` lists them.")
        chosen += matches
    return list(dict.fromkeys(chosen))


def _remove(entries: list[Entry]) -> int:
    """Deletes cache entries, except those that another process is making, and prints the size.

    Returns the exit status: 1 if an entry had to stay, else 0.
    """
    busy = [entry for entry in entries if locks.is_busy(entry.path)]
    idle = [entry for entry in entries if entry not in busy]
    for entry in idle:
        cache_entries.remove(entry.path, entry.kind)
    show(f"Removed {_format_size(sum(entry.size for entry in idle))}.")
    for entry in idle:
        if entry.path.exists():
            show(f"{entry.name} keeps the files that gossamer did not write.", file=sys.stderr)
    for entry in busy:
        show(f"{entry.name} stays: another process is making it.", file=sys.stderr)
    return 1 if busy else 0


def _format_size(size: int) -> str:
    return f"{size / 1e6:,.1f} MB"
