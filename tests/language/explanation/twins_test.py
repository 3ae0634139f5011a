"""Near twins share a fold, and other texts keep the one that they are drawn into."""

import numpy as np
import pytest
from scipy.sparse import csgraph

from gossamer.benchmarks.analysis.label_checks import judge_labels
from gossamer.language.explanation import cross_validation, twins
from gossamer.language.texts.data import Text

pytestmark = pytest.mark.slow


def draw_sentences(number, length, seed=0):
    """Sentences of words whose frequencies fall as in a language."""
    ranks = np.random.default_rng(seed).zipf(1.2, (number, length))
    return [" ".join(f"w{rank}" for rank in row) for row in ranks]


def label(sentences, labels):
    return [Text("", *pair) for pair in zip(sentences, labels, strict=True)]


def assign_folds(sentences, labels):
    texts = label(sentences, labels)
    words = cross_validation.word_features(texts)
    return cross_validation.assign_folds(texts, words, np.array(labels), folds=5)


def test_the_search_finds_what_all_cosines_do():
    originals = draw_sentences(200, 12)
    shortened = [" ".join(x.split()[: 4 + i % 8]) for i, x in enumerate(originals)]
    sentences = originals + shortened
    tf_idf = cross_validation.word_features(label(sentences, [0] * 400)).tf_idf
    number, chains = csgraph.connected_components((tf_idf @ tf_idf.T).toarray() >= 0.7)
    assert 250 < number < 350  # so that there are cases on both sides of the limit
    groups = twins.group(sentences, tf_idf, np.arange(400))
    np.testing.assert_array_equal(groups[:, None] == groups, chains[:, None] == chains)


@pytest.mark.parametrize("form", ["{0} [SEP] {1}", "{1} [SEP] {0}"])
def test_pairs_with_the_same_premise_share_a_fold(form):
    premises, hypotheses = np.repeat(draw_sentences(50, 14), 3), draw_sentences(150, 10, seed=1)
    folds = assign_folds([*map(form.format, premises, hypotheses)], [0, 1, 2] * 50).reshape(50, 3)
    assert (folds == folds[:, :1]).all()
    assert len(set(folds[:, 0])) == 5


def test_unrelated_texts_are_drawn_one_by_one_although_they_share_a_topic():
    sentences = [f"{x} [SEP] topic{i // 10}" for i, x in enumerate(draw_sentences(200, 14))]
    folds = assign_folds(sentences, [0, 1] * 100)
    drawn = np.random.default_rng(0).permutation(200) % 5
    np.testing.assert_array_equal(folds[np.argsort(sentences)], drawn)


def test_twins_with_opposite_labels_do_not_accuse_each_other():
    """One word tells the class; the others only mislead a model that has seen the twin."""
    sentences = [f"{x} {word}" for x in draw_sentences(20, 30) for word in ("good", "bad")]
    found = judge_labels(label(sentences, [0, 1] * 20), encoder=None)
    assert (found.scores < 0).all()


def test_the_texts_of_a_template_still_vouch_for_their_class():
    notices = [
        f"your parcel is on its way and will reach you by noon on day {i}" for i in range(20)
    ]
    texts = label(draw_sentences(100, 12) + notices, [0] * 100 + [1] * 20)
    tf_idf = cross_validation.word_features(texts).tf_idf
    assert len(set(twins.group([x.text for x in texts], tf_idf, np.arange(120))[100:])) == 1
    assert (judge_labels(texts, encoder=None).scores < 0).all()
