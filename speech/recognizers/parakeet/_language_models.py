"""Language models of a user's text in Parakeet's own tokens: n-grams, or an LSTM."""

from pathlib import Path

from ...decoding import biasing
from ...graphs import arpa, spelling, token_ngrams
from ...graphs.ngram import NGram
from ...runtime import packed_transducer
from ...runtime.numpy_layers import ArrayNetwork
from ...runtime.transcriber.networks import StepNetwork
from .checkpoint import ParakeetTokens

_ORDER = 4  # of the n-grams that are counted in a text: about two words


def read(path: Path, tokens: ParakeetTokens) -> StepNetwork:
    """Opens n-grams of `gossamer train ngram`, or an LSTM of `gossamer train language-model`."""
    if not spelling.is_arpa(path):
        return StepNetwork(packed_transducer.read_language_model(path, tokens.vocabulary))
    model = arpa.read_arpa(path)
    try:
        return _as_network(model, tokens)
    except ValueError as error:
        raise ValueError(f"{path}: {error}") from None


def count(path: Path, tokens: ParakeetTokens) -> StepNetwork:
    """Counts the n-grams of a text with a sentence on each line."""
    encoded = map(tokens.encode, biasing.read_sentences(path))
    sentences = [labels for labels in encoded if len(labels)]
    return _as_network(token_ngrams.train(sentences, tokens.pieces, _ORDER), tokens)


def _as_network(model: NGram, tokens: ParakeetTokens) -> StepNetwork:
    """Wraps n-grams as a network that the searches step, token by token."""
    step, state = token_ngrams.TokenNGrams(model, tokens.pieces), ["rows", token_ngrams.STATE]
    outputs = {"log_probs": ["rows", step.width], "next_state": state}
    return StepNetwork(ArrayNetwork({"tokens": ["rows"], "state": state}, outputs, step))
