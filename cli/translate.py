"""``gossamer translate RUN "text" ...``: translate sentences."""

import dataclasses
import sys
from pathlib import Path
from typing import Annotated

import tyro

from ..core.guards.texts import show
from ._parsing import parse

DESCRIPTION = """Translate the sentences passed as arguments, or else each line of standard input.

examples:
  gossamer train translation --run runs/translation
  gossamer translate runs/translation "On Monday, my old aunt picks up twenty-one letters."
  gossamer translate runs/translation --beam 1 < my/text.en"""


@dataclasses.dataclass(frozen=True)
class Arguments:
    """What to translate."""

    run: Annotated[tyro.conf.Positional[Path], tyro.conf.arg(metavar="MODEL")]
    """Run folder or packed model file from `gossamer train translation`."""
    texts: tyro.conf.Positional[tuple[str, ...]] = ()
    """Sentences to translate."""
    beam: int = 4
    """Beam width; 1 is greedy decoding."""


def main(words: list[str]) -> int:
    """Runs the command with the words after its name; returns the exit status."""
    arguments = parse(Arguments, words, "translate", DESCRIPTION)
    if arguments.beam < 1:
        raise ValueError(f"`--beam` must be at least 1, got {arguments.beam}.")
    from ..language.translation import translator

    model = translator.load(arguments.run)
    texts = arguments.texts or tuple(line.strip() for line in sys.stdin)
    kept = [text for text in texts if text]
    translations = iter(translator.translate(model, kept, beam=arguments.beam))
    for text in texts:
        show(next(translations).text if text else "")
    return 0
