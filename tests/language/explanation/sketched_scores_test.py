"""Scores from sketches that lose nothing, against gradients that are formed text by text."""

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from jax.flatten_util import ravel_pytree

from gossamer import language
from gossamer.core.attribution import noisy_variants
from gossamer.core.jax_tools.trees import named_leaves
from gossamer.language.explanation import sketched_scores, spans
from gossamer.language.hub import bert

from ..hub import checkpoints

TEXTS, LABELS = ["the soup was awful", "red car [SEP] old view", "the music was dull ."], [0, 2, 1]


@pytest.mark.release
def test_scores_are_products_of_gradients_of_the_dense_layers(tmp_path):
    model = bert.load(checkpoints.write(tmp_path / "model", layers=1))
    ids = np.array([np.pad(x, (0, 12 - len(x))) for x in model.tokenizer.encode_ids(TEXTS)])
    masked = ids.copy()
    masked[:, 2] = model.tokenizer.mask_id
    texts = spans.Hidden(ids, masked, np.array(LABELS))
    drawn = sketched_scores.draw_projections(model)
    whole = jax.tree.map(lambda x: np.eye(len(x), 80, dtype=np.float32), drawn)  # no side is longer
    assert max(map(len, jax.tree.leaves(drawn))) <= 80

    @jax.jit(static_argnums=0)
    def gradient(of_logits, params, ids, segments, label):
        rows = {"ids": ids, "positions": jnp.arange(12) * (ids > 0), "segments": segments}
        found = jax.grad(lambda x: of_logits(model.network.apply({"params": x}, rows)[0])[label])
        leaves = named_leaves(found(params))
        return ravel_pytree([x for name, x in leaves if name.rpartition("/")[0] in drawn])[0]

    def gradients(of_logits, params, rows):
        pairs = zip(rows, LABELS, strict=True)
        return np.array(
            [gradient(of_logits, params, x, model.tokenizer.segments(x), y) for x, y in pairs]
        )

    variants = noisy_variants(model.params, jax.random.key(0), number=2, scale=0.1)
    of_texts, of_masked = (
        np.array([gradients(jnp.asarray, v, x) for v in variants]) for x in (ids, masked)
    )
    found = sketched_scores.score_spans(
        model, variants, texts, texts, whole, cosines=False, formula="logit"
    )
    for scores, g in (found.spans, of_texts - of_masked), (found.whole_texts, of_texts):
        expected = (g @ g.mT).mean(axis=0)
        np.testing.assert_allclose(scores, expected, atol=1e-4 * np.abs(expected).max())

    found = sketched_scores.score_spans(model, variants, texts, texts, whole, formula="logit")
    for scores, g in (found.spans, of_texts - of_masked), (found.whole_texts, of_texts):
        units = g / np.linalg.norm(g, axis=-1, keepdims=True)
        np.testing.assert_allclose(scores, (units @ units.mT).mean(axis=0), atol=1e-4)

    g = gradients(jax.nn.log_softmax, model.params, ids)
    found = sketched_scores.score_spans(model, [model.params], texts, texts, whole, cosines=False)
    np.testing.assert_allclose(found.whole_texts, g @ g.T, atol=1e-4 * np.abs(g @ g.T).max())

    whole_losses, masked_losses = (
        np.array([gradients(jax.nn.log_softmax, v, x) for v in variants]) for x in (ids, masked)
    )
    of_losses = whole_losses - masked_losses
    for formula, of_queries in ("loss", of_losses), ("mixed", of_texts - of_masked):
        found = sketched_scores.score_spans(
            model, variants, texts, texts, whole, cosines=False, formula=formula
        )
        expected = (of_queries @ of_losses.mT).mean(axis=0)
        np.testing.assert_allclose(found.spans, expected, atol=1e-4 * np.abs(expected).max())

    # By default, the score is the cosine of TracIn++, so an exact copy of a query ranks first.
    found = sketched_scores.score_spans(model, variants, texts, texts, whole).spans
    units = of_losses / np.linalg.norm(of_losses, axis=-1, keepdims=True)
    np.testing.assert_allclose(found, (units @ units.mT).mean(axis=0), atol=1e-4)
    assert found.argmax(axis=1).tolist() == [0, 1, 2]


@pytest.fixture(scope="module")
def model(tmp_path_factory):
    folder = checkpoints.write(tmp_path_factory.mktemp("tiny") / "model", layers=1)
    return language.hub.bert.load(folder)


def test_spans_are_masked_by_their_words_or_characters(model):
    found = language.mask_spans(model, TEXTS, ["was awful", (14, 16), "Music"], LABELS)
    masked = ["the soup [MASK] [MASK]", "red car [SEP] [MASK] view", "the [MASK] was dull ."]
    for rows, texts in (found.ids, TEXTS), (found.masked, masked):
        expected = [np.pad(x, (0, 7 - len(x))) for x in model.tokenizer.encode_ids(texts)]
        np.testing.assert_array_equal(rows, expected)
    assert found.label.tolist() == LABELS


def test_bad_examples_are_refused(model):
    with pytest.raises(TypeError, match=r"must be lists.* write \[text\]"):
        language.mask_spans(model, "soup", "soup", [0])
    with pytest.raises(ValueError, match=r"equally long.* repeat a text"):
        language.mask_spans(model, TEXTS[:1], ["soup", "awful"], [0])
    with pytest.raises(ValueError, match=r"`labels` must be numbers below 3, got -1"):
        language.mask_spans(model, TEXTS[:1], ["soup"], [-1])
    with pytest.raises(ValueError, match="must stand in the text"):
        language.mask_spans(model, TEXTS[:1], ["music"], [0])
    texts = language.mask_spans(model, TEXTS[:1], ["soup"], [0])
    with pytest.raises(ValueError, match=r"`variants` must hold.*model\.params"):
        language.score_spans(model, [], texts, texts)


@pytest.mark.slow
def test_a_repeated_text_scores_as_it_does_alone(model):
    def score(words, labels):
        train = language.mask_spans(model, [TEXTS[0]] * len(words), words, labels)
        return np.array(language.score_spans(model, [model.params], train, queries))

    queries = language.mask_spans(model, TEXTS[1:], ["car", "dull"], LABELS[1:])
    words, labels = ["soup", "awful", "soup"], [0, 0, 1]
    alone = [score([word], [label]) for word, label in zip(words, labels, strict=True)]
    # Cosines in float32, of texts at other places in their batch.
    np.testing.assert_allclose(score(words, labels), np.concatenate(alone, axis=-1), atol=1e-4)
