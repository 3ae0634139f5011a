"""``gossamer train translation``: train a Transformer on parallel text."""

import dataclasses
import sys
from pathlib import Path
from typing import Annotated

from ..core import spellings
from ..core.guards.texts import show
from ..language.translation.config import TranslationConfig
from . import train
from ._parsing import parse

DESCRIPTION = """Train a Transformer translation model and evaluate it on held-out sentences. By
default, four data-parallel replicas in a gossip ring train on generated English-German sentence
pairs. Rerun the same command to resume an interrupted run.

examples:
  gossamer train translation --run runs/translation
  gossamer train translation --learners.algorithm ssgd --compression.scheme sparse \\
      --compression.rate 47 --run runs/sparse
  gossamer train translation --data my/pairs.tsv --run runs/mine
  gossamer train translation --data my/text.en --data.targets my/text.de --run runs/mine
  gossamer train translation --data wmt14/en-de --model base --data.vocabulary 37000 \\
      --data.max-length 256 --data.batch-tokens 36000 --data.buckets 8 --optimizer.warmup 4000 \\
      --optimizer.learning-rate 7e-4 --optimizer.steps 100000 --learners 8 --run runs/wmt14"""


@dataclasses.dataclass(frozen=True)
class Arguments(TranslationConfig):
    """A training run and where it goes."""

    run: Annotated[Path | None, spellings.RUN_FOLDER] = None
    """Run folder. Defaults to `runs/translation`."""


def main(words: list[str]) -> int:
    """Runs the command with the words after its name; returns the exit status."""
    chosen = parse(
        Arguments, words, "train translation", DESCRIPTION, common=train.list_common("translation")
    )
    names = [field.name for field in dataclasses.fields(TranslationConfig)]
    config = TranslationConfig(**{name: getattr(chosen, name) for name in names})
    folder = chosen.run or Path("runs/translation")
    train.offer_devices(config)
    from ..core import processes
    from ..language.translation import experiment  # after parsing, so that help answers at once

    experiment.train(config, folder)
    if processes.is_first():
        show(f"Packed model: {folder / experiment.PACKED}", file=sys.stderr)
    return 0
