"""The texts that a pretrained classifier learned from, with their labels as its classes."""

import json
import os
import unicodedata
from collections.abc import Sequence
from pathlib import Path

import cattrs

from ..classification import corpus_path
from ..classification.fine_tuning import RECORD
from ..config import Columns
from ..texts import data, label_names, label_sets, stored_columns
from ..texts.data import Text

_YES = "1", "true", "yes"  # the labels that a single logit stands for, beside its own name


def read(corpus: str | os.PathLike[str], classes: Sequence[str], columns: Columns) -> list[Text]:
    """Reads the training texts of a named corpus or a table, labeled by indices into `classes`.

    All labeled rows of a table count, except those that its column of splits marks as dev or test.
    """
    rows = _read_rows(os.fspath(corpus), columns)
    class_of = _match_labels(corpus, {label for _, _, label in rows}, classes)
    return [Text(name, text, class_of[label]) for name, text, label in rows]


def read_sets(
    corpus: str | os.PathLike[str], classes: Sequence[str], columns: Columns
) -> list[Text]:
    """Reads texts for independent logits: bit c of a label says whether a text has class c."""
    rows = _read_rows(os.fspath(corpus), columns)
    cells = [cell for _, _, cell in rows]
    if len(classes) == 1:
        positive = _find_positive(corpus, set(cells), classes[0])
        return [Text(name, text, int(cell == positive)) for name, text, cell in rows]
    sets = label_sets.read(cells, classes)
    class_of = _match_labels(corpus, set().union(*sets), classes)
    return [
        Text(name, text, sum({1 << class_of[label] for label in labels}))
        for (name, text, _), labels in zip(rows, sets, strict=True)
    ]


def _read_rows(corpus: str, columns: Columns) -> list[tuple[str, str, str]]:
    """Reads the name, the text and the label of each training text."""
    if corpus in data.CORPORA:
        loaded = data.load_corpus(corpus)
        rows = [(name, text, loaded.classes[label]) for name, text, label in loaded.train]
    else:
        table, labels = label_names.open_labeled(corpus, columns)
        cells = zip(table.numbers, table.texts(), labels, table.held_out(), strict=True)
        rows = [
            (f"line-{line}", text, label)
            for line, text, label, is_held_out in cells
            if label and not is_held_out
        ]
    if not rows:
        raise ValueError(
            f"{corpus}: has no labeled training texts; `--columns.split ''` takes all."
        )
    return rows


def _find_positive(corpus: str | os.PathLike[str], labels: set[str], name: str) -> str:
    """Finds the one of two labels for which a single logit is high."""
    if len(labels) > 2:
        raise ValueError(
            f"{corpus}: has {len(labels):,} different labels, and the model one logit, so that it "
            "is a regression and no classifier; `gossamer.core.attribution` explains any loss."
        )
    folded = {label_names.fold_label(label): label for label in labels}
    for wanted in (label_names.fold_label(name), *_YES):
        if wanted in folded:
            return folded[wanted]
    raise ValueError(
        f"{corpus}: has the labels {sorted(labels)!s:.200}; name the one that the model's only "
        "logit stands for by `--classes`."
    )


def recall(model: str) -> tuple[str, list[Text]]:
    """Reads the corpus name and the training texts that `gossamer train classifier` has noted."""
    unknown = ValueError(f"{model}: give the table of its training texts, `--data train.csv`.")
    if not (path := Path(model) / RECORD).is_file():
        raise unknown
    try:
        record = json.loads(path.read_text(encoding="utf-8"))
        corpus, digest = str(record["corpus"]), str(record["texts"])
        columns = stored_columns.restore(record["columns"])
    except (ValueError, KeyError, TypeError, cattrs.BaseValidationError):
        raise ValueError(f"{path}: is damaged; give the training texts by `--data`.") from None
    if not (corpus := corpus or corpus_path.find(Path(model).resolve().parent)):
        raise unknown
    train = data.load_corpus(corpus, columns=columns).train
    data.check_texts(corpus, train, digest)
    return corpus, train


def _match_labels(
    corpus: str | os.PathLike[str], labels: set[str], classes: Sequence[str]
) -> dict[str, int]:
    """Maps the labels of a table to indices into the model's `classes`.

    The first rule that fits all labels holds: they are the exact names of the classes, their names
    in another spelling, or their numbers from 0.
    """
    numbers = map(str, range(len(classes)))

    def loosely(name: str) -> str:
        return label_names.fold_label(unicodedata.normalize("NFC", name))

    for spell, names in (str, classes), (loosely, classes), (loosely, numbers):
        index_of = {spell(name): index for index, name in enumerate(names)}
        if set(map(spell, labels)) <= set(index_of):
            return {label: index_of[spell(label)] for label in labels}
    raise ValueError(
        f"{corpus}: has the labels {sorted(labels)!s:.200}, and the model the classes "
        f"{list(classes)!s:.200}; give the labels in the order of those by `--classes`."
    )
