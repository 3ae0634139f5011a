"""Gradients in factors against those that are formed."""

import jax
import numpy as np
import pytest

from gossamer.core.attribution import Blocks, sketch_gradients
from gossamer.core.attribution.directional import gradient_norms
from gossamer.language.classification import losses, text_gradients
from gossamer.language.config import EncoderConfig
from gossamer.language.networks import Classifier

MODEL = Classifier(EncoderConfig(layers=1, size=8, heads=2, hidden=12, max_length=7), 20, 3)
TEXTS = {  # with repeated tokens and with padding
    "ids": np.array([[2, 7, 7, 9, 7], [2, 19, 3, 0, 0], [2, 0, 0, 0, 0]]),
    "label": np.array([0, 2, 1]),
}


@pytest.fixture
def params(float64, key):
    drawn = jax.jit(MODEL.init)(key, TEXTS["ids"])["params"]
    return jax.tree.map(lambda leaf: leaf.astype(float), drawn)


@pytest.mark.release
@pytest.mark.parametrize("loss", [losses.Nll(MODEL), losses.Margin(MODEL)])
def test_lengths(loss, params):
    found = text_gradients.norms(loss, params, TEXTS, Blocks(2))
    np.testing.assert_allclose(found, gradient_norms(loss, params, TEXTS), rtol=1e-10)


@pytest.mark.release
def test_sketches_go_on_in_the_journal_of_formed_ones(params, key, tmp_path):
    loss, blocks = losses.Nll(MODEL), Blocks(2, journal=tmp_path)
    wanted = sketch_gradients(loss, params, TEXTS, key, size=4, blocks=blocks)
    min(tmp_path.glob("*.npy")).unlink()
    found = text_gradients.sketches(loss, params, TEXTS, key, 4, blocks)
    np.testing.assert_allclose(found, wanted, atol=1e-10)
