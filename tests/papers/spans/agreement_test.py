"""The retrieval control."""

import numpy as np

from gossamer.papers.spans import agreement


def test_retrieval_scores_spans_by_their_shared_words():
    found = agreement._match_words(["Great food", "slow", "unseen"], ["great food", "slow service"])
    np.testing.assert_allclose(found, [[1, 0], [0, 0.5**0.5], [0, 0]])
