"""All files below a folder of a user's data.

`Path.rglob` passes over linked folders and those that cannot be read, without a word.
"""

import collections
import os
from collections.abc import Iterable
from pathlib import Path

from ..guards import user_warnings

_MOST_SUFFIXES = 5  # that a count names, so that it stays one line


def list_files(folder: Path) -> list[Path]:
    """Lists the files at any depth, sorted; warns of a folder that cannot be read.

    Links to folders are followed, and each folder is visited once. The files ``._NAME``, in which
    macOS keeps the attributes of NAME on foreign disks and in archives, are passed over.
    """

    def warn(error: OSError) -> None:
        user_warnings.warn(f"{error.filename}: is left out: {error.strerror}.")

    # Links wait until the end, so that a folder which has a path of its own is listed by that.
    files, visited, roots = [], set(), collections.deque([folder])
    while roots:
        for parent, subfolders, names in os.walk(roots.popleft(), onerror=warn):
            if os.path.realpath(parent) in visited:
                subfolders.clear()
                continue
            visited.add(os.path.realpath(parent))
            subfolders.sort()
            files += [Path(parent, name) for name in names if not name.startswith("._")]
            links = filter(os.path.islink, (Path(parent, name) for name in subfolders))
            # A link upward would bring in all that lies beside the folder.
            roots += [link for link in links if link.resolve() not in folder.resolve().parents]
    return sorted(files)


def count_by_suffix(files: Iterable[Path]) -> str:
    """Counts files for a message, as "3 .raw, 1 without a suffix"; empty if there are none."""
    counts = collections.Counter(file.suffix.lower() or "without a suffix" for file in files)
    named = counts.most_common(_MOST_SUFFIXES)
    parts = [f"{number} {suffix}" for suffix, number in named]
    if others := counts.total() - sum(number for _, number in named):
        parts.append(f"{others} more")
    return ", ".join(parts)
