"""``gossamer train classifier``: train a classifier of texts."""

import sys

from ..core.guards.texts import show
from ..language.config import LanguageRun
from . import train
from ._parsing import parse

DESCRIPTION = """Train a text classifier. `gossamer explain` can then attribute its predictions to
training examples. Rerun the same command to resume an interrupted run.

examples:
  gossamer train classifier --run runs/sentiment
  gossamer train classifier --data my/texts.tsv --run runs/mine
  gossamer train classifier --data my/texts.tsv --model FacebookAI/roberta-base \\
      --run runs/roberta   saves the model in `transformers` format"""


def main(words: list[str]) -> int:
    """Runs the command with the words after its name; returns the exit status."""
    config = parse(
        LanguageRun, words, "train classifier", DESCRIPTION, common=train.list_common("classifier")
    )
    train.offer_devices(config)
    from ..core import processes
    from ..language.classification import classifier, training  # after parsing, for quick help
    from ..language.hub import bert

    result = training.train(config)
    if processes.is_first():
        majority = f"(the largest class alone: {result.majority:.1%})"
        show(f"Test accuracy: {result.accuracy:.1%} {majority}")
        if config.has_hub_encoder:
            show(f"Model for transformers: {config.folder / bert.MODEL_FOLDER}", file=sys.stderr)
        else:
            show(f"Packed model: {config.folder / classifier.PACKED}", file=sys.stderr)
    return 0
