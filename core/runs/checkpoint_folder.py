"""The entries of a checkpoint folder: which are checkpoints, and which of them we may remove.

    <step>/                     a finished checkpoint
    .<step>.<token>.unfinished  a draft, which one rename turns into <step>
    .<step>.unfinished          a file that marks <step> as incomplete while it is being removed, or
                                while it is being written in a bucket, where nothing can be renamed

Everything else belongs to the user. So orbax never gets to clean up: in a bucket, it would remove
every subfolder that is not a finished checkpoint, and in any folder, other programs' checkpoints.
"""

import contextlib
import enum
import itertools
import os
import re
import shutil
from collections.abc import Callable
from pathlib import Path
from typing import Any, NamedTuple

OWN_PREFIX = "_gossamer_"  # of the files that we add to those of orbax
ORBAX_MARKS = frozenset({"_CHECKPOINT_METADATA", "commit_success.txt"})
_LITTER = ".DS_Store"  # which macOS leaves in any folder that it has shown
# Our drafts, and those of orbax, which nobody can read or finish once their writer has ended.
_ORBAX_SUFFIX = r"\.orbax-checkpoint-tmp[-\d]*"
_DRAFT = re.compile(rf"\.\d+\.\d+\.unfinished({_ORBAX_SUFFIX})?|\d+{_ORBAX_SUFFIX}")
_MARK = re.compile(r"\.(\d+)\.unfinished")

Location = Any  # a `pathlib.Path`, or an `etils.epath.Path` that leads into a bucket


class Owner(enum.Enum):
    """Who wrote a checkpoint."""

    GOSSAMER = enum.auto()
    UNKNOWN = enum.auto()  # It can be resumed, but is never removed.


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

    def list_checkpoints(self) -> dict[int, Owner]:
        """Returns the owners of the finished checkpoints, by rising step."""
        names, owners = _list_names(self.path), {}
        for name in names:
            is_step = name.isdecimal() and name == str(int(name))
            is_finished = is_step and self._mark(name).name not in names
            if is_finished and (owner := self._find_owner(self.path / name)):
                owners[int(name)] = owner
        return dict(sorted(owners.items()))

    def name_draft(self, step: int, token: int) -> Location:
        """Returns where to write a checkpoint; `token` keeps two writers' drafts apart."""
        return self.path / (f".{step}.{token}.unfinished" if self._can_rename else str(step))

    def prepare(self, step: int) -> None:
        """Removes what dead writers left, before a checkpoint is written.

        Raises:
            FileExistsError: if something else has the step's name.
        """
        self.path.mkdir(parents=True, exist_ok=True)
        self._remove_unfinished()
        target = self.path / str(step)
        is_occupied = target.exists() and (not target.is_dir() or _list_names(target))
        if is_occupied and not self._find_owner(target):
            raise FileExistsError(f"{target}: is there, and is no checkpoint; move it elsewhere.")
        if not self._can_rename:
            self._clear_from(step)
            self._mark(step).write_text("")

    def publish(self, step: int, draft: Location) -> None:
        """Makes a complete draft the checkpoint of its step, atomically, and the newest one."""
        if self._can_rename:
            self._clear_from(step)
            os.rename(draft, self.path / str(step))
        else:
            self._mark(step).unlink()

    def discard_drafts(self, draft: Location) -> None:
        """Frees the space of a write that has failed, as far as that works."""
        with contextlib.suppress(OSError):
            for name in _list_names(self.path):
                if self._can_rename and name.startswith(draft.name):
                    _remove_tree(self.path / name)

    def remove(self, step: int) -> None:
        """Removes one of our checkpoints; files that the user has added to it stay."""
        checkpoint, mark = self.path / str(step), self._mark(step)
        mark.touch()
        for name in filter(self._is_own_part, _list_names(checkpoint)):
            _remove_tree(checkpoint / name)
        with contextlib.suppress(OSError):  # It is not empty.
            checkpoint.rmdir()
        mark.unlink()

    def _mark(self, step: int | str) -> Location:
        return self.path / f".{step}.unfinished"

    def _is_own_part(self, name: str) -> bool:
        return name in {*self._layout.items, *ORBAX_MARKS, _LITTER} or is_own_file(name)

    def _find_owner(self, checkpoint: Location) -> Owner | None:
        owner = self._layout.find_owner(checkpoint, _list_names(checkpoint) - {_LITTER})
        # A link leads to a checkpoint of another run.
        return Owner.UNKNOWN if owner and os.path.islink(checkpoint) else owner

    def _remove_unfinished(self) -> None:
        for name in _list_names(self.path):
            if marked := _MARK.fullmatch(name):
                self.remove(int(marked[1]))
            elif _DRAFT.fullmatch(name):
                _remove_tree(self.path / name)

    def _clear_from(self, first_step: int) -> None:
        """Clears the checkpoints of this and later steps, from which the run has not resumed."""
        for step, owner in self.list_checkpoints().items():
            if step < first_step:
                continue
            checkpoint = self.path / str(step)
            if owner is Owner.GOSSAMER and all(map(self._is_own_part, _list_names(checkpoint))):
                self.remove(step)
            else:  # Some of its files may be the user's.
                names = (self.path / f"{step}-skipped-{number}" for number in itertools.count(1))
                checkpoint.rename(next(name for name in names if not name.exists()))


def is_own_file(name: str) -> bool:
    """Returns whether an entry of a checkpoint is one that we add to those of orbax."""
    return name.startswith(OWN_PREFIX)


def _list_names(folder: Location) -> set[str]:
    try:
        return {entry.name for entry in folder.iterdir()} if folder.is_dir() else set()
    except FileNotFoundError:  # Its writer has just removed it.
        return set()


def _remove_tree(entry: Location) -> None:
    if os.path.islink(entry) or not entry.is_dir():
        entry.unlink(missing_ok=True)
    elif isinstance(entry, Path):
        shutil.rmtree(entry)
    else:
        entry.rmtree()
