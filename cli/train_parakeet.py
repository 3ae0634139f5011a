"""``gossamer train parakeet``: fine-tune Parakeet in a resumable run folder."""

import shlex

from ..speech.config.parakeet import ParakeetRun
from . import _fine_tuning, train
from ._parsing import parse

DESCRIPTION = """Fine-tune Parakeet on your recordings, and compare the word error rate (WER) before
and after. Rerun the same command to resume an interrupted run.

examples:
  gossamer train parakeet --data calls.tsv --run runs/calls   LoRA on a 4-bit base model
  gossamer train parakeet --data calls.tsv --blocks 12        adapt more encoder blocks"""


def main(words: list[str]) -> int:
    """Runs ``gossamer train parakeet`` with the words after it; returns the exit status."""
    config = parse(
        ParakeetRun, words, "train parakeet", DESCRIPTION, common=train.list_common("parakeet")
    )
    _fine_tuning.prepare(config)
    from ..speech.jobs import parakeet  # after parsing, for quick help

    command = shlex.join(["gossamer", "train", "parakeet", *words])
    _fine_tuning.train_and_score(parakeet.train, config, command)
    return 0
