"""Sag on embeddings made by hand; baselines stand beside every method."""

import numpy as np
import pytest

from gossamer.benchmarks.analysis import agreement
from gossamer.benchmarks.analysis.agreement import compare, semantic_agreement
from gossamer.language.texts.data import Text

EMBEDDINGS = np.array([[1.0, 0.0], [0.6, 0.8], [0.0, 1.0], [-1.0, 0.0]])


def test_the_first_texts_count():
    query = np.array([[1.0, 0.0]])
    scores = np.array([[0.0, 3.0, 2.0, 1.0]])
    np.testing.assert_allclose(semantic_agreement(query, EMBEDDINGS, scores, top=1), 0.6)
    np.testing.assert_allclose(semantic_agreement(query, EMBEDDINGS, scores, top=2), 0.3)
    with pytest.raises(ValueError, match="`top` must be from 1 to 4"):
        semantic_agreement(query, EMBEDDINGS, scores, top=5)


def test_baselines_stand_beside_every_method():
    train = [Text(str(n), text, n % 2) for n, text in enumerate(("a b", "b c", "c d", "d a"))]
    queries = [Text("q", "a b", 0)]
    generator = np.random.default_rng(0)
    subsets = (generator.random((30, 4)) < 0.5).astype(float)
    truth = np.array([[2.0, -1.0, 0.5, 0.1]])
    arguments = {
        "query_embeddings": EMBEDDINGS[:1],
        "train_embeddings": EMBEDDINGS,
        "subsets": subsets,
        "losses": -subsets @ truth.T,
        "top": 1,
    }
    found = compare({"truth": truth, "lie": -truth}, queries, train, **arguments)
    assert set(found) == {"truth", "lie", "BM25", "cosine", "chance"}
    np.testing.assert_allclose([found["truth"].lds, found["lie"].lds], [1, -1])
    np.testing.assert_allclose(found["truth"].sag, 1)
    np.testing.assert_allclose(found["lie"].sag, 0.6)
    np.testing.assert_allclose(found["cosine"].sag, 1)
    with pytest.raises(ValueError, match=r"`methods` must be scores \[1, 4\]"):
        compare({"short": truth[:, :2]}, queries, train, **arguments)


def test_bm25_by_hand():
    train = ["a b b", "b c", "d"]
    found = agreement.bm25_scores(["b c x"], train)

    def term(count, length, documents):
        rarity = np.log(1 + (3 - documents + 0.5) / (documents + 0.5))
        return rarity * count * 2.2 / (count + 1.2 * (0.25 + 0.75 * length / 2))

    expected = [term(2, 3, 2), term(1, 2, 2) + term(1, 2, 1), 0]
    np.testing.assert_allclose(found, [expected], rtol=1e-12)


def test_labels_give_signs():
    found = agreement.sign_by_label(np.ones((2, 3)), np.array([0, 1]), np.array([0, 1, 1]))
    np.testing.assert_array_equal(found, [[1, -1, -1], [-1, 1, 1]])


def test_cosines_and_chance():
    found = agreement.cosine_scores(np.eye(2), np.array([[0.6, 0.8]]))
    np.testing.assert_allclose(found, [[0.6], [0.8]])
    first, second = (agreement.chance_scores(2, 3, seed) for seed in (0, 1))
    assert first.shape == (2, 3)
    assert (first != second).all()
