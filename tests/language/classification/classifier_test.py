"""A packed classifier is the one that was saved."""

import chex
import numpy as np
import pytest
from safetensors.numpy import save_file

from gossamer.language.classification import classifier


def test_what_is_saved_is_loaded(phrases, tmp_path):
    model = phrases["model"]
    classifier.save(tmp_path / "packed.safetensors", model)
    found = classifier.load(tmp_path / "packed.safetensors")
    assert found.config == model.config
    assert found.classes == model.classes
    assert found.tokenizer.vocabulary == model.tokenizer.vocabulary
    assert found.corpus == "phrases"
    assert len(found.variants) == 2
    trees = ((found.params, found.variants), (model.params, model.variants))
    chex.assert_trees_all_equal(*trees)
    texts = ["The soup was awful.", "The soup was superb."]
    probabilities = classifier.predict(found, texts)
    np.testing.assert_allclose(probabilities.sum(1), 1, rtol=1e-6)
    assert probabilities.argmax(1).tolist() == [0, 1]


def test_what_is_no_classifier_is_refused(tmp_path):
    with pytest.raises(
        ValueError, match="no such file; train a model with `gossamer train classifier`"
    ):
        classifier.load(tmp_path)
    other = tmp_path / "other.safetensors"
    save_file({"x": np.zeros(1)}, other, metadata={"format": "other"})
    with pytest.raises(ValueError, match="format 'other'"):
        classifier.load(other)


@pytest.mark.release
def test_the_file_does_not_name_a_table(phrases, tmp_path):
    path = tmp_path / "packed.safetensors"
    classifier.save(path, phrases["model"]._replace(corpus="/home/some-user/texts.csv"))
    assert b"some-user" not in path.read_bytes()
    assert classifier.load(path).corpus == ""
