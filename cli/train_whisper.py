"""``gossamer train whisper``: fine-tune Whisper in a resumable run folder."""

import shlex

from ..speech.config.whisper import RUNS, WhisperRun
from . import _fine_tuning, train
from ._parsing import parse

DESCRIPTION = """Fine-tune Whisper on your recordings, and compare the word error rate (WER) before
and after. Rerun the same command to resume an interrupted run.

examples:
  gossamer train whisper --data calls.tsv --run runs/calls                LoRA on a 4-bit base
  gossamer train whisper --data calls.tsv --model whisper-tiny --rank 0   full fine-tuning
  gossamer train whisper demo                                             gossip, four replicas"""


def main(words: list[str]) -> int:
    """Runs ``gossamer train whisper`` with the words after it; returns the exit status."""
    command, default = shlex.join(["gossamer", "train", "whisper", *words]), WhisperRun()
    if words and words[0] in RUNS:
        default, words = RUNS[words[0]], words[1:]
    common = train.list_common("whisper")
    config = parse(WhisperRun, words, "train whisper", DESCRIPTION, common=common, defaults=default)
    _fine_tuning.prepare(config)
    from ..speech.jobs import whisper  # after parsing, for quick help

    _fine_tuning.train_and_score(whisper.train, config, command)
    return 0
