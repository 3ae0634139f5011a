"""``gossamer explain MODEL "text"``: training-data attribution for a text classifier."""

import dataclasses
import functools
import shlex
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any, NamedTuple

import tyro

from ..core import spellings
from ..core.files import own_files, whole_file
from ..core.guards.texts import as_json, show
from ..language.config import Columns
from ._parsing import parse

if TYPE_CHECKING:
    from ..language.explanation import Explanation

DESCRIPTION = """Explain a text classifier's prediction by finding the training examples that
support and oppose it.

Prints these examples with their important spans highlighted, and writes an HTML report. With
--texts, writes one JSON line per input text. For a Hugging Face `transformers` classifier, the
first call builds an index of the training examples, which later calls reuse.

examples:
  gossamer explain distilbert/distilbert-base-uncased-finetuned-sst-2-english \\
      --data train.csv "A dull film."
  gossamer explain my/model --data train.csv --texts reviews.txt --output reviews.jsonl
  gossamer explain runs/sentiment "The plot is dull, the music is not." --span "is dull"
  gossamer explain runs/sentiment "A dull film." --label positive --top 10"""
_COMMON = ("--data", "--label", "--span", "--top", "--texts", "--page")


@dataclasses.dataclass(frozen=True)
class Arguments:
    """Explanation options."""

    run: Annotated[tyro.conf.Positional[Path], tyro.conf.arg(metavar="MODEL")]
    """Text classifier: a Hugging Face Hub name, a `save_pretrained` folder, or a run folder or
    packed model file from `gossamer train classifier`."""
    text: tyro.conf.Positional[str | None] = None
    """Text whose prediction to explain. For a text pair, write "first [SEP] second"."""
    span: str | None = None
    """Span of the text to explain. Defaults to the most important span."""
    label: str | None = None
    """Class to explain. Defaults to the predicted class."""
    top: int = 5
    """Number of supporting examples to show. The same number of opposing examples is shown."""
    candidates: int = 10
    """Number of supporting examples, and of opposing examples, whose spans are scored. Applies only
    to packed classifiers from `gossamer train classifier`."""
    longest: int = 4
    """Maximum number of words in a span."""
    page: Annotated[Path | None, tyro.conf.arg(metavar="FILE")] = None
    """HTML report to write. Defaults to explanation.html in the run folder or the current
    folder."""
    texts: Annotated[Path | None, tyro.conf.arg(metavar="FILE")] = None
    """File with multiple texts to explain: a table with a `text` column, or one text per line."""
    shortlist: int = 0
    """Score only this many training examples, preselected using gradient sketches that are cached
    next to the model. 0 scores all examples. Applies only to packed classifiers from
    `gossamer train classifier`."""
    output: Annotated[Path | None, tyro.conf.arg(metavar="FILE")] = None
    """JSON Lines output file for `--texts`. Defaults to explanations.jsonl in the run folder or the
    current folder."""
    corpus: Annotated[str | None, spellings.flag("--data", metavar="TABLE")] = None
    """Table of texts and labels that the classifier was trained on. Not needed for a run folder,
    which records its dataset."""
    classes: str | None = None
    """Comma-separated labels from the table, in the model's class order. Required if the labels
    match neither the model's class names nor its class indices."""
    index: Annotated[Path | None, tyro.conf.arg(metavar="FOLDER")] = None
    """Folder for the index of training examples. Defaults to a folder in the cache."""
    sketch_size: int = 64
    """Side length k of each gradient sketch. The index uses k x k bytes per training example and
    dense layer."""
    columns: Columns = dataclasses.field(default_factory=Columns)
    against: str | None = None
    """Contrast class: explain why the text is assigned its class rather than this one. Requires an
    index of the training examples."""
    overwrite: bool = False
    """Replace existing files even if gossamer did not write them, or if they were edited since."""


class _Method(NamedTuple):
    """How a classifier is explained."""

    classes: Sequence[str]
    corpus: str
    columns: Columns
    folder: Path  # of results
    explain: Callable[..., "Explanation"]  # of a text, with a `label` and if `indexed` `against`
    explain_all: Callable[[list[str]], Iterator["Explanation"]]
    indexed: bool = False


def main(words: list[str]) -> int:
    """Runs the command with the words after its name; returns the exit status."""
    arguments = parse(Arguments, words, "explain", DESCRIPTION, common=_COMMON)
    if (arguments.text is None) == (arguments.texts is None):
        raise ValueError("give one text, or a file of them by `--texts`.")
    if arguments.texts is not None and (arguments.span or arguments.label or arguments.against):
        raise ValueError("`--span`, `--label` and `--against` are of one text, not of `--texts`.")
    # Indexing the training texts takes long, so a file that the user names is checked before it.
    named_output = arguments.page if arguments.texts is None else arguments.output
    whole_file.check_not_input([named_output], [arguments.run, arguments.corpus, arguments.texts])
    own_files.check([named_output], overwrite=arguments.overwrite)
    method = _by_variants(arguments) if _is_packed(arguments) else _by_index(arguments)
    if arguments.texts is not None:
        show(_explain_file(arguments.texts, arguments, method))
    elif arguments.text is not None:
        show(_explain_one(arguments.text, arguments, method, words))
    return 0


def _is_packed(arguments: Arguments) -> bool:
    """Tells whether MODEL is a packed classifier or its run, and not a model of transformers."""
    from ..language.classification.classifier import PACKED

    run = arguments.run
    if not run.exists() and arguments.corpus is None:
        raise ValueError(
            f"{run}: no such file; train a model with `gossamer train classifier`, or pass the "
            "training texts of a Hugging Face classifier as `--data`."
        )
    has_hub_model = any(run.glob("*model*"))  # a run's `model/`, or weights of transformers or PEFT
    if run.is_dir() and not has_hub_model and arguments.corpus is None:
        return True
    return run.is_file() or (run / PACKED).exists()


def _by_index(arguments: Arguments) -> _Method:
    """Opens a classifier of the hub, which is explained from an index of its training texts."""
    from ..core.runs.progress import Amount
    from ..language import Explainer

    explainer = Explainer(
        arguments.run,
        arguments.corpus,
        columns=arguments.columns,
        classes=[name.strip() for name in arguments.classes.split(",")]
        if arguments.classes
        else (),
        folder=arguments.index,
        sketch_size=arguments.sketch_size,
    )
    options = {"span": arguments.span, "top": arguments.top, "longest": arguments.longest}
    explain = functools.partial(explainer.explain, **options)

    def explain_all(texts: list[str]) -> Iterator["Explanation"]:
        first = explain(texts[0])  # which may show the progress of the index
        with Amount(len(texts), "texts") as amount:
            for number, text in enumerate(texts):
                yield explain(text) if number else first
                amount.advance(1)

    is_run = Path(explainer.model.name) != arguments.run
    return _Method(
        explainer.model.classes,
        explainer.corpus,
        arguments.columns,
        arguments.run if is_run else Path(),
        explain,
        explain_all,
        indexed=True,
    )


def _by_variants(arguments: Arguments) -> _Method:
    """Opens a packed classifier, which is explained at the variants of its parameters.

    The variants are the sets of parameters stored with it; without a shortlist, each takes a pass
    over the training texts. Returns functions that explain one text or many and show their
    progress, with the classes, the corpus and the folder for results.
    """
    from ..core.runs.progress import Amount
    from ..language import explanation
    from ..language.classification import classifier
    from ..language.texts import data

    run = arguments.run
    if arguments.classes or arguments.index or arguments.columns != Columns():
        raise ValueError(
            f"{run}: a packed classifier takes no `--classes`, `--index` or "
            "`--columns`; of a model of transformers give the folder."
        )
    if arguments.against:
        raise ValueError(
            f"{run}: a packed classifier takes no `--against`; explain the other class by "
            "`--label`, or train with an `--model` of the hub."
        )
    model, columns = classifier.load(run), classifier.load_columns(run)
    model = model._replace(corpus=arguments.corpus or model.corpus)
    if not model.corpus:
        raise ValueError(f"{run}: only its run knows its table; give the run, or add `--data`.")
    train = data.load_corpus(model.corpus, columns=columns).train
    options: dict[str, Any] = {
        "top": arguments.top,
        "candidates": max(arguments.candidates, arguments.top),
        "longest": arguments.longest,
        "shortlist": arguments.shortlist,
        # A folder may hold several packed files.
        "journal": run / "sketches" if run.is_dir() else run.with_suffix(".sketches"),
    }

    def explain(text: str, label: int | None) -> "Explanation":
        passes = 1 if arguments.shortlist else len(model.variants)
        with Amount(passes, "passes over the training texts") as amount:
            options["report"] = lambda done, total: amount.report(done / len(train))
            return explanation.explain(
                model, train, text, span=arguments.span, label=label, **options
            )

    def explain_all(texts: list[str]) -> Iterator["Explanation"]:
        with Amount(len(texts), "texts") as amount:
            options["report"] = lambda done, total: amount.report(len(texts) * done / total)
            yield from explanation.explain_all(model, train, texts, **options)

    folder = run if run.is_dir() else run.parent
    return _Method(model.classes, model.corpus, columns, folder, explain, explain_all)


def _explain_one(text: str, arguments: Arguments, method: _Method, words: list[str]) -> Path:
    """Prints the explanation of one text and writes its page; returns the page's path.

    `words` are the command-line arguments, which the page shows.
    """
    from rich.console import Console

    from ..language.explanation import page

    path = arguments.page or method.folder / "explanation.html"
    whole_file.check_folder(path)
    whole_file.check_not_input([path], [arguments.run, method.corpus])
    label = _find_class("--label", arguments.label, method.classes)
    against = _find_class("--against", arguments.against, method.classes)
    with own_files.protect([path], overwrite=arguments.overwrite):
        explanation = method.explain(
            text, label=label, **({"against": against} if method.indexed else {})
        )
        page.show(explanation, Console(), indexed=method.indexed, against=against)
        command = shlex.join(["gossamer", "explain", *words])
        page.write_page(
            explanation,
            path,
            command=command,
            corpus=Path(method.corpus).name,  # without its folder, since a page may be passed on
            indexed=method.indexed,
            against=against,
        )
    return path


def _find_class(option: str, name: str | None, classes: Sequence[str]) -> int | None:
    """Finds the class of a name: exactly if it can, else without regard to case."""
    if name is None:
        return None
    for spell in str, str.casefold:
        if spell(name) in (names := [*map(spell, classes)]):
            return names.index(spell(name))
    raise ValueError(f"`{option}` must be one of {', '.join(classes)}, got {name!r}.")


def _explain_file(texts: Path, arguments: Arguments, method: _Method) -> Path:
    """Writes a line of JSON for each text of a file; returns the path of these lines."""
    from ..language import explanation
    from ..language.texts import data

    path = arguments.output or method.folder / "explanations.jsonl"
    whole_file.check_folder(path)
    whole_file.check_not_input([path], [arguments.run, method.corpus, texts])
    with own_files.protect([path], overwrite=arguments.overwrite):
        explanations = method.explain_all(data.read_texts(texts, method.columns))
        whole_file.write_text(
            path, "".join(f"{as_json(explanation.describe(result))}\n" for result in explanations)
        )
    return path
