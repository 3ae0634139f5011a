"""Counts the available cores and memory, and raises early if work will not fit.

Docker, Kubernetes, Slurm and systemd limit a job through control groups (cgroups), while the usual
system calls still report the entire host. A limit on any ancestor of a cgroup applies to it too.
"""

import contextlib
import functools
import math
import os
import platform
import re
import shutil
from collections.abc import Iterable, Iterator
from pathlib import Path

# The memory that a container may use, under cgroups of version 2 and 1.
_CONTAINER_LIMITS = "/sys/fs/cgroup/memory.max", "/sys/fs/cgroup/memory/memory.limit_in_bytes"
_PROC_SELF = Path("/proc/self")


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


def describe_processor() -> str:
    """Returns the name, family and model of the processor where Linux reports them."""
    try:
        lines = Path("/proc/cpuinfo").read_text(encoding="utf-8").splitlines()
    except OSError:
        return platform.processor() or platform.machine()
    fields = {
        key.strip(): value.strip()
        for key, _, value in (line.partition(":") for line in lines if line)
    }
    if not {"model name", "cpu family", "model"} <= fields.keys():  # as on Arm
        return platform.machine()
    return f"{fields['model name']} (family {fields['cpu family']}, model {fields['model']})"


def count_memory() -> float:
    """Counts the bytes of memory that the machine and its cgroups allow; infinity if unknown."""
    limits = [math.inf]
    with contextlib.suppress(AttributeError, ValueError, OSError):  # Windows has no `sysconf`
        limits.append(os.sysconf("SC_PAGE_SIZE") * os.sysconf("SC_PHYS_PAGES"))
    files = [Path(path) for path in _CONTAINER_LIMITS]
    for cgroup in _find_cgroups("memory"):
        files += [cgroup / "memory.max", cgroup / "memory.limit_in_bytes"]
        # Version 1 also reports the limit of ancestors that a container cannot see.
        statistics = _read(cgroup / "memory.stat")
        limits += map(int, re.findall(r"hierarchical_memory_limit (\d+)", statistics))
    # Without a limit, version 2 says "max" and version 1 a huge number.
    limits += [int(text) for text in map(_read, files) if text.isdecimal()]
    return min(limits)


def count_cores() -> int:
    """Counts the cores that this process may use, given its CPU affinity and cgroup quota."""
    if hasattr(os, "sched_getaffinity"):
        return min([len(os.sched_getaffinity(0)), *_read_cpu_quotas()])
    return os.cpu_count() or 1


@functools.cache  # The native kernels count the cores for every matmul.
def _read_cpu_quotas() -> tuple[int, ...]:
    """Returns the CPU quotas that apply to this process, in cores, rounded up."""
    quotas = []
    for cgroup in _find_cgroups("cpu"):
        quota, _, period = _read(cgroup / "cpu.max").partition(" ")
        if not quota:  # version 1
            quota, period = _read(cgroup / "cpu.cfs_quota_us"), _read(cgroup / "cpu.cfs_period_us")
        with contextlib.suppress(ValueError, ZeroDivisionError):
            if int(quota) > 0:  # Without a quota, version 2 says "max" and version 1 says -1.
                quotas.append(math.ceil(int(quota) / int(period)))
    return tuple(quotas)


def _find_cgroups(controller: str) -> Iterator[Path]:
    """Yields the directories of this process's cgroup and its visible ancestors; see cgroups(7).

    Their files hold the limits of a `controller`, "cpu" or "memory". The cgroup /jobs/7 of a
    hierarchy mounted at /sys/fs/cgroup gives /sys/fs/cgroup/jobs/7, /sys/fs/cgroup/jobs and
    /sys/fs/cgroup.
    """
    cgroup_paths = _read_cgroup_paths(controller)
    for line in _read(_PROC_SELF / "mountinfo").splitlines():
        # Each line is "ID parent device root mount-point ... - type source options".
        mount, _, file_system = line.partition(" - ")
        fields = file_system.split(" ")
        file_system_type, options = fields[0], fields[-1].split(",")
        if file_system_type not in cgroup_paths:
            continue
        if file_system_type == "cgroup" and controller not in options:
            continue  # Version 1 mounts a separate hierarchy for each controller.
        # A container often mounts only the subtree at `root`, which may not contain our cgroup.
        root, mount_point = map(_unescape, mount.split(" ")[3:5])
        path = cgroup_paths[file_system_type]
        if not path.is_relative_to(root):
            continue
        relative = path.relative_to(root)
        if ".." not in relative.parts:
            yield from (mount_point / level for level in (relative, *relative.parents))


def _read_cgroup_paths(controller: str) -> dict[str, Path]:
    """Returns this process's cgroup for a controller, such as "cpu", by file system type.

    The type is "cgroup" for version 1 of cgroups, and "cgroup2" for version 2.
    """
    paths = {}
    for controllers, path in re.findall(r"(?m)^\d+:([^:]*):(.*)$", _read(_PROC_SELF / "cgroup")):
        # Each line is "ID:controllers:path", and version 2 lists no controllers.
        if not controllers:
            paths["cgroup2"] = Path(path)
        elif controller in controllers.split(","):
            paths["cgroup"] = Path(path)
    return paths


def _unescape(field: str) -> Path:
    """Decodes a path in mountinfo, where spaces and backslashes are octal escapes."""
    return Path(re.sub(r"\\([0-7]{3})", lambda match: chr(int(match[1], 8)), field))


def _read(path: Path) -> str:
    """Returns the text of a kernel file; empty if it is missing or unreadable."""
    try:
        return os.fsdecode(path.read_bytes()).strip()
    except OSError:
        return ""
