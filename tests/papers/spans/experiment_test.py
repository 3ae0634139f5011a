"""The measures of a ranking, on scores whose results are known."""

import numpy as np
import pytest

from gossamer.papers.spans import experiment

CLASSES = np.array([0, 0, 1, 1])


def test_retrieval_scores_spans_by_their_shared_words():
    found = experiment.match_words(["Great food", "slow", "unseen"], ["great food", "slow service"])
    np.testing.assert_allclose(found, [[1, 0], [0, 0.5**0.5], [0, 0]])


def test_agreement_is_the_mean_similarity_of_the_top_ten():
    similarity = np.arange(30.0)[None]
    assert experiment.measure_agreement(similarity, similarity) == 24.5
    assert experiment.measure_agreement(-similarity, similarity) == 4.5


def test_only_a_clause_that_suits_its_own_query_counts_as_localized():
    # Of each class, one query resembles every first clause, and one every second clause.
    specific = np.tile(0.25 * np.eye(2)[:, None], (2, 12, 1))  # [4, 12, 2]
    common = np.zeros_like(specific)
    common[:2, :, 0] = common[2:, :, 1] = 0.5

    def localize(scores):
        return experiment.measure_localization(scores, specific + common, CLASSES)

    assert localize(specific) == pytest.approx(0.25)
    assert localize(specific[[1, 0, 3, 2]]) == pytest.approx(-0.25)
    assert localize(common) == pytest.approx(0)
    assert localize(specific[:, :, :1]) == 0  # a score of whole texts


def test_the_control_swaps_queries_of_one_class():
    classes = np.arange(30) % 3
    indices = experiment.shuffle_within_classes(classes, np.random.default_rng(0))
    assert sorted(indices) == list(range(30)) != indices.tolist()
    np.testing.assert_array_equal(classes[indices], classes)
