"""Word confidences of a hybrid recognizer."""

import itertools

import numpy as np

from ..graphs.decoding_graph import DecodingGraph
from ..graphs.graph_decoding import Decoded
from ..graphs.lexicon import SILENCE
from ..runtime.numpy_layers import log_softmax

_LEAST = 1e-10  # floor of a phone's probability


def confidences(
    graph: DecodingGraph, found: Decoded, log_likelihoods: np.ndarray, log_priors: np.ndarray
) -> list[float]:
    """For each word the geometric mean of the probabilities of its phones, frame by frame.

    Args:
        graph: the decoding graph.
        found: the decoded words.
        log_likelihoods: ``[frames, pdfs]`` that were decoded.
        log_priors: ``[pdfs]``, added to recover posteriors.
    """
    return np.exp(_mean_logs(graph, found, log_likelihoods + log_priors)[0]).tolist()


def keep_spoken(
    graph: DecodingGraph, found: Decoded, log_likelihoods: np.ndarray, log_priors: np.ndarray
) -> Decoded:
    """Drops words whose frames are more probably silence than their phones.

    Silence has by far the largest prior.  Where nobody speaks and the network is unsure, a rare
    state thus has a larger likelihood, and the search stretches a word over all of it.  The phones
    and the score of the path stay as they are.

    Args:
        graph: the decoding graph.
        found: the decoded words.
        log_likelihoods: ``[frames, pdfs]`` that were decoded.
        log_priors: ``[pdfs]``, added to recover posteriors.
    """
    spoken, silent = _mean_logs(graph, found, log_likelihoods + log_priors)
    return found._replace(words=tuple(itertools.compress(found.words, spoken >= silent)))


def _mean_logs(graph: DecodingGraph, decoded: Decoded, logits: np.ndarray) -> np.ndarray:
    """``[2, words]``: mean log probabilities of a word's phones, and of silence in their place."""
    probs = np.exp(log_softmax(logits))
    owners = np.full(graph.num_pdfs, -1)  # the phone of each pdf that the graph has
    owners[graph.states[:, 2]] = graph.states[:, 0]
    spoken = np.ones(len(probs))
    for phone in decoded.phones:
        frames = slice(phone.start, phone.end)
        spoken[frames] = probs[frames, owners == graph.phones.index(phone.text)].sum(axis=1)
    silent = probs[:, owners == graph.phones.index(SILENCE)].sum(axis=1)
    logs = np.log(np.maximum([spoken, silent], _LEAST))
    return np.array([[row[word.start : word.end].mean() for word in decoded.words] for row in logs])
