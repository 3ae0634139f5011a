"""``gossamer train whisper``: fine-tune Whisper in a resumable run folder."""

import os
import shlex
import sys

import tyro

from ..core.guards.texts import show
from ..core.training.host_memory import keep_freed_memory
from ..speech.config import whisper_folder
from ..speech.config.whisper import RUNS, WhisperRun
from . import train

DESCRIPTION = """Fine-tune Whisper on your recordings, and compare word errors before and after.
The same command resumes an interrupted run.

examples:
  gossamer train whisper --data.corpus calls.tsv --run runs/calls      adapters on a 4-bit base
  gossamer train whisper --from openai/whisper-tiny --rank 0 --data.corpus calls.tsv   all weights
  gossamer train whisper demo                                          four gossiping learners"""


def main(words: list[str]) -> int:
    """Runs ``gossamer train whisper`` with the words after it; returns the exit status."""
    command, default = shlex.join(["gossamer", "train", "whisper", *words]), WhisperRun()
    if words and words[0] in RUNS:
        default, words = RUNS[words[0]], words[1:]
    config = tyro.cli(
        WhisperRun,
        default=default,
        prog="gossamer train whisper",
        description=DESCRIPTION,
        args=words,
    )
    os.environ.setdefault("OPENBLAS_NUM_THREADS", "1")  # idle ones would spin beside those of XLA
    keep_freed_memory(1 / 8)  # else clearing the pages of a step takes a fifth of its time
    train.offer_devices(config)
    from ..core import processes
    from ..speech.jobs import whisper, whisper_report  # after parsing, for quick help

    folder = whisper.train(config)
    if processes.is_first():
        show(f"For transformers: {folder / whisper_folder.MODEL}", file=sys.stderr)
        whisper_report.score(folder, command)
    return 0
