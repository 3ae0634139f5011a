"""The entries of a checkpoint folder: which are checkpoints, and which of them we may remove.

    <step>/                     a finished checkpoint
    <step>-skipped-<n>/         a checkpoint that a run has gone back from; it is never removed
    <step>-being-replaced/      the stand-in: the old version of a step that is saved again. It is
                                that step's checkpoint for as long as <step> is not finished
    .<step>.<token>.unfinished  a draft, which one rename turns into <step>
    .<step>.unfinished          a file that marks <step> as incomplete while it is being removed, or
                                while it is being written in a bucket, where nothing can be renamed

Everything else belongs to the user. So orbax never gets to clean up: in a bucket, it would remove
every subfolder that is not a finished checkpoint, and in any folder, other programs' checkpoints.

A bucket is cloud object storage, such as gs://name. A "mark" is the marker file above. To "publish"
a draft is to make it a finished checkpoint, and to "set aside" a checkpoint is to rename it to
<step>-skipped-<n>. `continued_step` is the step that the run has resumed from or saved last.
"""

import contextlib
import enum
import errno
import itertools
import os
import re
import secrets
import shutil
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any, NamedTuple

from ..guards import user_warnings
from . import buckets, orbax_errors

OWN_PREFIX = "_gossamer_"  # of the files that we add to those of orbax
ORBAX_MARKS = frozenset({"_CHECKPOINT_METADATA", "commit_success.txt"})
_MACOS_METADATA = ".DS_Store"  # which macOS leaves in any folder that it has shown
# Our drafts, and those of orbax, which nobody can read or finish once their writer has ended.
_ORBAX_SUFFIX = r"\.orbax-checkpoint-tmp[-\d]*"
_DRAFT = re.compile(rf"\.\d+\.\d+\.unfinished({_ORBAX_SUFFIX})?|\d+{_ORBAX_SUFFIX}")
_STAND_IN_SUFFIX = "-being-replaced"
_MARK = re.compile(r"\.(\d+)\.unfinished")

Location = Any  # a `pathlib.Path`, or an `etils.epath.Path` that leads into a bucket


class Owner(enum.Enum):
    """Who wrote a checkpoint."""

    GOSSAMER = enum.auto()
    UNKNOWN = enum.auto()  # It can be resumed, but is never removed.


class Checkpoint(NamedTuple):
    """A finished checkpoint."""

    path: Location
    owner: Owner


class Layout(NamedTuple):
    """What the checkpoints of one caller look like."""

    items: frozenset[str]  # the subfolders that orbax writes
    find_owner: Callable[[Location, set[str]], Owner | None]  # of a folder with these entries


def is_in_bucket(folder: str | os.PathLike[str]) -> bool:
    """Returns whether a folder is a URL such as gs://name/run."""
    return "://" in os.fspath(folder)


def locate(folder: str | os.PathLike[str]) -> Location:
    """Returns a path object for a folder on disk or in a bucket."""
    if not is_in_bucket(folder):
        return Path(folder)
    from etils import epath  # the paths of orbax

    return epath.Path(folder)


class CheckpointFolder:
    """Lists, publishes and removes checkpoints; only the folder's one writer may change it."""

    def __init__(self, folder: str | os.PathLike[str], layout: Layout):
        self.path, self._layout = locate(folder), layout
        self._can_rename = not is_in_bucket(folder)

    def list_checkpoints(self) -> dict[int, Checkpoint]:
        """Returns the finished checkpoints, by rising step."""
        buckets.forget_listings(self.path)
        names, checkpoints = _list_names(self.path), {}
        for name in sorted(names):  # A step comes before its stand-in.
            step = _parse_step(name)
            # Skip the user's entries, a stand-in whose step is finished, and unfinished steps.
            if step is None or step in checkpoints or self._mark(name).name in names:
                continue
            if owner := self._find_owner(self.path / name):
                checkpoints[step] = Checkpoint(self.path / name, owner)
        return dict(sorted(checkpoints.items()))

    def find_write_error(self) -> str | None:
        """Probes the folder by writing and removing a file; returns the reason of a failure."""
        probe = self.path / f".0.{secrets.randbits(31)}.unfinished"  # removed like any draft
        try:
            self.path.mkdir(parents=True, exist_ok=True)
            probe.write_text("probe")
            probe.unlink(missing_ok=True)
        except Exception as error:  # The clients of buckets raise more than OSError.
            return orbax_errors.reason(error)
        return None

    def name_draft(self, step: int, token: int) -> Location:
        """Returns where to write a checkpoint; `token` keeps two writers' drafts apart."""
        return self.path / (f".{step}.{token}.unfinished" if self._can_rename else str(step))

    def prepare(self, step: int, continued_step: int) -> None:
        """Clears the way for a new checkpoint, and removes leftovers of crashed writers.

        Raises:
            FileExistsError: if something else has the step's name.
        """
        buckets.forget_listings(self.path)
        self.path.mkdir(parents=True, exist_ok=True)
        self._remove_unfinished(step)
        target = self.path / str(step)
        is_occupied = target.exists() and (not target.is_dir() or _list_names(target))
        if is_occupied and not self._find_owner(target):
            raise FileExistsError(f"{target}: is there, and is no checkpoint; move it elsewhere.")
        if self._can_rename:  # On a disk, the draft has a name of its own until `publish`.
            return
        # In a bucket, the draft is written under the step's name, which must be free and marked.
        if is_occupied and step == continued_step:  # The run saves its own step once more.
            # Keep the old version as the stand-in. Copy it, and only then hide and remove it: a
            # bucket moves a folder file by file, so a kill could leave neither copy complete.
            stand_in = self._stand_in(step)
            self._discard_stand_in(stand_in)
            buckets.copy_folder(target, stand_in)
            self._mark(step).write_text("")
            _remove_tree(target)
            return
        if is_occupied:  # by a checkpoint that is not part of this run's history
            self._set_aside(target)
        self._mark(step).write_text("")

    def publish(self, step: int, draft: Location, continued_step: int, keeps_later: bool) -> None:
        """Makes a complete draft the checkpoint of its step, atomically, and the newest one.

        If a run has gone back to step 100 and saves step 150, a checkpoint of step 200 is renamed
        to "200-skipped-1", since a restart would otherwise resume from it.

        Args:
            step: the number of finished steps.
            draft: the result of `name_draft`.
            continued_step: the step that the run has resumed from or saved last, or -1; at most
                `step`. Later checkpoints are not part of this run's history.
            keeps_later: whether the later checkpoints are set aside. Otherwise ours are removed,
                once the draft is published.
        """
        target = self.path / str(step)
        superseded = []  # later steps, which are removed only once the new checkpoint is safe
        for other_step, (path, _) in reversed(self.list_checkpoints().items()):
            if other_step > step and not keeps_later and self._is_all_ours(path):
                superseded.append(other_step)
            elif other_step > continued_step:
                self._set_aside(path)
            elif path == target:  # The step is saved again; its old version becomes the stand-in.
                self._discard_stand_in(self._stand_in(step))
                os.rename(target, self._stand_in(step))
        if self._can_rename:
            os.rename(draft, target)
            sync(self.path)  # The rename must be on the disk before old checkpoints are removed.
        else:  # In a bucket, the draft already has the step's name, and only its mark hides it.
            self._mark(step).unlink()
        with housekeeping(f"remove the checkpoints that {target} replaces"):
            self._discard_stand_in(self._stand_in(step))
            for other_step in superseded:
                self.remove(other_step)

    def discard_drafts(self, draft: Location) -> None:
        """Frees the space of a write that has failed, as far as that works."""
        if not self._can_rename:  # It is marked, and the next save removes it.
            return
        with contextlib.suppress(OSError):
            for name in _list_names(self.path):
                if name.startswith(draft.name):  # also orbax's temporary folder for it
                    _remove_tree(self.path / name)

    def remove(self, step: int) -> None:
        """Removes one of our checkpoints; files that the user has added to it stay."""
        self._discard_stand_in(self._stand_in(step))
        self._remove_under_mark(step)

    def _remove_under_mark(self, step: int) -> None:
        """Removes a checkpoint, marked as unfinished so that a half-removed one is not resumed."""
        self._mark(step).touch()
        self._remove_own_parts(self.path / str(step))
        self._mark(step).unlink()

    def _remove_own_parts(self, checkpoint: Location) -> None:
        """Removes the files that we and orbax wrote, and then the folder if it is empty."""
        own_parts = filter(self._is_own_part, _list_names(checkpoint))
        # orbax's files go first, and those that we add, such as the manifest, last (False sorts
        # before True). What a kill leaves then does not look like another program's checkpoint.
        for name in sorted(own_parts, key=is_own_file):
            _remove_tree(checkpoint / name)
        with contextlib.suppress(OSError, ValueError):  # It is not empty, on disk or in a bucket.
            checkpoint.rmdir()

    def _mark(self, step: int | str) -> Location:
        """The path of the marker file that flags a step as unfinished."""
        return self.path / f".{step}.unfinished"

    def _stand_in(self, step: int) -> Location:
        """The path that holds a step's old checkpoint while that step is saved again."""
        return self.path / f"{step}{_STAND_IN_SUFFIX}"

    def _is_own_part(self, name: str) -> bool:
        return name in {*self._layout.items, *ORBAX_MARKS, _MACOS_METADATA} or is_own_file(name)

    def _find_owner(self, checkpoint: Location) -> Owner | None:
        owner = self._layout.find_owner(checkpoint, _list_names(checkpoint) - {_MACOS_METADATA})
        # A link leads to a checkpoint of another run.
        return Owner.UNKNOWN if owner and os.path.islink(checkpoint) else owner

    def _is_all_ours(self, checkpoint: Location) -> bool:
        """Returns whether a checkpoint, or what is left of one, has nothing of the user's."""
        is_foreign = os.path.islink(checkpoint) or self._find_owner(checkpoint) is Owner.UNKNOWN
        return not is_foreign and all(map(self._is_own_part, _list_names(checkpoint)))

    def _remove_unfinished(self, next_step: int) -> None:
        """Removes the drafts, marked checkpoints and unused stand-ins of interrupted saves.

        `next_step` is the step that is about to be saved. Only a failure to remove its own
        leftovers raises, since they are in the way; other failures are logged.
        """
        for name in _list_names(self.path):
            if mark := _MARK.fullmatch(name):
                self._remove_marked(mark[1], next_step)
                continue
            with housekeeping(f"remove {self.path / name}"):
                if _DRAFT.fullmatch(name):
                    _remove_tree(self.path / name)
                elif name.endswith(_STAND_IN_SUFFIX) and _parse_step(name) is not None:
                    # If its step was never finished, the stand-in is that step's only checkpoint.
                    in_use = [path.name for path, _ in self.list_checkpoints().values()]
                    if name not in in_use:
                        self._discard_stand_in(self.path / name)

    def _remove_marked(self, folder_name: str, next_step: int) -> None:
        """Removes a checkpoint that is marked as unfinished, before `next_step` is saved.

        `folder_name` is the checkpoint's step as text, such as "200" for the mark .200.unfinished.
        """
        step = int(folder_name)
        if step == next_step:
            self._remove_under_mark(step)  # It is in the way, so a failure fails the save.
            return
        with housekeeping(f"remove {self.path / folder_name}"):  # only logs an error
            if step > next_step and not self._can_rename:
                # In a bucket, the mark stays until the run has passed that step. Its writer may be
                # suspended, and what it writes on waking must not look like the newest checkpoint.
                self._remove_own_parts(self.path / folder_name)
            else:
                self._remove_under_mark(step)

    def _discard_stand_in(self, stand_in: Location) -> None:
        """Removes a stand-in, if there is one; if it is not all ours, sets it aside instead."""
        if not stand_in.exists():
            return
        if self._is_all_ours(stand_in):
            self._remove_own_parts(stand_in)
        else:
            self._set_aside(stand_in)

    def _set_aside(self, checkpoint: Location) -> None:
        """Gives a checkpoint a name under which it is neither resumed nor pruned."""
        step = _parse_step(checkpoint.name)
        names = (self.path / f"{step}-skipped-{number}" for number in itertools.count(1))
        new_name = next(name for name in names if not name.exists())
        checkpoint.rename(new_name)
        user_warnings.log(
            f"checkpoint {self.path / str(step)} is not part of the resumed run, and has moved to "
            f"{new_name}; remove it if you do not need it."
        )


@contextlib.contextmanager
def housekeeping(task: str) -> Iterator[None]:
    """Logs and suppresses an error in cleanup, which a later save can repeat."""
    try:
        yield
    except Exception as error:  # The clients of buckets raise more than OSError.
        user_warnings.log(f"could not {task} ({orbax_errors.reason(error)}); the run continues.")


def sync(path: Location) -> None:
    """Makes a file, or a folder's entries, survive a power failure; a bucket always does."""
    if not isinstance(path, Path) or is_in_bucket(path) or os.name == "nt":  # "nt" is Windows
        return
    descriptor = os.open(path, os.O_RDONLY)
    try:
        os.fsync(descriptor)
    except OSError as error:
        if error.errno not in (errno.EINVAL, errno.ENOTSUP, errno.ENOSYS):  # It cannot be synced.
            raise
    finally:
        os.close(descriptor)


def is_own_file(name: str) -> bool:
    """Returns whether an entry of a checkpoint is one that we add to those of orbax."""
    return name.startswith(OWN_PREFIX)


def _parse_step(name: str) -> int | None:
    """Returns the step of a checkpoint or a stand-in; None for any other name."""
    digits = name.removesuffix(_STAND_IN_SUFFIX)
    return int(digits) if digits.isdecimal() and digits == str(int(digits)) else None


def _list_names(folder: Location) -> set[str]:
    """Returns the names of a folder's entries; none if it is missing or is a file."""
    # Not after `is_dir`, which is also False if a bucket refuses the request.
    try:
        return {entry.name for entry in folder.iterdir()}
    except (FileNotFoundError, NotADirectoryError):
        return set()


def _remove_tree(entry: Location) -> None:
    """Removes a file, a symlink (not its target) or a folder, on disk or in a bucket."""
    if os.path.islink(entry) or not entry.is_dir():
        entry.unlink(missing_ok=True)
    elif isinstance(entry, Path):
        shutil.rmtree(entry)
    else:
        entry.rmtree()
