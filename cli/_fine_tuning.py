"""What comes before and after the training of ``gossamer train whisper`` and ``parakeet``."""

import os
import sys
from collections.abc import Callable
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


def train_and_score(
    job: Callable[[Any], Path], config: Any, command: str, corpus: str | None = None
) -> None:
    """Runs a job; the first of its processes then scores it on its own list, or on `corpus`."""
    from ..core import processes
    from ..core.runs import folder_lock
    from ..speech.jobs.fine_tuning import fine_tuning_report

    with folder_lock.hold(config.folder):
        folder = job(config)
        if processes.is_first():
            show(f"For transformers: {folder / MODEL}", file=sys.stderr)
            fine_tuning_report.score(folder, command, corpus)
