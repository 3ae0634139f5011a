"""Refuses work that the disk or the memory of this machine cannot hold, before it begins."""

import contextlib
import math
import os
import shutil
from collections.abc import Iterable
from pathlib import Path

# The memory that a container may use, under cgroups of version 2 and 1.
_CONTAINER_LIMITS = "/sys/fs/cgroup/memory.max", "/sys/fs/cgroup/memory/memory.limit_in_bytes"


def check_disk(needs: Iterable[tuple[Path, float, str]], purpose: str) -> None:
    """Raises `ValueError` unless each disk has room for all that is to be written on it.

    Args:
        needs: a folder, which need not exist; the bytes that go there; and the environment variable
            that moves it.
        purpose: begins the message, as "NAME: its first use".
    """
    disks: dict[int, list[tuple[Path, float, str]]] = {}
    for folder, size, variable in needs:
        # Folders on one device share its room; one that is missing lies on its nearest parent's.
        existing = next(path for path in (folder, *folder.absolute().parents) if path.exists())
        disks.setdefault(existing.stat().st_dev, []).append((existing, size, variable))
    for on_disk in disks.values():
        folders, sizes, variables = zip(*on_disk, strict=True)
        if (free := shutil.disk_usage(folders[0]).free) < sum(sizes):
            raise ValueError(
                f"{purpose} needs {sum(sizes) / 1e9:.1f} GB on the disk of {folders[0]}, which has "
                f"{free / 1e9:.1f} GB free; make room, or set {' and '.join(variables)} to a "
                "folder on another disk."
            )


def check_memory(size: float, purpose: str, remedy: str) -> None:
    """Raises `ValueError` if the machine, or its container, has less memory than `size` bytes."""
    if (memory := count_memory()) < size:
        raise ValueError(
            f"{purpose} needs {size / 1e9:.1f} GB of memory, and this machine has "
            f"{memory / 1e9:.1f} GB; {remedy}."
        )


def count_memory() -> float:
    """Counts the bytes of memory of this machine or its container; infinity if that is unknown."""
    limits = [math.inf]
    with contextlib.suppress(AttributeError, ValueError, OSError):  # Windows has no `sysconf`
        limits.append(os.sysconf("SC_PAGE_SIZE") * os.sysconf("SC_PHYS_PAGES"))
    for path in _CONTAINER_LIMITS:
        with contextlib.suppress(ValueError, OSError):  # without a limit the file says "max"
            limits.append(int(Path(path).read_text()))
    return min(limits)
