"""What comes before and after the training of ``gossamer train whisper`` and ``parakeet``."""

import os
import sys
from pathlib import Path
from typing import Any

from ..core.guards.texts import show
from ..core.training.host_memory import keep_freed_memory
from ..speech.config.fine_tuning_folder import MODEL
from . import train


def prepare(config: Any) -> None:
    """Sets up the process, before it computes anything."""
    os.environ.setdefault("OPENBLAS_NUM_THREADS", "1")  # idle ones would spin beside those of XLA
    keep_freed_memory(1 / 8)  # else clearing the pages of a step takes a fifth of its time
    train.offer_devices(config)


def report(folder: Path, command: str, corpus: str | None = None) -> None:
    """Scores a finished run on its own list or on `corpus`, in the first of its processes."""
    from ..core import processes
    from ..speech.jobs import fine_tuning_report

    if processes.is_first():
        show(f"For transformers: {folder / MODEL}", file=sys.stderr)
        fine_tuning_report.score(folder, command, corpus)
