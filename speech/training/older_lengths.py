"""Lets a run of release 0.10.0 or earlier resume on recordings that its user's ffmpeg decoded.

A run keeps one digest of the texts and lengths of each split. The length of a WMA or M4A file
differs by milliseconds between decoders, and the run does not say which ffmpeg it had. Once its
prepared data are deleted, another digest is therefore no proof that the user changed anything.
"""

from collections.abc import Callable, Iterable
from pathlib import Path

from ...core.audio import joined_files
from ...core.files.table_rules import TableRules
from ...core.guards import user_warnings
from ...core.runs import data_digest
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
    splits = {row.split for row in list_rows() if joined_files.is_media_container(row.path)}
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
