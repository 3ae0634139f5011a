"""Wrong labels among phrases are found, with evidence, and mended by the table."""

import numpy as np
import pytest

from gossamer.benchmarks.analysis.label_checks import judge_labels
from gossamer.core.attribution import faithfulness
from gossamer.language.explanation import cross_validation, suspects
from gossamer.language.hub import minilm
from gossamer.language.texts import data


@pytest.fixture(scope="module")
def planted(phrases):
    """Phrases of which every twelfth has the wrong label, and what is thought of them."""
    corpus = phrases["corpus"]
    wrong = np.arange(len(corpus.train)) % 12 == 0
    train = [
        text._replace(label=1 - text.label) if each else text
        for text, each in zip(corpus.train, wrong, strict=True)
    ]
    corpus = corpus._replace(train=train)
    reports = []
    found = judge_labels(
        train, encoder=None, folds=3, report=lambda *numbers: reports.append(numbers)
    )
    assert reports == [(1, 3), (2, 3), (3, 3)]
    return corpus, wrong, found


@pytest.mark.release
def test_wrong_labels_come_first(planted):
    _, wrong, found = planted
    assert faithfulness.mislabel_auc(found.scores, wrong) > 0.99
    assert wrong[found.first(60)].mean() > 0.95


@pytest.mark.release
def test_evidence_has_the_other_label(planted, phrases):
    corpus, _, found = planted
    rows = found.first(6)
    shown = suspects.find_opposing(
        phrases["model"], corpus.train, [corpus.train[x] for x in rows], 2
    )
    for row, evidence in zip(rows, shown, strict=True):
        assert [each.label for each in evidence] == [1 - corpus.train[row].label] * 2


@pytest.mark.release
def test_sentences_are_judged_by_their_embeddings_too(planted, monkeypatch):
    """With one that knows the right label of each sentence."""
    corpus, wrong, _ = planted
    right = {text.text: text.label ^ flag for text, flag in zip(corpus.train, wrong, strict=True)}
    monkeypatch.setattr(
        cross_validation, "embed", lambda _, texts: np.eye(2)[[right[text] for text in texts]]
    )
    encoder = minilm.SentenceEncoder(None, None, None)
    both = judge_labels(corpus.train, encoder=encoder, folds=3)
    assert wrong[both.first(80)].all()


def test_equal_texts_do_not_judge_each_other():
    """Every text stands there twice, so that the others of its kind alone can tell its label."""
    texts = [
        data.Text("", f"{word} number{n}", label)
        for n in range(9)
        for label, word in enumerate("ab")
    ]
    texts[4] = texts[4]._replace(label=1)
    found = judge_labels([*texts, *texts], encoder=None, folds=3)
    assert sorted(found.first(2)) == [4, 22]


@pytest.mark.release
def test_what_cannot_be_judged_is_refused(phrases):
    train = phrases["corpus"].train
    with pytest.raises(ValueError, match="`folds` must be from 2 to 960 training texts, got 1"):
        judge_labels(train, encoder=None, folds=1)
    with pytest.raises(ValueError, match="texts of two classes"):
        judge_labels([train[0]] * 9, encoder=None)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("counts", "is_enough"),
    [
        ((750, 500, 1000), True),
        ((15, 10, 20), False),  # the same shares, which may be luck
        ((950, 940, 1000), False),  # high, but so is that of the commonest label
        ((550, 100, 1000), True),
    ],
)
def test_judges_must_do_clearly_better_than_the_commonest_label(counts, is_enough):
    assert suspects.Agreement(*counts).is_enough == is_enough
