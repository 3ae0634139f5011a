"""The texts and lengths of a data source's examples, kept from one launch to the next.

A source is known by its ``repr``, which grain requires to name its content. That is a promise and
no proof, so `data_sources` also compares examples with the index: some at once, and then each one
that is read.
"""

import contextlib
import dataclasses
import hashlib
import json
import re
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from ...core.files import cache_entries, cache_kinds, caching, whole_file
from . import dependencies

# A repr that has an address, or leaves something out, does not name the content.
_VAGUE = re.compile(r" at 0x[0-9a-fA-F]+|\.\.\.")


@dataclasses.dataclass(frozen=True)
class Index:
    """The usable examples of a data source."""

    positions: Sequence[int]  # in the source, ascending
    samples: Sequence[int]  # after resampling
    texts: Sequence[str]  # normalized


def locate(source: Any, options: object) -> Path | None:
    """Returns the file of a source's index; None if nothing tells its content.

    The ``repr`` of `options` must have everything else on which the index depends.
    """
    if isinstance(source, list | tuple) or _VAGUE.search(name := repr(source)):
        return None
    identity = type(source).__qualname__, name, len(source), _describe_version(source)
    key = ascii((identity, options, dependencies.digest_code()))
    digest = hashlib.sha256(key.encode()).hexdigest()[:32]
    return caching.cache_dir() / "sources" / f"{digest}.json"


def read(path: Path) -> Index | None:
    """Reads an index; None if there is none, or it is damaged."""
    try:
        return Index(**json.loads(path.read_bytes()))
    except (OSError, ValueError, TypeError):
        return None


def write(path: Path, index: Index) -> None:
    """Keeps an index, unless the cache cannot be written."""
    with contextlib.suppress(OSError):
        cache_entries.claim(path.parent, cache_kinds.SOURCES)
        whole_file.write_text(path, json.dumps(vars(index)))


def _describe_version(source: Any) -> str:
    """Describes what the ``repr`` of Hugging Face's and of tensorflow-datasets' sources omits."""
    folder = getattr(getattr(source, "dataset_info", None), "data_dir", None)
    if folder is None:
        return str(getattr(source, "_fingerprint", ""))
    # The folder's path has the configuration and the version.
    return dependencies.digest_states([folder, *sorted(Path(folder).glob("*"))])
