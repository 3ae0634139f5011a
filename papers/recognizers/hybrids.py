"""A hybrid of bidirectional LSTMs and hidden Markov models, trained from scratch on each fold.

A flat start gives each frame its tied state, the network learns these by cross-entropy, and a
search finds words by a bigram of the training transcripts.
"""

import functools
from collections.abc import Callable
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import optax
from rich.console import Console

from ...core.quantization.sites import quantize_variables
from ...core.training.step import Loss
from ...speech import word_error_rate
from ...speech.config import hybrid_folder
from ...speech.config.hybrid import AcousticModelConfig, HybridRun
from ...speech.config.run import PolicyName
from ...speech.corpora.corpus import Utterances
from ...speech.graphs import decoding_graph, graph_decoding, ngram, pronunciations
from ...speech.graphs.decoding_graph import DecodingGraph
from ...speech.networks.acoustic_model import AcousticModel, count_priors
from ...speech.networks.calibration import draw_variables
from ...speech.networks.policies import named_policy
from ...speech.training.hybrid import hybrid_targets
from . import recordings, training
from .recordings import Recordings
from .training import Batch

NO_TARGET = -1
_STATES = 160  # tied ones; a vocabulary of a hundred words has few contexts
_ROUNDS = 5  # of the flat start
_RATE = 1e-2


class Aligned(NamedTuple):
    """Recordings with the tied state of each frame, and the graph that turns states into words."""

    recordings: Recordings
    targets: list[np.ndarray]  # [frames] of each recording; `NO_TARGET` unless it was aligned
    graph: DecodingGraph


def align(data: Recordings, rows: np.ndarray) -> Aligned:
    """Aligns some recordings from a flat start; the graph has the words of all, as a dictionary."""
    words = sorted({word for text in data.texts for word in text.split()})
    spoken = pronunciations.of_run(hybrid_folder.ENGLISH, None, words)  # has the CMU dictionary
    chosen = Utterances.of(data.utterances[int(row)] for row in rows)
    options = HybridRun(pdfs=_STATES, rounds=_ROUNDS)
    tying, found = hybrid_targets.start_flat(options, chosen, spoken, Console(quiet=True))
    targets = [np.full(len(frames), NO_TARGET, np.int32) for frames in data.features]
    for row, states in zip(rows, found, strict=True):
        if states is not None:
            targets[row] = states.astype(np.int32)
    bigram = ngram.train(chosen.texts, order=2, vocabulary=words)
    return Aligned(data, targets, decoding_graph.build(spoken, bigram, tying))


class Hybrid:
    """The network of one alignment: how it is trained and scored."""

    def __init__(self, aligned: Aligned, cells: int, num_buckets: int):
        self._aligned = aligned
        self._config = AcousticModelConfig(2, cells, bottleneck=32, dropout=0.1, frames_per_step=2)
        columns = {"features": aligned.recordings.features, "targets": aligned.targets}
        self.buckets = training.Buckets(columns, num_buckets)

    def network(self, policy: PolicyName | None = None) -> AcousticModel:
        """Returns the network, in float or under a policy."""
        # A fold may tie fewer states. With one size for all, all share a compiled program.
        return AcousticModel(self._config, _STATES, named_policy(policy))

    def train(self, rows: np.ndarray, epochs: int, seed: int) -> dict[str, Any]:
        """Trains from scratch, and returns the variables in float."""
        drawn = draw_variables(self.network(), jax.random.key(seed), *recordings.input_shapes())
        batches = self.buckets.epochs(rows, epochs, seed)
        return training.train(loss_of(self.network()), drawn, *batches, _RATE, seed).variables

    def count_errors(self, network: AcousticModel, variables: Any, rows: np.ndarray) -> float:
        """Returns the word error rate of some recordings, in percent."""
        data, targets, graph = self._aligned
        log_priors = count_priors(targets, graph.num_pdfs)
        posteriors = self.buckets.map(functools.partial(_log_posteriors, network, variables), rows)
        heard = []
        for row, padded in zip(rows, posteriors, strict=True):
            # [frames, states]. Posteriors over priors are scaled likelihoods, as the HMM needs
            # them.
            scores = padded[: len(targets[row]), : graph.num_pdfs] - log_priors
            found = graph_decoding.decode(graph, scores, acoustic_scale=graph.acoustic_scale)
            heard.append(found.text)
        return 100 * word_error_rate([data.texts[row] for row in rows], heard, num_samples=1).rate


@training.once_for_each_network
def loss_of(network: AcousticModel) -> Loss:
    """Returns the loss: the mean cross-entropy of the frames that have a target."""
    apply: Callable[..., Any] = network.apply

    def loss(variables: Any, batch: Batch, key: jax.Array) -> tuple[jax.Array, dict[str, Any]]:
        codes = quantize_variables(network.policy, variables)
        inputs = batch["features"], batch["paddings"]
        logits = apply(codes, *inputs, deterministic=False, rngs={"dropout": key})
        targets = batch["targets"]  # [batch, frames]; `NO_TARGET` is scored as 0, and then left out
        losses = optax.softmax_cross_entropy_with_integer_labels(logits, jnp.maximum(targets, 0))
        counts = (batch["paddings"] == 0) & (targets != NO_TARGET)
        return jnp.sum(losses, where=counts) / jnp.maximum(counts.sum(), 1), {}

    return loss


@jax.jit(static_argnums=0)
def _log_posteriors(network: AcousticModel, variables: Any, batch: Batch) -> jax.Array:
    apply: Callable[..., Any] = network.apply
    return jax.nn.log_softmax(apply(variables, batch["features"], batch["paddings"]))
