"""Lets a run of release 0.11.0 or earlier resume on recordings that FFmpeg now decodes otherwise.

A run keeps one digest of the texts and lengths of each split. Up to 0.10.0, the lengths of WMA or
M4A files depended on the user's ffmpeg, and 0.11.0 kept the overlaps of joined clips. Once a run's
prepared data are deleted, another digest is therefore no proof that the user changed anything.
"""

from collections.abc import Callable, Iterable
from pathlib import Path

from ...core.files.table_rules import TableRules
from ...core.guards import user_warnings
from ...core.runs import data_digest
from ..audio.files import containers
from ..corpora.records import Row


def accept(
    found: data_digest.Digests,
    folder: str | Path,
    rules: TableRules,
    list_rows: Callable[[], Iterable[Row]],
) -> data_digest.Digests:
    """Returns the digests to compare with those of a run: its own, where only lengths may differ.

    Args:
        found: the digests of the data as they are read now.
        folder: of the run.
        rules: by which the run reads its list; they tell the release that began it.
        list_rows: gives the rows of that list; it is called only if a digest differs.
    """
    if rules.follows_timestamps or not data_digest.changes(folder, found):
        return found
    splits = {row.split for row in list_rows() if containers.needs_ffmpeg(row.path)}
    names = {f"{split} recordings" for split in splits}
    if "train" in splits:  # as transducers and hybrids call it
        names.add("training recordings")
    accepted = {
        name: kept
        for name, kept in data_digest.read(folder).items()
        if name in names and name in found and kept["number"] == found[name]["number"]
    }
    if any(kept != found[name] for name, kept in accepted.items()):
        user_warnings.log(
            f"The recordings of the run in {folder} are as many as when it began, but their "
            "lengths or texts differ. Decoding M4A, WMA or video again can change the lengths."
        )
    return {**found, **accepted}
