"""Language model fusion: shallow fusion and density ratio.

The score of a label sequence y becomes

    shallow fusion   log P(y | x) + weight log P_lm(y) + length_reward |y|
    density ratio    log P(y | x) + lambda log P_external(y) - mu log P_source(y)
                     + length_reward |y|

The source model approximates the transducer's internal language model, which the external one
replaces: Bayes' rule with the likelihood taken from the transducer.  Labels are scored as they are
emitted; the blank is not.

A label to which the external model gives probability zero is never emitted. Where the source model
gives zero the ratio is undefined, and nothing is subtracted.

References:
    McDermott, Sak, Variani, A density ratio approach to language model fusion in end-to-end
    automatic speech recognition, 2019, arXiv:2002.11268.
    Saon, Tueske, Bolanos, Kingsbury, Advancing RNN transducer technology for speech recognition,
    2021, arXiv:2103.09935.
"""

import itertools
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import Any, NamedTuple, Protocol

import jax
import jax.numpy as jnp

from ..runtime.transcriber.scorers import ZERO_LOG_PROB
from .beam import Fusion

Weight = float | jax.Array  # an array can change without recompilation


class LabelModel(Protocol):
    """A language model stepped label by label, such as `LanguageModel.bind(params)`."""

    def step(self, tokens: jax.Array, state: Any) -> tuple[jax.Array, Any]:
        """``tokens [batch]``, the blank first -> logits ``[batch, vocabulary]`` and the state."""
        ...

    def initial_state(self, batch: int) -> Any:
        """The state before the start, leaves ``[batch, ...]``."""
        ...


def shallow_fusion(lm: LabelModel, *, weight: Weight, length_reward: Weight = 0.0) -> Fusion:
    """Adds a language model's weighted log probabilities to the scores of `beam_search`.

    Args:
        lm: the language model, over the transducer's labels.
        weight: of its log probability.
        length_reward: added for each label, to offset the bias toward short sequences.

    Example:
        >>> from gossamer.speech.decoding import shallow_fusion
        >>> class Unigram:
        ...     def step(self, tokens, state):
        ...         return jnp.log(jnp.array([[0.5, 0.25, 0.25]])).repeat(len(tokens), 0), state
        ...
        ...     def initial_state(self, batch):
        ...         return ()
        >>> fusion = shallow_fusion(Unigram(), weight=0.5, length_reward=1.0)
        >>> increments, _ = fusion.step(jnp.array([0]), fusion.initial_state(1))
        >>> [round(float(increment), 3) for increment in increments[0, 1:]]
        [0.307, 0.307]
    """
    return _fuse([(lm, weight)], length_reward)


def density_ratio(
    external: LabelModel,
    source: LabelModel,
    *,
    external_weight: Weight,
    source_weight: Weight,
    length_reward: Weight = 0.0,
) -> Fusion:
    """Replaces the language model that a transducer has learned by another, in `beam_search`.

    Each label y gains ``external_weight log P_external(y) - source_weight log P_source(y)``. Pass
    the result to the search as `fusion`.

    Args:
        external: model of the text to be recognized, over the transducer's labels.
        source: model of the transcripts that the transducer was trained on. Nothing is
            subtracted for a label to which it gives probability zero.
        external_weight: lambda, of the log probability that is added.
        source_weight: mu, of the log probability that is subtracted.
        length_reward: added for each label.

    Example:
        >>> from gossamer.speech.decoding import density_ratio
        >>> class Unigram:  # over the blank and two labels
        ...     def __init__(self, *probabilities):
        ...         self.logits = np.log([probabilities])
        ...
        ...     def step(self, tokens, state):
        ...         return self.logits.repeat(len(tokens), 0), state
        ...
        ...     def initial_state(self, batch):
        ...         return ()
        >>> external, source = Unigram(0.25, 0.5, 0.25), Unigram(0.25, 0.25, 0.5)
        >>> fusion = density_ratio(external, source, external_weight=1.0, source_weight=1.0)
        >>> increments, _ = fusion.step(np.array([0]), fusion.initial_state(1))
        >>> [round(increment, 2) for increment in increments.tolist()[0][1:]]  # log 2 and log 1/2
        [0.69, -0.69]
    """
    return _fuse([(external, external_weight), (source, -source_weight)], length_reward)


@jax.tree_util.register_dataclass
@dataclass(frozen=True)
class FusedModels:
    """Language models and their weights, to pass to a jitted search.

    A pytree: changing weights or parameters does not recompile.
    """

    models: tuple[Any, ...] = field(metadata={"static": True})  # `bind(params)` is a `LabelModel`
    params: tuple[Any, ...]  # the variables of each
    weights: tuple[Weight, ...]  # of each log probability; negative for a source model
    length_reward: Weight = 0.0

    def fusion(self) -> Fusion:
        """Binds the parameters and weights into the `fusion` argument of `beam_search`."""
        bound: list[Any] = [
            model.bind(params) for model, params in zip(self.models, self.params, strict=True)
        ]
        return _fuse(list(zip(bound, self.weights, strict=True)), self.length_reward)


class Tuned(NamedTuple):
    """The result of a grid search."""

    weights: dict[str, float]  # the best, by name
    error: float  # at the best weights
    table: list[tuple[dict[str, float], float]]  # everything tried, in order


def tune(error: Callable[..., float], **grid: Sequence[float]) -> Tuned:
    """Tries every combination of weights on held-out recordings.

    Args:
        error: ``(**weights) -> error``, the smaller the better; to compile once, hand the weights
            to a jitted search as arrays.
        **grid: values to try, by the name of the weight.

    Returns:
        The best weights; ties go to the first.

    Example:
        >>> from gossamer.speech.decoding.fusion import tune
        >>> tune(lambda weight: (weight - 0.3) ** 2, weight=(0.0, 0.25, 0.5)).weights
        {'weight': 0.25}
    """
    if not grid or not all(map(len, grid.values())):
        raise ValueError(f"`grid` must give at least one value for each weight, got {grid}.")
    points = [dict(zip(grid, values, strict=True)) for values in itertools.product(*grid.values())]
    table = [(weights, float(error(**weights))) for weights in points]
    best, least = min(table, key=lambda pair: pair[1])
    return Tuned(best, least, table)


def _fuse(terms: Sequence[tuple[LabelModel, Weight]], length_reward: Weight) -> Fusion:
    """A fusion that adds to each label the models' weighted log probabilities and the reward.

    `terms` are pairs of a language model and its weight. The fusion's `step` takes the last labels
    ``[batch]`` and a state per model, and returns what to add to the score of each next label,
    ``[batch, vocabulary]``, with the new states.
    """

    def initial_state(batch: int) -> tuple:
        return tuple(lm.initial_state(batch) for lm, _ in terms)

    def step(tokens: jax.Array, states: tuple) -> tuple[jax.Array, tuple]:
        increments, next_states = jnp.asarray(length_reward, jnp.float32), []
        for (lm, weight), state in zip(terms, states, strict=True):
            logits, state = lm.step(tokens, state)
            if next_states and logits.shape[-1] != increments.shape[-1]:
                raise ValueError(
                    "Fused language models must share the transducer's vocabulary, the blank "
                    f"included, got {increments.shape[-1]} and {logits.shape[-1]} symbols."
                )
            increments += _weighted_log_probs(logits, weight)
            next_states.append(state)
        return increments, tuple(next_states)

    return Fusion(initial_state, step)


def _weighted_log_probs(logits: jax.Array, weight: Weight) -> jax.Array:
    """``weight * log_softmax(logits)``, where a probability of zero gives neither NaN nor +inf."""
    log_probs = jax.nn.log_softmax(logits.astype(jnp.float32))
    log_probs = jnp.where(logits == -jnp.inf, -jnp.inf, log_probs)  # even if all logits are -inf
    is_undefined = (log_probs < ZERO_LOG_PROB) & (weight <= 0)
    return weight * jnp.where(is_undefined, 0, log_probs)
