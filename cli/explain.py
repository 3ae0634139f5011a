"""``gossamer explain RUN "text"``: training-data attribution for a text classifier."""

import dataclasses
import shlex
from pathlib import Path
from typing import Annotated

import tyro

from ..core._guards.texts import as_json, show

DESCRIPTION = """Explain a text classifier's prediction by supporting and opposing training texts.

Prints them with the important spans highlighted, and writes an HTML page into the run folder. With
a file of texts, writes an explanation of each as a line of JSON.

examples:
  gossamer train language --run runs/sentiment
  gossamer explain runs/sentiment "A gripping and beautiful film."
  gossamer explain runs/sentiment "The plot is dull, the music is not." --span "is dull"
  gossamer explain runs/sentiment "A dull film." --label positive --top 10
  gossamer explain runs/sentiment --texts reviews.txt --output reviews.jsonl"""


@dataclasses.dataclass(frozen=True)
class Arguments:
    """What to explain."""

    run: tyro.conf.Positional[Path]
    """Run folder of a trained classifier, or its packed file."""
    text: tyro.conf.Positional[str | None] = None
    """The text whose class is explained; of a pair, "first [SEP] second"."""
    span: str | None = None
    """Words of the text to explain; by default the most important span."""
    label: str | None = None
    """Class to explain; by default the predicted one."""
    top: int = 5
    """Number of supporting texts to show, and of opposing ones."""
    candidates: int = 10
    """Number of supporting texts whose spans are scored, and of opposing ones."""
    longest: int = 4
    """Maximum number of words in a span."""
    page: Annotated[Path | None, tyro.conf.arg(metavar="FILE")] = None
    """HTML page to write; by default explanation.html in the run folder."""
    texts: Annotated[Path | None, tyro.conf.arg(metavar="FILE")] = None
    """Texts to explain, instead of one: a table with a column text, or a text in each line."""
    shortlist: int = 0
    """Score only this many training texts, preselected by gradient sketches, for large training
    sets or networks; 0 scores all. Sketches are cached beside the classifier."""
    output: Annotated[Path | None, tyro.conf.arg(metavar="FILE")] = None
    """JSON Lines to write for `--texts`; by default explanations.jsonl in the run folder."""


def main(words: list[str]) -> int:
    """Runs the command; see the module."""
    arguments = tyro.cli(Arguments, prog="gossamer explain", description=DESCRIPTION, args=words)
    if (arguments.text is None) == (arguments.texts is None):
        raise ValueError("give one text, or a file of them by `--texts`.")
    if arguments.texts is not None and (arguments.span or arguments.label):
        raise ValueError("`--span` and `--label` are of one text, not of `--texts`.")
    from ..language.classification import classifier
    from ..language.texts import data

    model, columns = classifier.load(arguments.run), classifier.load_columns(arguments.run)
    train = data.load_corpus(model.corpus, columns=columns).train
    folder = arguments.run if arguments.run.is_dir() else arguments.run.parent
    if arguments.texts is not None:
        texts = data.read_texts(arguments.texts, columns)
        show(_explain_file(texts, arguments, model, train, folder))
    elif arguments.text is not None:
        show(_explain_one(arguments.text, arguments, model, train, folder, words))
    return 0


def _sketches(run: Path) -> Path:
    """Cache of a classifier's gradient sketches; a folder may hold several packed files."""
    return run / "sketches" if run.is_dir() else run.with_suffix(".sketches")


def _explain_one(
    text: str, arguments: Arguments, model, train, folder: Path, words: list[str]
) -> Path:
    from rich.console import Console

    from ..core.files import whole_file
    from ..core.runs.progress import Amount
    from ..language import explanation
    from ..language.explanation import page

    path = arguments.page or folder / "explanation.html"
    whole_file.check_folder(path)
    label = None
    if arguments.label is not None:
        if arguments.label not in model.classes:
            raise ValueError(
                f"`--label` must be one of {', '.join(model.classes)}, got {arguments.label!r}."
            )
        label = model.classes.index(arguments.label)
    passes = 1 if arguments.shortlist else len(model.variants)
    with Amount(passes, "passes over the training texts") as amount:
        found = explanation.explain(
            model,
            train,
            text,
            span=arguments.span,
            label=label,
            top=arguments.top,
            candidates=max(arguments.candidates, arguments.top),
            longest=arguments.longest,
            shortlist=arguments.shortlist,
            journal=_sketches(arguments.run),
            report=lambda done, total: amount.report(done / len(train)),
        )
    page.show(found, Console())
    command = shlex.join(["gossamer", "explain", *words])
    page.write_page(found, path, command=command, corpus=model.corpus)
    return path


def _explain_file(texts: list[str], arguments: Arguments, model, train, folder: Path) -> Path:
    from ..core.files import whole_file
    from ..core.runs.progress import Amount
    from ..language import explanation

    path = arguments.output or folder / "explanations.jsonl"
    whole_file.check_folder(path)
    with Amount(len(texts), "texts") as amount:
        found = explanation.explain_all(
            model,
            train,
            texts,
            top=arguments.top,
            candidates=max(arguments.candidates, arguments.top),
            longest=arguments.longest,
            shortlist=arguments.shortlist,
            journal=_sketches(arguments.run),
            report=lambda done, total: amount.report(len(texts) * done / total),
        )
        lines = [as_json(explanation.describe(each)) for each in found]
    whole_file.write_text(path, "\n".join(lines) + "\n")
    return path
