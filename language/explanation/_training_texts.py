"""The texts that a pretrained classifier learned from, with their labels as its classes."""

import json
import os
import unicodedata
from collections.abc import Sequence
from pathlib import Path

import cattrs

from ..classification.fine_tuning import RECORD
from ..config import Columns
from ..texts import data, label_names, stored_columns
from ..texts.data import Text


def read(corpus: str | os.PathLike[str], classes: Sequence[str], columns: Columns) -> list[Text]:
    """The training texts of a corpus; of a table all rows that it does not mark as dev or test."""
    if (corpus := os.fspath(corpus)) in data.CORPORA:
        found = data.load_corpus(corpus)
        rows = [(x.name, x.text, found.classes[x.label]) for x in found.train]
    else:
        table, labels = label_names.open_labeled(corpus, columns)
        splits = zip(table.column("split"), table.splits("text"), strict=True)
        cells = zip(table.numbers, table.texts(), labels, splits, strict=True)
        rows = [
            (f"line-{number}", text, label)
            for number, text, label, (named, split) in cells
            if label and (split == "train" or not named)
        ]
    if not rows:
        raise ValueError(
            f"{corpus}: has no labeled training texts; `--columns.split ''` takes all."
        )
    numbers = _match(corpus, {label for _, _, label in rows}, classes)
    return [Text(name, text, numbers[label]) for name, text, label in rows]


def recall(model: str) -> tuple[str, list[Text]]:
    """Corpus and texts of a model that `gossamer train language` wrote."""
    if not (path := Path(model) / RECORD).is_file():
        raise ValueError(f"{model}: give the table of its training texts, `--corpus train.csv`.")
    try:
        record = json.loads(path.read_text(encoding="utf-8"))
        corpus, digest = str(record["corpus"]), str(record["texts"])
        columns = stored_columns.restore(record["columns"])
    except (ValueError, KeyError, TypeError, cattrs.BaseValidationError):
        raise ValueError(f"{path}: is damaged; give the training texts by `--corpus`.") from None
    train = data.load_corpus(corpus, columns=columns).train
    data.check_texts(corpus, train, digest)
    return corpus, train


def _match(corpus: str, labels: set[str], classes: Sequence[str]) -> dict[str, int]:
    """Labels are the names of the classes, in any letter case, or else their numbers from 0."""
    numbers = [str(number) for number in range(len(classes))]

    def loosely(name: str) -> str:
        return label_names._plain(unicodedata.normalize("NFC", name))

    for spell, names in (str, classes), (loosely, classes), (loosely, numbers):
        places = {spell(name): number for number, name in enumerate(names)}
        if set(map(spell, labels)) <= set(places):
            return {label: places[spell(label)] for label in labels}
    raise ValueError(
        f"{corpus}: has the labels {sorted(labels)!s:.200}, and the model the classes "
        f"{list(classes)!s:.200}; give the labels in the order of those by `--classes`."
    )
