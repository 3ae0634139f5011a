"""Explanations of phrases, in which it is known which word decides."""

import jax
import numpy as np
import pytest

from gossamer.core.attribution.directional import example_gradients
from gossamer.language.classification.losses import Margin, Nll
from gossamer.language.explanation import describe, explain, explain_all
from gossamer.language.texts.data import BAD, GOOD, as_arrays


def explain_phrase(phrases, text, **options):
    return explain(phrases["model"], phrases["corpus"].train, text, candidates=8, top=3, **options)


def as_matrix(tree):
    """Trees with a leading axis as rows."""
    leaves = [np.asarray(leaf) for leaf in jax.tree.leaves(tree)]
    return np.concatenate([leaf.reshape(len(leaf), -1) for leaf in leaves], axis=1)


def words_of(text, span):
    return text[span.start : span.end]


@pytest.mark.release
@pytest.mark.parametrize("number", range(6))
def test_the_deciding_word_is_found_on_both_sides(phrases, number):
    text = phrases["corpus"].test[number]
    found = explain_phrase(phrases, text.text)
    assert found.label == text.label
    assert words_of(text.text, found.span) in GOOD + BAD
    assert len(found.supporting) == 3
    assert all(evidence.score > 0 for evidence in found.supporting)
    assert all(evidence.score < 0 for evidence in found.opposing)
    assert all(evidence.text.label == found.label for evidence in found.supporting)
    assert all(evidence.text.label != found.label for evidence in found.opposing)


@pytest.mark.release
def test_training_spans_are_the_deciding_words(phrases):
    shown = []
    for text in phrases["corpus"].test[:12]:
        for evidence in explain_phrase(phrases, text.text).supporting:
            shown.append(set(words_of(evidence.text.text, evidence.span).split()))
    decisive = sum(bool(words & set(GOOD + BAD)) for words in shown)
    # Of the spans of such a text, three in ten hold the word: 36 draws at random would give more
    # than 19 in one case of a thousand.
    assert decisive > 19


@pytest.mark.release
def test_all_training_texts_have_a_score(phrases):
    trained, texts = phrases["model"], phrases["corpus"].train
    found = explain_phrase(phrases, "The soup was awful, and the car was red.", span="awful")
    encoded = trained.tokenizer.encode(found.text)
    ids = np.pad(encoded.ids, (0, 16 - len(encoded.ids)))
    special = ids < trained.tokenizer.mask_id
    alone = np.where(special | (np.arange(16) == 4), ids, trained.tokenizer.mask_id)
    query = {"ids": alone[None], "label": np.array([found.label])}
    train = as_arrays(texts, trained.tokenizer)
    passes = []
    for params in trained.variants:
        vector = as_matrix(example_gradients(Margin(trained.model), params, query))
        passes.append(vector[0] @ as_matrix(example_gradients(Nll(trained.model), params, train)).T)
    norms = trained.gradient_norms
    expected = np.mean(passes, axis=0) / (norms + 0.1 * np.median(norms))
    # Sums of 16 thousand products in float32, in another order.
    scale = np.abs(expected).max()
    np.testing.assert_allclose(found.scores / scale, expected / scale, atol=1e-4)


@pytest.mark.release
def test_many_texts_are_explained_as_one_by_one(phrases):
    texts = [each.text for each in phrases["corpus"].test[:5]]
    options = {"candidates": 8, "top": 3}
    reports = []
    found = list(
        explain_all(
            phrases["model"],
            phrases["corpus"].train,
            texts,
            report=lambda *numbers: reports.append(numbers),
            **options,
        )
    )
    assert reports[-1] == (1920, 1920)
    for text, together in zip(texts, found, strict=True):
        alone = explain_phrase(phrases, text)
        assert (together.span, together.label) == (alone.span, alone.label)
        # A matrix product instead of a derivative along the query.
        scale = np.abs(alone.scores).max()
        np.testing.assert_allclose(together.scores / scale, alone.scores / scale, atol=1e-4)
        assert describe(together)["supporting"][0]["text"] == alone.supporting[0].text.text


@pytest.mark.release
def test_duplicates_come_first(phrases):
    text = phrases["corpus"].train[70]
    found = explain_phrase(phrases, f" {text.text.upper()}")
    assert found.supporting[0].text == text
    rest = [each.score for each in found.supporting[1:]]
    assert rest == sorted(rest, reverse=True)


@pytest.mark.release
def test_what_is_not_read_is_known(phrases):
    text = "The soup was awful, and the car was red. Later the garden was round, too."
    assert explain_phrase(phrases, text).read == text.index(" was round")


@pytest.mark.release
def test_span_and_label_may_be_given(phrases):
    text = "The soup was awful, and the car was red."
    found = explain_phrase(phrases, text, span=(29, 36), label=1)
    assert found.label == 1
    assert words_of(text, found.span) == "car was"
    reports = []
    explain_phrase(phrases, text, report=lambda *numbers: reports.append(numbers))
    assert reports[-1] == (1920, 1920)  # 960 texts, two variants
    assert reports == sorted(reports)


@pytest.mark.release
@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"top": 9}, "`candidates` must be at least"),
        ({"label": 2}, "`label` must be below 2"),
        ({"span": "superb"}, "`span` must stand in the text"),
        ({"span": (500, 501)}, "`span` must touch a word"),
        ({"test_text": "..."}, "`test_text` must have at least one word"),
        ({"train": []}, "`train` must hold the 960 texts"),
    ],
)
def test_bad_input_is_refused(phrases, options, message):
    arguments = {
        "train": phrases["corpus"].train,
        "test_text": "The soup was awful.",
        "candidates": 8,
        "top": 3,
    }
    with pytest.raises(ValueError, match=message):
        explain(phrases["model"], **(arguments | options))


@pytest.mark.release
def test_a_shortlist_holds_what_matters(phrases):
    train = phrases["corpus"].train
    texts = [*(each.text for each in phrases["corpus"].test[:4]), train[7].text]
    options = {"candidates": 8, "top": 3}
    whole = explain_all(phrases["model"], train, texts, **options)
    short = explain_all(phrases["model"], train, texts, shortlist=100, **options)
    shared = 0
    for text, one, other in zip(texts, whole, short, strict=True):
        scored = np.flatnonzero(other.scores)
        assert 90 < len(scored) < 110
        np.testing.assert_allclose(other.scores[scored], one.scores[scored], rtol=1e-3, atol=1e-6)
        shared += len({x.text for x in one.supporting} & {x.text for x in other.supporting})
        if text == train[7].text:
            assert other.supporting[0].text.text == text
    assert shared >= 12  # of 15
    with pytest.raises(ValueError, match="`shortlist` must be 0 or at least twice the 8"):
        next(explain_all(phrases["model"], train, texts, shortlist=10, **options))


@pytest.mark.release
def test_sketches_are_kept_for_other_texts(phrases, tmp_path):
    first, second = (each.text for each in phrases["corpus"].test[:2])
    alone = explain_phrase(phrases, second, shortlist=100)
    explain_phrase(phrases, first, shortlist=100, journal=tmp_path / "sketches")
    kept = {path: path.stat().st_mtime_ns for path in tmp_path.glob("sketches/*.npy")}
    assert kept
    again = explain_phrase(phrases, second, shortlist=100, journal=tmp_path / "sketches")
    np.testing.assert_array_equal(again.scores, alone.scores)
    assert {path: path.stat().st_mtime_ns for path in tmp_path.glob("sketches/*.npy")} == kept
