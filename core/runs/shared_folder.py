"""Checks that all processes of a run see the same folder, before a checkpoint depends on it."""

import os
import secrets
import time
from typing import Any

import numpy as np
from jax.experimental import multihost_utils

from .. import processes
from . import buckets

REMEDY = "mount one network file system (NFS, for example) at this path on every host"
_VISIBLE_SECONDS = 5.0  # a margin for network file systems that show a new file late


class NotSharedError(ValueError):
    """Some processes cannot see the folder of the first process."""


def require(folder: str | os.PathLike[str]) -> None:
    """Raises `NotSharedError` in all processes, unless all of them see the same folder."""
    if outsiders := find_outsiders(folder):
        raise NotSharedError(
            f"`folder` must be shared by all hosts, but processes {outsiders} cannot see what "
            f"process 0 writes to {folder}; {REMEDY}, or use a bucket such as gs://name/run."
        )


def find_outsiders(folder: str | os.PathLike[str]) -> list[int]:
    """Lists the processes that cannot see a file that the first one writes; all must call it."""
    if not processes.are_several():
        return []
    from etils import epath  # the paths of orbax, which may lead into a bucket

    # A new name each time, since NFS clients remember for a minute that a file was missing.
    token = processes.largest(secrets.randbits(31))  # The maximum is the same in all processes.
    marker = epath.Path(folder) / f".shared-{token}"
    if processes.is_first():
        marker.parent.mkdir(parents=True, exist_ok=True)
        marker.write_text("")
    try:
        processes.wait("the marker is written")
        is_visible = multihost_utils.process_allgather(np.int32(_wait_until_visible(marker)))
    finally:
        if processes.is_first():
            marker.unlink(missing_ok=True)
    return np.flatnonzero(is_visible == 0).tolist()


def _wait_until_visible(path: Any) -> bool:
    """Polls until `path` exists; returns False after `_VISIBLE_SECONDS`."""
    deadline = time.monotonic() + _VISIBLE_SECONDS
    while True:
        buckets.forget_listings(path)
        if path.exists():
            return True
        if time.monotonic() > deadline:
            return False
        time.sleep(0.2)
