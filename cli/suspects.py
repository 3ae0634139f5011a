"""``gossamer suspects RUN``: training texts of a classifier whose labels look wrong."""

import dataclasses
from pathlib import Path
from typing import Annotated

import tyro

from ..core._guards.texts import show, visible

DESCRIPTION = """Find training texts whose labels look wrong.

Labels are checked by cross-validation. The most suspect texts are printed with a suggested class
and with opposing training texts. `--output` writes all texts, the most suspect first, as a table to
correct and train on.

examples:
  gossamer suspects runs/sentiment
  gossamer suspects runs/mine --output mended.tsv --relabel 100
  gossamer train language --corpus mended.tsv --run runs/mended"""

WIDTH = 300  # characters of a text that are printed


@dataclasses.dataclass(frozen=True)
class Arguments:
    """Classifier and options."""

    run: tyro.conf.Positional[Path]
    """Run folder of a trained classifier."""
    number: int = 20
    """Texts to print."""
    folds: int = 5
    """Cross-validation folds."""
    words_only: bool = False
    """Use only word n-grams, without the pretrained MiniLM, which is downloaded on first use."""
    output: Annotated[Path | None, tyro.conf.arg(metavar="FILE")] = None
    """Table to write, separated by tabs or, if its name ends in .csv, by commas."""
    relabel: int = 0
    """Relabel this many of the most suspect texts, if the suggested class is more probable."""


def main(words: list[str]) -> int:
    """Runs the command; see the module."""
    arguments = tyro.cli(Arguments, prog="gossamer suspects", description=DESCRIPTION, args=words)
    for name in ("number", "relabel"):
        if getattr(arguments, name) < 0:
            raise ValueError(f"`--{name}` must be at least 0, got {getattr(arguments, name)}.")
    if arguments.relabel and arguments.output is None:
        raise ValueError("`--relabel` needs a table to write; name it by `--output`.")
    from ..core.files import whole_file
    from ..core.runs.progress import Amount
    from ..language.classification import classifier
    from ..language.explanation import suspects
    from ..language.hub import minilm
    from ..language.texts import data

    if arguments.output is not None:
        whole_file.check_folder(arguments.output)
    model = classifier.load(arguments.run)
    corpus = data.load_corpus(model.corpus)
    data.check_texts(model.corpus, corpus.train, model.texts)
    encoder = None if arguments.words_only else minilm.load_minilm()
    with Amount(arguments.folds * (2 - arguments.words_only), "models") as amount:
        found = suspects.judge_labels(
            corpus.train,
            encoder=encoder,
            folds=arguments.folds,
            report=lambda done, _: amount.report(done),
        )
    if arguments.number:
        _show(model, corpus, found, arguments.number)
    if arguments.output is not None:
        lines = suspects.as_table(corpus, found, relabel=arguments.relabel)
        separator = "," if arguments.output.suffix == ".csv" else "\t"
        whole_file.write_table(arguments.output, lines, separator=separator)
        show(arguments.output)
    return 0


def _show(model, corpus, found, number: int) -> None:
    """Prints the most suspect texts with their evidence."""
    from rich.console import Console
    from rich.text import Text

    from ..language.explanation import suspects

    console, classes, rows = Console(), [*map(visible, corpus.classes)], found.first(number)
    shown = suspects.find_evidence(model, corpus.train, rows)
    for row, evidence in zip(rows, shown, strict=True):
        text = corpus.train[row]
        head = f"{found.scores[row]:+.2f}  {classes[text.label]} -> {classes[found.suggested[row]]}"
        line = Text(head, style="bold") + Text(f"  {visible(text.text[:WIDTH])}", style="not bold")
        console.print(line, soft_wrap=True)
        for each in evidence:
            line = Text(f"       {classes[each.label]}: {visible(each.text[:WIDTH])}", style="dim")
            console.print(line, soft_wrap=True)
