"""``gossamer suspects TABLE``: texts whose labels look wrong."""

import dataclasses
import sys
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import tyro

from ..core.files import own_files, whole_file
from ..core.guards.texts import one_line, show
from ..language.config import Columns
from ._parsing import parse

if TYPE_CHECKING:
    from ..language.explanation.label_review import Review, Verdict
    from ..language.explanation.suspects import Suspicions
    from ..language.texts.data import Text

DESCRIPTION = """Find likely label errors in a text classification dataset.

Checks every example by cross-validation, and prints the most suspicious ones with a suggested label
and the examples that support it. `--output` writes all examples, most suspicious first, to a table
that you can correct and train on. If the cross-validated models barely beat the majority-class
baseline and also fail to detect the rarer classes, the command reports this and does not count or
change wrong labels.

examples:
  gossamer suspects reviews.xlsx
  gossamer suspects mine.csv --output mended.tsv --relabel 100
  gossamer train classifier --data mended.tsv --run runs/mended"""
_COMMON = ("--number", "--output", "--columns.text", "--columns.label")

WIDTH = 300  # characters of a text that are printed


@dataclasses.dataclass(frozen=True)
class Arguments:
    """Label checking options."""

    run: Annotated[tyro.conf.Positional[Path], tyro.conf.arg(metavar="TABLE")]
    """Table of texts and labels, or the run folder of a classifier trained on such a table."""
    number: int = 20
    """Number of suspicious examples to print."""
    folds: int = 5
    """Number of cross-validation folds."""
    words_only: bool = False
    """Use only word n-gram features. Otherwise a pretrained MiniLM is also used, and is downloaded
    on first use."""
    output: Annotated[Path | None, tyro.conf.arg(metavar="FILE")] = None
    """Output table. Comma-separated if the name ends in .csv, and tab-separated otherwise."""
    relabel: int = 0
    """Relabel this many of the most suspicious examples, where the suggested label is more probable
    than the current one."""
    overwrite: bool = False
    """Replace existing files even if gossamer did not write them, or if they were edited since."""
    columns: Columns = dataclasses.field(default_factory=Columns)


def main(words: list[str]) -> int:
    """Runs ``gossamer suspects``: ranks labeled texts by how wrong their labels look.

    Prints the most suspect ones with evidence, then texts that occur with different labels, and
    perhaps writes all as a table. `words` are the command-line arguments. Returns the exit status.
    """
    arguments = parse(Arguments, words, "suspects", DESCRIPTION, common=_COMMON)
    for name in ("number", "relabel"):
        if getattr(arguments, name) < 0:
            raise ValueError(f"`--{name}` must be at least 0, got {getattr(arguments, name)}.")
    if arguments.relabel and arguments.output is None:
        raise ValueError("`--relabel` needs a table to write; name it by `--output`.")
    from ..core.runs.progress import Amount
    from ..language.classification import classifier
    from ..language.explanation import label_review, suspects
    from ..language.hub import minilm
    from ..language.texts import data

    if arguments.output is not None:
        whole_file.check_folder(arguments.output)
        if arguments.output.suffix.lower() in data.TABLE_SUFFIXES:
            raise ValueError(f"`--output` must be a .csv or .tsv, got {arguments.output}.")
    configs = [arguments.run / name for name in ("config.json", "model/config.json")]
    is_of_hub = configs[1].is_file() or (
        configs[0].is_file() and any(arguments.run.glob("*model.*"))
    )
    if is_of_hub or (arguments.run / "adapter_config.json").is_file():
        raise ValueError(
            f"{arguments.run}: is a classifier of transformers, which has memorized its labels and "
            "is not needed to judge them; give its table of texts."
        )
    # The argument is a table, or a trained classifier, which knows the table that it learned.
    model = classifier.load(arguments.run) if _is_classifier(arguments.run) else None
    if model is None:
        review, train = label_review.open_review(str(arguments.run), arguments.columns), []
    elif not model.corpus:
        raise ValueError(f"{arguments.run}: only its run knows its table; give one of those.")
    else:
        review = label_review.open_review(model.corpus, classifier.load_columns(arguments.run))
        data.check_texts(model.corpus, train := review.train(), model.texts)
    table = arguments.run if model is None else model.corpus
    whole_file.check_not_input([arguments.output], [table])
    own_files.check([arguments.output], overwrite=arguments.overwrite)
    is_exact = model is not None or arguments.columns.exact_labels
    label_review.check_classes(review, is_exact=is_exact)
    encoder = None if arguments.words_only else minilm.load_minilm()
    # Each fold trains a model on word n-grams and, unless `--words-only`, one on MiniLM.
    models_per_fold = 1 if arguments.words_only else 2
    with Amount(arguments.folds * models_per_fold, "models") as amount:
        features = suspects.word_features(review.texts)
        verdict = label_review.judge(
            review,
            features,
            is_exact=is_exact,
            encoder=encoder,
            folds=arguments.folds,
            report=lambda done, _: amount.report(done),
        )
    review, suspicions = verdict.review, verdict.suspicions
    # The evidence is similar texts or, with a classifier, training texts that oppose the label.
    rows = suspicions.first(arguments.number)
    if model is None:
        similar = label_review.find_similar(review.texts, features, suspicions, rows)
        _show(review, suspicions, similar)
    elif arguments.number:
        most_suspect = [review.texts[row] for row in rows]
        _show(review, suspicions, suspects.find_opposing(model, train, most_suspect))
    _show_conflicts(review, label_review.find_conflicts(review.texts), arguments.number)
    _print_verdict(verdict, words_only=arguments.words_only)
    if arguments.output is not None:
        relabeled = label_review.choose_relabeled(verdict, arguments.relabel, arguments.folds)
        if arguments.relabel:
            show(f"Labels changed: {len(relabeled):,}.", file=sys.stderr)
        lines = label_review.tabulate(review, suspicions, relabeled)
        separator = "," if arguments.output.suffix.lower() == ".csv" else "\t"
        with own_files.protect([arguments.output], overwrite=arguments.overwrite):
            whole_file.write_table(arguments.output, lines, separator=separator)
        show(arguments.output)
    return 0


def _print_verdict(verdict: "Verdict", *, words_only: bool) -> None:
    """Tells how good the judges are, and then how many labels are wrong, or what would help."""
    from ..language.texts.column_choice import SEPARATOR

    agreement, texts = verdict.agreement, verdict.review.texts
    what = "labels" if agreement.total == len(texts) else "choices for or against a label"
    show(
        f"The judging models agree with {agreement.of_judges / agreement.total:.1%} of the {what}; "
        f"always guessing the commonest gives {agreement.of_commonest / agreement.total:.1%}.",
        file=sys.stderr,
    )
    if agreement.finds_rare_classes and not agreement.beats_commonest:
        show(
            "The classes are unbalanced. Where the models predict a rarer class, they agree with "
            f"{agreement.rare_hits:,} of {agreement.rare_predictions:,} labels.",
            file=sys.stderr,
        )
    if agreement.is_enough:
        count = f"about {verdict.num_wrong:,} of {len(texts):,}" if verdict.num_wrong else "none"
        show(f"Labels that are probably wrong: {count}.", file=sys.stderr)
        return

    remedy = "More texts of each class would help, or fewer and clearer classes."
    if words_only:
        remedy = f"Leave out `--words-only`. {remedy}"
    if any(SEPARATOR in text.text for text in texts):
        remedy += (
            " These linear models hardly see how the texts of a pair relate; for that, fine-tune "
            "an encoder by `gossamer train classifier --model`, and read its mistakes."
        )
    show(
        "That is too little to judge by: most suspects may have the right label, and none is "
        f"changed. {remedy}",
        file=sys.stderr,
    )
    show("Labels that are probably wrong: unknown.", file=sys.stderr)


def _is_classifier(path: Path) -> bool:
    """Tells whether a path is a run folder or a safetensors file, rather than a table."""
    if not path.is_file():
        return path.is_dir()
    with path.open("rb") as file:
        # safetensors begins with the header's length in eight bytes, little-endian, and then JSON.
        return file.read(9)[4:] == b"\0\0\0\0{" or path.suffix == ".safetensors"


def _show(review: "Review", suspicions: "Suspicions", evidence: "list[list[Text]]") -> None:
    """Prints the most suspect texts with their evidence.

    Each has a line with its score, its label and the suggested one. `evidence` has a list of other
    texts for each suspect, in the same order; they are printed dimly beneath it.
    """
    from rich.console import Console
    from rich.text import Text as Styled

    console, classes = Console(soft_wrap=True), [*map(one_line, review.classes)]
    for row, others in zip(suspicions.first(len(evidence)), evidence, strict=True):
        text = review.texts[row]
        suggested = classes[suspicions.suggested[row]]
        head = f"{suspicions.scores[row]:+.2f}  {classes[text.label]} -> {suggested}"
        words = f"  {one_line(text.text[:WIDTH])}  (line {text.name})"
        console.print(Styled.assemble((head, "bold"), words))
        for other in others:
            line = f"       {classes[other.label]}: {one_line(other.text[:WIDTH])}"
            console.print(Styled(line, style="dim"))


def _show_conflicts(review: "Review", groups: "list[list[Text]]", number: int) -> None:
    """Prints the first `number` texts that occur with different labels."""
    if groups:
        show(f"\nTexts that occur with different labels: {len(groups):,}")
    for group in groups[:number]:
        lines = {review.classes[text.label]: text.name for text in reversed(group)}
        named = ", ".join(f"{label} in line {line}" for label, line in sorted(lines.items()))
        show(one_line(f"  {group[0].text[:WIDTH]}  ({named})"))
