"""Rows of recordings, and the options for reading them.

A row is one utterance of a manifest. `TableRules` is the version of the manifest parsing rules,
which a run keeps from its start. Joined files are several media files concatenated into one.
"""

import dataclasses
import pathlib
from typing import Literal, NamedTuple

from ...core.files.table_rules import TableRules
from ..audio.files.reading import MAX_SECONDS


class Row(NamedTuple):
    """One utterance and where to find it."""

    name: str  # unique
    split: str  # one of `record_folder.SPLITS`
    path: pathlib.Path  # of the recording
    start: float | None  # s; None: the beginning
    end: float | None  # s; None: the end
    text: str  # normalized
    source: str  # file and line, for error messages
    channel: int | None = None  # of the recording, from 0; None: as `Reading` says

    @property
    def stored_name(self) -> str:
        """The name of its utterance, with characters that UTF-8 cannot encode escaped."""
        return self.name.encode(errors="backslashreplace").decode()


@dataclasses.dataclass(frozen=True)
class Reading:
    """Options for loading recordings."""

    sample_rate: int  # Hz
    channel: int | None = None  # see audio.read
    min_seconds: float = 0.0
    max_seconds: float = MAX_SECONDS
    on_error: Literal["raise", "skip"] = "raise"
    # See audio.read. It is not in the repr, so that data of earlier releases keep their digest.
    whole: bool = dataclasses.field(default=True, repr=False)
    # False ends with the first of joined M4A, WebM, WMA or FLV files, as releases up to 0.10.0 did.
    whole_media: bool = dataclasses.field(default=True, repr=False)
    # False keeps the data that releases up to 0.11.0 prepared, in which joined clips may drift.
    follows_timestamps: bool = dataclasses.field(default=True, repr=False)
    # False accepts recordings that are cut off, or too short for their texts, as 0.11.0 did.
    checks_recordings: bool = dataclasses.field(default=True, repr=False)
    # False rejects a segment that ends slightly after its recording, as releases up to 0.12.0 did.
    allows_overshoot: bool = dataclasses.field(default=True, repr=False)
    # False seeks each segment, as releases up to 0.12.0 did.
    decodes_in_order: bool = dataclasses.field(default=True, repr=False)
    # False accepts a cut in a file that declares no length, as releases up to 0.12.0 did.
    notices_cut_frames: bool = dataclasses.field(default=True, repr=False)
    # False leaves out SPHERE files that Shorten has compressed, as releases up to 0.12.0 did.
    reads_shorten: bool = dataclasses.field(default=True, repr=False)

    def by_rules(self, rules: TableRules) -> "Reading":
        """Returns a copy that decodes audio as the release of `rules` did.

        A resumed run thus gets the samples that it began with, despite later fixes to decoding.
        """
        return dataclasses.replace(
            self,
            whole_media=rules.decodes_with_pyav,
            follows_timestamps=rules.follows_timestamps,
            checks_recordings=rules.checks_recordings,
            allows_overshoot=rules.allows_overshoot,
            decodes_in_order=rules.decodes_in_order,
            notices_cut_frames=rules.notices_cut_frames,
            # A run that skips nothing had no such file, and may be evaluated on them.
            reads_shorten=rules.reads_telephone_corpora or self.on_error == "raise",
        )
