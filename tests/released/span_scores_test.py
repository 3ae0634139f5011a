"""The changelog's arguments reproduce the span scores that release 0.10.0 gave by default."""

import numpy as np
import pytest

from gossamer.language.explanation import sketched_scores, spans
from gossamer.language.hub import bert

from .write_archive import TEXTS


def score(**options):
    """Scores two texts against each other, with the classifier of `0.10.0.tar.xz`."""
    model = bert.load("runs/bert")
    ids = np.array([np.pad(x, (0, 16 - len(x))) for x in model.tokenizer.encode_ids(TEXTS)])
    masked = np.where(np.arange(16) == 2, model.tokenizer.mask_id, ids)
    texts = spans.Hidden(ids, masked, np.array([0, 1]))
    return sketched_scores.score_spans(model, [model.params], texts, texts, **options).spans


@pytest.mark.slow
def test_inner_products_of_logits_are_the_earlier_default(unpack):
    unpack("0.10.0")
    unpack("spans-0.10.0")
    expected = np.load("spans.npy")
    found = score(cosines=False, formula="logit")
    # Sums of float32 through a layer, on another processor.
    np.testing.assert_allclose(found, expected, atol=1e-3 * np.abs(expected).max())
