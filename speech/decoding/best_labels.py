"""The search of a loaded transducer in JAX: what `runtime.transcriber` finds, for a whole batch.

Beside the n-best lists, it returns the probability that the transducer alone gave to each label of
the best sequence, from which words get their confidences. The searches keep only total scores, so
the predictor reads that sequence once more.
"""

from typing import Any, NamedTuple

import jax
import jax.numpy as jnp

from ..runtime.transcriber import label_limits
from ..text import BLANK_ID
from .beam import Joiner, NBest, PredictorStep, search_within
from .fusion import FusedModels
from .greedy import greedy_decode


class BestLabels(NamedTuple):
    """The label sequences of each utterance, the best first."""

    labels: jax.Array  # [batch, nbest, max_labels] int32
    lengths: jax.Array  # [batch, nbest] int32
    frames: jax.Array  # [batch, nbest, max_labels] int32, encoder frame of each label
    scores: jax.Array  # [batch, nbest] float32, -inf where there are fewer sequences
    log_probs: jax.Array  # [batch, max_labels] float32, of each label of the best sequence


def find_best_labels(
    encoded: jax.Array,
    paddings: jax.Array,
    language_models: FusedModels,
    *,
    predictor_step: PredictorStep,
    joiner: Joiner,
    initial_state: Any,
    beam: int,
    nbest: int,
) -> BestLabels:
    """Searches greedily if `beam` is 1, and else with the language models, which may be none.

    `beam.beam_search` describes the other arguments.
    """
    networks = {"predictor_step": predictor_step, "joiner": joiner, "initial_state": initial_state}
    if beam == 1:
        found = NBest(*(x[:, None] for x in greedy_decode(encoded, paddings, **networks)))
    else:
        found = search_within(
            label_limits.LabelLimits(),
            encoded,
            paddings,
            **networks,
            beam=beam,
            nbest=nbest,
            fusion=language_models.fusion(),
            limit_untrained=True,
            # As on the host, a length reward alone does not prolong the search.
            recovery=label_limits.MAX_RECOVERY_NATS if language_models.models else 0.0,
        )
    lengths = jnp.sum(found.label_paddings == 0, axis=2)
    best = found.labels[:, 0], found.frames[:, 0], lengths[:, 0]
    log_probs = _score_labels(encoded, *best, **networks)
    return BestLabels(found.labels, lengths, found.frames, found.scores, log_probs)


def _score_labels(
    encoded: jax.Array,
    labels: jax.Array,
    frames: jax.Array,
    lengths: jax.Array,
    *,
    predictor_step: PredictorStep,
    joiner: Joiner,
    initial_state: Any,
) -> jax.Array:
    """Returns the log probability of each of ``labels [batch, max_labels]`` at its frame."""
    rows = jnp.arange(len(labels))

    def score_next(position: jax.Array, carry: tuple[Any, ...]) -> tuple[Any, ...]:
        previous_labels, state, log_probs = carry
        predicted, state = predictor_step(previous_labels, state)
        logits = joiner(encoded[rows, frames[:, position]], predicted)
        of_labels = jax.nn.log_softmax(logits)[rows, labels[:, position]]
        return labels[:, position], state, log_probs.at[:, position].set(of_labels)

    blanks = jnp.full(len(labels), BLANK_ID, labels.dtype)
    start = blanks, initial_state, jnp.zeros(labels.shape, jnp.float32)
    _, _, log_probs = jax.lax.fori_loop(0, lengths.max(), score_next, start)
    return log_probs
