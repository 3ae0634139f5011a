"""Flat-start alignment of known texts by linear discriminants of single frames.

Initially all states of an utterance get equal shares of its frames. Then, in each round, each tied
state s takes the mean m_s of its frames, all sharing one covariance C, so that up to a constant

    log p(x | s) = m_s' C^-1 x - m_s' C^-1 m_s / 2

is linear in the frame x, and the utterances are realigned. This converges in about ten rounds. A
recurrent network cannot replace the discriminants: it has enough context to memorize the uniform
segmentation, and reproduces it.

References:
    Fisher, The use of multiple measurements in taxonomic problems, 1936 (the discriminants).
"""

from collections.abc import Callable, Sequence
from typing import NamedTuple

import numpy as np

from ....core.kernels import blas
from ...graphs.hmm import alignment
from ...graphs.hmm.alignment import Alignment
from ...graphs.hmm.group_sums import sum_groups
from ...graphs.hmm.state_graph import StateGraph

TOGETHER = 128  # utterances that are summed up at once
AREA = 1 << 24  # frames times states that are aligned at once
RIDGE = 1e-3  # of the mean variance, added to each


class Discriminants(NamedTuple):
    """Linear scores of frames."""

    weights: np.ndarray  # [features, pdfs] float32
    biases: np.ndarray  # [pdfs] float32

    def score(self, features: np.ndarray) -> np.ndarray:
        """Log likelihoods up to a constant, ``[frames, features] -> [frames, pdfs]``."""
        return features @ self.weights + self.biases

    def split(self, parents: np.ndarray) -> "Discriminants":
        """The discriminants of the ``[n]`` given states, which may repeat."""
        return Discriminants(self.weights[:, parents], self.biases[parents])


@blas.single_threaded()
def settle(
    features: Sequence[np.ndarray],
    graphs: Sequence[StateGraph],
    paths: Sequence[Alignment | None],
    num_pdfs: int,
    *,
    rounds: int,
    advance: Callable[[int], None] = lambda number: None,
) -> tuple[Discriminants, list[Alignment | None]]:
    """Alternates between fitting discriminants and realigning.

    Args:
        features: ``[frames, features]`` float32 of each utterance.
        graphs: of each.
        paths: the first alignments; None leaves an utterance out at first.
        num_pdfs: number of tied states.
        rounds: at least one.
        advance: progress callback, given the number of rounds just finished.

    Returns:
        The last discriminants, and the alignments by them.

    Raises:
        ValueError: if no utterance is aligned.
    """
    if all(path is None for path in paths):
        raise ValueError("`paths` must hold an alignment; every recording is too short.")
    alignments = list(paths)
    discriminants = fit(features, graphs, alignments, num_pdfs)
    for turn in range(rounds):
        if turn:
            discriminants = fit(features, graphs, alignments, num_pdfs)
        alignments = align(discriminants, features, graphs)
        advance(1)
    return discriminants, alignments


@blas.single_threaded()
def fit(
    features: Sequence[np.ndarray],
    graphs: Sequence[StateGraph],
    paths: Sequence[Alignment | None],
    num_pdfs: int,
) -> Discriminants:
    """Linear discriminants of the tied states, from frames and their alignments `paths`.

    Each state s is a Gaussian with its own mean m_s and a covariance C that all share. Up to a
    constant, log p(x | s) is then linear in x, with the weights C^-1 m_s and the bias
    -m_s' C^-1 m_s / 2.

    A state without frames gets the global mean.
    """
    size = features[0].shape[1]
    counts, sums = np.zeros(num_pdfs), np.zeros((num_pdfs, size))
    scatter = np.zeros((size, size))
    aligned = [
        (frames, graph.pdfs[path.states])
        for frames, graph, path in zip(features, graphs, paths, strict=True)
        if path is not None
    ]
    for first in range(0, len(aligned), TOGETHER):
        frames, pdfs = zip(*aligned[first : first + TOGETHER], strict=True)
        x, frame_pdfs = np.concatenate(frames).astype(np.float64), np.concatenate(pdfs)
        counts += np.bincount(frame_pdfs, minlength=num_pdfs)
        sums += sum_groups(x, frame_pdfs, num_pdfs)
        scatter += x.T @ x
    num_frames = counts.sum()
    means = np.where(
        counts[:, None] > 0, sums / np.maximum(counts, 1)[:, None], sums.sum(axis=0) / num_frames
    )
    # The scatter within states is the total scatter minus that of the states' means.
    covariance = (scatter - means.T @ (counts[:, None] * means)) / num_frames
    # The ridge keeps the covariance invertible.
    covariance += RIDGE * np.mean(np.diag(covariance)) * np.eye(size)
    weights = np.linalg.solve(covariance, means.T)
    biases = -0.5 * np.sum(means.T * weights, axis=0)
    return Discriminants(weights.astype(np.float32), biases.astype(np.float32))


@blas.single_threaded()
def align(
    discriminants: Discriminants, features: Sequence[np.ndarray], graphs: Sequence[StateGraph]
) -> list[Alignment | None]:
    """Aligns each utterance's frames to its HMM states by Viterbi, scored by the discriminants.

    Returns the paths in the order of `features`; None where an utterance is too short for its text.
    """
    alignments: list[Alignment | None] = [None] * len(features)
    order = sorted(range(len(features)), key=lambda index: -len(features[index]))
    # A batch takes memory for its longest utterance's frames times all its states. So utterances of
    # like length go together, as many as fit into `AREA`, and at least one.
    while order:
        longest = max(1, len(features[order[0]]))
        cumulative_states = np.cumsum([len(graphs[index].pdfs) for index in order])
        batch_size = max(1, int(np.searchsorted(cumulative_states * longest, AREA)))
        members, order = order[:batch_size], order[batch_size:]
        paths = alignment.align_states(
            [discriminants.split(graphs[i].pdfs).score(features[i]) for i in members],
            [graphs[i] for i in members],
        )
        for index, path in zip(members, paths, strict=True):
            alignments[index] = path
    return alignments
