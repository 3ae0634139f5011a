"""Language models that the options of decoding name."""

import pytest

from gossamer.core.jax_tools import jaxprs
from gossamer.speech.decoding import options
from gossamer.speech.graphs import arpa, ngram
from gossamer.speech.text import Vocabulary


def test_n_grams_without_the_cpu_backend_are_refused_before_decoding(tmp_path, monkeypatch):
    arpa.write_arpa(tmp_path / "words.arpa", ngram.train(["a bad cab", "a dab"]))
    monkeypatch.setattr(jaxprs, "has_cpu_backend", lambda: False)
    with pytest.raises(ValueError, match=r"words\.arpa: .* JAX_PLATFORMS"):
        options._load_model(tmp_path / "words.arpa", Vocabulary.of(["abcd "]))
