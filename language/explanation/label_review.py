"""The review of a table's labels, for `gossamer suspects`: conflicts, relabeling, the output."""

import collections
import functools
import re
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import NamedTuple

import numpy as np

from ..config import Columns
from ..hub.minilm import SentenceEncoder
from ..texts import data, label_sets
from ..texts.column_choice import Table
from ..texts.data import Text
from ..texts.label_names import open_labeled
from ..texts.label_sets import LabelSets
from . import cross_validation, suspects
from .cross_validation import Words
from .suspects import Agreement, Suspicions

_ADDED_COLUMNS = ("suggested", "suspicion", "line", "relabeled_from", "conflicts_with")
_NUM_SIMILAR = 2  # texts that are shown beside a suspect
_NUMBER = re.compile(r"[-+]?(\d+[.,]?\d*|\.\d+)(e[-+]?\d+)?%?", re.IGNORECASE)
_MOST_GRADES = 21  # of a scale whose steps still serve as classes: 0 to 10 in halves
_NUMERIC = 0.9  # share of the labels that are numbers in a column of numbers; some may be "n/a"


class Review(NamedTuple):
    """A table and its N labeled texts."""

    table: Table
    classes: list[str]
    texts: list[Text]  # [N], named by their lines
    rows: list[int]  # [N] index of each text in `table.rows`, which has unlabeled rows too

    def train(self) -> list[Text]:
        """Returns the texts that a classifier is trained on."""
        splits = self.table.splits("text")
        pairs = zip(self.texts, self.rows, strict=True)
        return [text for text, row in pairs if splits[row] == "train"]


class Verdict(NamedTuple):
    """What the cross-validation says of a review's labels."""

    review: Review  # with several labels a text, each set of them is a class, suggested ones too
    suspicions: Suspicions
    num_wrong: int  # an estimate, of texts; it means nothing unless the agreement is enough
    members: np.ndarray  # [classes, labels] bool: the labels that make up each class
    agreement: Agreement  # with several labels a text, on whether it has each of all labels


def open_review(corpus: str, columns: Columns) -> Review:
    """Reads all rows of a table, or of a named corpus, whatever their split."""
    if corpus in data.CORPORA:
        cells = [[row.text, row.label, row.split] for row in data.CORPORA[corpus]()]
        places = {"text": 0, "label": 1, "split": 2}
        table = Table(corpus, list(places), [*range(1, len(cells) + 1)], cells, places)
        labels = table.column("label")
    else:
        table, labels = open_labeled(corpus, columns)
    classes = sorted({*labels} - {""})
    if len(classes) < 2:
        raise ValueError(f"{corpus}: the texts must have at least two classes.")
    class_of = {name: index for index, name in enumerate(classes)}
    # Rows without a label stay in the table, but are not reviewed.
    rows = [row for row, label in enumerate(labels) if label]
    contents = table.texts()
    texts = [Text(str(table.numbers[row]), contents[row], class_of[labels[row]]) for row in rows]
    return Review(table, classes, texts, rows)


def check_classes(review: Review, *, is_exact: bool) -> None:
    """Says once if the labels look like ratings, or if most classes have a single text.

    Raises:
        ValueError: if both hold, unless each cell `is_exact`ly one class.
    """
    num_classes, num_texts = len(review.classes), len(review.texts)
    if num_classes <= _MOST_GRADES:
        return
    numbers = [name for name in review.classes if _NUMBER.fullmatch(name)]
    are_numbers = not is_exact and len(numbers) >= _NUMERIC * num_classes
    are_rare = num_classes > num_texts / 2
    counts = f"{num_classes:,} different ones for {num_texts:,} texts"
    ratings = (
        f"the labels look like numbers, not classes: {counts}. Group ratings into a few classes, "
        "such as low and high, or give `--columns.exact-labels` if each number is a class."
    )
    if are_numbers and are_rare:
        raise ValueError(f"{review.table.path}: {ratings}")
    # Whole numbers that recur may well name classes, and "1,2" two of them.
    if are_numbers and any("." in number for number in numbers):
        review.table.tell(ratings)
    elif are_rare and (is_exact or not label_sets.find(review.classes)):
        review.table.tell(f"the labels are too rare to be judged well: {counts}.")


def judge(
    review: Review,
    words: Words,
    *,
    is_exact: bool,
    encoder: SentenceEncoder | None,
    folds: int,
    report: cross_validation.Report,
) -> Verdict:
    """Judges the labels; several of a text one by one, unless each cell `is_exact`ly one class."""
    predict = functools.partial(
        cross_validation.predict, review.texts, words, encoder=encoder, folds=folds, report=report
    )
    labels = np.array([text.label for text in review.texts])
    if not is_exact and (sets := label_sets.find([review.classes[label] for label in labels])):
        return _judge_sets(review, sets, predict)
    probabilities = predict(labels)
    num_wrong = int(suspects.find_confidently_wrong(probabilities, labels).sum())
    members = np.eye(len(review.classes), dtype=bool)
    suspicions = suspects.compare(probabilities, labels)
    agreement = suspects.measure_agreement(suspicions, labels)
    return Verdict(review, suspicions, num_wrong, members, agreement)


def _judge_sets(
    review: Review, given: LabelSets, predict: Callable[[np.ndarray], np.ndarray]
) -> Verdict:
    """Judges each text by its most suspect label, be that one too many or missing."""
    sets = [labels or frozenset() for labels in given.sets]
    names = np.array(sorted(frozenset().union(*sets)), object)
    review.table.tell(
        f"texts have several of {len(names):,} labels, which are judged one by one; "
        "`--columns.exact-labels` takes each cell for one class."
    )

    def as_rows(sets: Iterable[frozenset[str]]) -> np.ndarray:
        return np.array([[name in labels for name in names] for labels in sets])

    has_label = as_rows(sets)
    probabilities = predict(has_label)
    # [texts, labels]: by how much the opposite of each entry is more probable than the entry.
    doubts = np.where(has_label, 1 - 2 * probabilities, 2 * probabilities - 1)
    # A suggestion always differs from the given labels, at least in the most doubtful one.
    is_changed = (doubts > 0) | (doubts == doubts.max(1, keepdims=True))
    suggested = [frozenset(names[row]) for row in has_label ^ is_changed]
    is_wrong = [
        suspects.find_confidently_wrong(np.stack([1 - p, p], 1), has.astype(int))
        for p, has in zip(probabilities.T, has_label.T, strict=True)
    ]

    # Each set of labels, given or suggested, becomes one class.
    numbers = {labels: number for number, labels in enumerate(dict.fromkeys(sets + suggested))}
    texts = [text._replace(label=numbers[x]) for text, x in zip(review.texts, sets, strict=True)]
    review = review._replace(classes=[*map(given.spell, numbers)], texts=texts)
    suspicions = Suspicions(np.array([numbers[labels] for labels in suggested]), doubts.max(1))
    num_wrong = int(np.any(is_wrong, axis=0).sum())
    predicted = has_label ^ (doubts > 0)
    agreement = suspects.count_agreement(predicted, has_label, commonest=has_label.mean(0) > 0.5)
    return Verdict(review, suspicions, num_wrong, as_rows(numbers), agreement)


def find_conflicts(texts: Sequence[Text]) -> list[list[Text]]:
    """Finds groups of texts that are equal but for case and blanks, yet differ in their labels."""
    groups = collections.defaultdict(list)
    for text in texts:
        groups[" ".join(text.text.casefold().split())].append(text)
    return [group for group in groups.values() if len({text.label for text in group}) > 1]


def first_lines(group: Sequence[Text]) -> dict[int, str]:
    """Finds the first line of each label in a group of conflicting texts."""
    return {text.label: text.name for text in reversed(group)}


def find_similar(
    texts: Sequence[Text], words: Words, suspicions: Suspicions, rows: np.ndarray
) -> list[list[Text]]:
    """Finds for each of the `rows` of `texts` the most similar texts of its suggested class."""
    tf_idf, labels = words.tf_idf, np.array([text.label for text in texts])

    def most_similar(row: int) -> list[Text]:
        cosines = (tf_idf @ tf_idf[row].T).toarray()[:, 0] * (labels == suspicions.suggested[row])
        nearest = np.argsort(-cosines, kind="stable")[:_NUM_SIMILAR]
        return [texts[other] for other in nearest if cosines[other] > 0]

    return [most_similar(row) for row in rows]


def choose_relabeled(verdict: Verdict, number: int, folds: int) -> set[int]:
    """Chooses which of the `number` most suspect texts get their suggested class.

    Cross-validation knows a rare class too little to judge it, so each class keeps half of its
    texts, and at least `folds`.  Rows that the table marks as dev or test keep their labels, and
    so do all if the judges agree with too few.

    Returns:
        Indices into `review.texts`.
    """
    if not verdict.agreement.is_enough:
        return set()
    review, suspicions, members = verdict.review, verdict.suspicions, verdict.members
    class_sizes = members[[text.label for text in review.texts]].sum(0)
    may_lose = np.minimum(class_sizes // 2, class_sizes - folds)  # texts, by class
    is_held_out = np.array(review.table.held_out())[review.rows]
    ranking = suspicions.first(len(review.texts))
    relabeled = set()
    for index in ranking[~is_held_out[ranking]][:number]:
        # [labels] that the text would lose
        is_lost = members[review.texts[index].label] & ~members[suspicions.suggested[index]]
        if suspicions.scores[index] > 0 and np.all(may_lose[is_lost] > 0):
            may_lose[is_lost] -= 1
            relabeled.add(int(index))
    return relabeled


def tabulate(review: Review, suspicions: Suspicions, relabeled: set[int]) -> Iterator[list[str]]:
    """Yields the reviewed table: its header, then every row with the columns of the review added.

    The most suspect rows come first, and those without a label last.  `relabeled` holds the indices
    into `review.texts` that get their suggested class.
    """
    table = review.table
    width = len(table.header)
    if tuple(table.header[-len(_ADDED_COLUMNS) :]) == _ADDED_COLUMNS:
        width -= len(_ADDED_COLUMNS)  # the columns of an earlier review are replaced
    header, *rows = (cells[:width] for cells in (table.header, *table.rows))
    taken = {name.lower() for name in header}
    if "split" not in table.places and "split" not in taken:
        for cells, split in zip((header, *rows), ("split", *table.splits("text")), strict=True):
            cells.append(split)
    yield header + [f"review_{name}" if name in taken else name for name in _ADDED_COLUMNS]

    conflicts = collections.defaultdict(str)  # by line: lines with its text and another label
    for group in find_conflicts(review.texts):
        lines = first_lines(group)
        for text in group:
            conflicts[text.name] = " ".join(lines[label] for label in lines if label != text.label)

    label_column = table.places["label"]
    for index in suspicions.first(len(review.rows)):
        cells, line = rows[review.rows[index]], review.texts[index].name
        suggested = review.classes[suspicions.suggested[index]]
        old_label = ""
        if index in relabeled:
            old_label, cells[label_column] = cells[label_column], suggested
        yield [
            *cells,
            suggested,
            f"{suspicions.scores[index]:.3f}",
            line,
            old_label,
            conflicts[line],
        ]
    for row in sorted({*range(len(rows))} - {*review.rows}):
        yield [*rows[row], "", "", str(table.numbers[row]), "", ""]
