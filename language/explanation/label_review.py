"""The review of a table's labels: all rows with their judgments, to correct and train on."""

import collections
from collections.abc import Iterator, Sequence
from typing import NamedTuple

import numpy as np

from ..config import Columns
from ..texts import data
from ..texts.column_choice import Table
from ..texts.data import Text
from ..texts.label_names import open_labeled
from .suspects import Suspicions, _count_words

_ADDED = ("suggested", "suspicion", "line", "relabeled_from", "conflicts_with")


class Review(NamedTuple):
    """A table and its N labeled texts."""

    table: Table
    classes: list[str]
    texts: list[Text]  # [N], named by their lines
    rows: list[int]  # [N] of the table

    def train(self) -> list[Text]:
        """The texts that a classifier is trained on."""
        splits = self.table.splits("text")
        return [x for x, row in zip(self.texts, self.rows, strict=True) if splits[row] == "train"]


def open_review(corpus: str, columns: Columns) -> Review:
    """All rows of a table, or of a named corpus, whatever their split."""
    if corpus in data.CORPORA:
        header, cells = ["text", "label", "split"], [[*x[1:]] for x in data.CORPORA[corpus]()]
        places = {name: place for place, name in enumerate(header)}
        table = Table(corpus, header, [*range(1, len(cells) + 1)], cells, places)
        labels = table.column("label")
    else:
        table, labels = open_labeled(corpus, columns)
    classes, rows = sorted({*labels} - {""}), [row for row, x in enumerate(labels) if x]
    if len(classes) < 2:
        raise ValueError(f"{corpus}: the texts must have at least two classes.")
    numbers, words = {name: number for number, name in enumerate(classes)}, table.texts()
    texts = [Text(str(table.numbers[row]), words[row], numbers[labels[row]]) for row in rows]
    return Review(table, classes, texts, rows)


def find_conflicts(texts: Sequence[Text]) -> list[list[Text]]:
    """Groups of texts with several labels that are equal but for case and blanks."""
    groups = collections.defaultdict(list)
    for text in texts:
        groups[" ".join(text.text.casefold().split())].append(text)
    return [group for group in groups.values() if len({text.label for text in group}) > 1]


def find_similar(texts: Sequence[Text], found: Suspicions, rows: np.ndarray) -> list[list[Text]]:
    """For each of some texts, the two of its suggested class whose words are most like its own."""
    counts, labels = _count_words(texts)[1], np.array([text.label for text in texts])

    def nearest(row: int) -> list[Text]:
        cosines = (counts @ counts[row].T).toarray()[:, 0] * (labels == found.suggested[row])
        return [texts[i] for i in np.argsort(-cosines, kind="stable")[:2] if cosines[i] > 0]

    return [nearest(row) for row in rows]


def choose_relabeled(review: Review, found: Suspicions, number: int, folds: int) -> set[int]:
    """Which of the `number` most suspect texts get the suggested class.

    A rare class is too little known to be judged, so each keeps half of its texts, and `folds` at
    least.  Rows that the table sets aside for evaluation keep their labels.
    """
    sizes = np.bincount([text.label for text in review.texts])
    spare, chosen = np.minimum(sizes // 2, sizes - folds), set()
    named, splits = review.table.column("split"), review.table.splits("text")
    free = np.array([not named[row] or splits[row] == "train" for row in review.rows])
    order = found.first(len(free))
    for place in order[free[order]][:number]:
        label = review.texts[place].label
        if found.scores[place] > 0 and spare[label] > 0:
            spare[label] -= 1
            chosen.add(int(place))
    return chosen


def tabulate(review: Review, found: Suspicions, relabeled: set[int]) -> Iterator[list[str]]:
    """The header, then all rows with all their cells, the most suspect first."""
    table, classes = review.table, review.classes
    # The judgments of an earlier review are replaced.
    kept = len(table.header) - len(_ADDED) * (tuple(table.header[-len(_ADDED) :]) == _ADDED)
    names = {name.lower() for name in table.header[:kept]}
    header, *rows = (cells[:kept] for cells in (table.header, *table.rows))
    if "split" not in table.places and "split" not in names:
        for cells, split in zip((header, *rows), ("split", *table.splits("text")), strict=True):
            cells.append(split)
    yield header + [f"review_{name}" if name in names else name for name in _ADDED]
    rivals = {}
    for group in find_conflicts(review.texts):
        first = {text.label: text.name for text in reversed(group)}
        rivals |= {x.name: " ".join(first[y] for y in first if y != x.label) for x in group}
    for place in found.first(len(review.rows)):
        cells, line = rows[review.rows[place]], review.texts[place].name
        suggested, given = classes[found.suggested[place]], ""
        if place in relabeled:
            given, cells[table.places["label"]] = cells[table.places["label"]], suggested
        yield [*cells, suggested, f"{found.scores[place]:.3f}", line, given, rivals.get(line, "")]
    for row in sorted({*range(len(table.rows))} - {*review.rows}):
        yield [*rows[row], "", "", str(table.numbers[row]), "", ""]
