"""Lists of recordings as array_record files.

Recordings are decoded, checked and resampled once, then kept as 16-bit samples in files that
allow random access. The folder's name holds a digest of everything that went in, so that changed
recordings are never mistaken for prepared ones, and it appears only when it is complete.

A row is one utterance of a manifest, and a record is its decoded form.
"""

import contextlib
import os
from collections.abc import Sequence

from ...core.files import record_folder
from ...core.guards import user_warnings
from ._preparation import Preparation
from ._preparation import decode as decode
from ._rows import Reading as Reading
from ._rows import Row as Row
from ._rows import folder_name

SPLITS = record_folder.SPLITS


def store(
    label: str, rows: Sequence[Row], reading: Reading, data_dir: str | os.PathLike[str]
) -> record_folder.RecordFolder:
    """Writes the array_record files unless they exist.

    Args:
        label: prefix of the folder's name.
        rows: the utterances, of one or more splits.
        reading: options for loading the audio.
        data_dir: folder of prepared data.

    Raises:
        AudioError: if all recordings are unusable, or any with ``reading.on_error="raise"``.
    """
    name = folder_name(label, rows, reading)  # the label, and a digest of the inputs
    # `generate` decodes the recordings; `store` calls it only if the folder is missing.
    with contextlib.closing(Preparation(rows, reading, data_dir)) as preparation:
        # Compression would save 15% of the bytes, and make reading four times as slow.
        return record_folder.store(name, preparation.generate, data_dir, compress=False)


def warn_of_skipped(messages: Sequence[str], of: int) -> None:
    """One warning that counts what was left out and shows the first few reasons."""
    if messages:
        reasons = "".join(f"\n  {message}" for message in messages[:3])
        more = f"\n  and {len(messages) - 3} more" if len(messages) > 3 else ""
        user_warnings.warn(f"Left out {len(messages)} of {of} utterances:{reasons}{more}")
