"""Keeps private files private: those that are written again, and those of the cache."""

import contextlib
import os
import stat
from pathlib import Path

PRIVATE_FILE, PRIVATE_FOLDER = 0o600, 0o700
_GROUP_AND_OTHER_BITS = stat.S_IRWXG | stat.S_IRWXO  # the permissions of everybody but the owner


def inherit(path: Path, former: os.stat_result) -> None:
    """Gives a file or folder the owner, the group and the mode of the one that it replaces.

    `former` is the ``stat`` result of that one. If the group cannot be changed, its permissions
    would go to a different group. They are then limited to those of other users: 0o664 becomes
    0o644, and 0o640 becomes 0o600.
    """
    mode, status = stat.S_IMODE(former.st_mode), path.stat()
    if status.st_uid != former.st_uid:
        with contextlib.suppress(OSError):  # Only root may give a file away.
            os.chown(path, former.st_uid, -1)  # -1 leaves an ID unchanged.
    if status.st_gid != former.st_gid:
        try:
            os.chown(path, -1, former.st_gid)
        except OSError:
            others_as_group_bits = (mode & stat.S_IRWXO) << 3
            group_bits = mode & others_as_group_bits
            mode = (mode & ~stat.S_IRWXG) | group_bits
    if mode != stat.S_IMODE(status.st_mode):  # File systems without modes may refuse `chmod`.
        path.chmod(mode)


def make_private_folders(folder: Path) -> None:
    """Makes a folder and its missing parents, each for its owner only; existing ones stay."""
    for path in *reversed(folder.parents), folder:
        if not os.path.isdir(path):
            path.mkdir(PRIVATE_FOLDER, exist_ok=True)


def is_open_to_others(path: Path) -> bool:
    """Returns whether a path exists, and grants anything to other users than its owner."""
    try:
        return bool(path.stat().st_mode & _GROUP_AND_OTHER_BITS)
    except OSError:
        return False


def close_to_others(path: Path) -> None:
    """Takes all permissions from the group and from other users, if this user may."""
    if is_open_to_others(path):
        with contextlib.suppress(OSError):  # It is another user's, or on a read-only disk.
            path.chmod(stat.S_IMODE(path.stat().st_mode) & ~_GROUP_AND_OTHER_BITS)
