"""Trains a split's RNN-T with the regularizers of arXiv:2203.15176 and arXiv:2108.10803.

Each method is one public call in `add_noise`. The papers' epochs are here shares of the steps.
"""

import dataclasses
import functools
from collections.abc import Sequence
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
import optax

from ... import speech
from . import rnnt
from .rnnt import Study, Variables
from .speed_replicas import BATCH_SIZE, Batch

NBEST = 20  # hypotheses of a recording; arXiv:2203.15176, table 2
TOP_K = 3  # candidates of scheduled sampling; arXiv:2108.10803, table 2

_LANGUAGE_MODEL = speech.LanguageModelConfig(size=48, embedding_size=16)
_LANGUAGE_MODEL_EPOCHS = 10


@dataclasses.dataclass(frozen=True)
class Recipe:
    """The strengths of the regularizers; zero turns one off."""

    length: float = 0.0  # probability of deletions, and of insertions; p_s and p_p
    drop_run: int = 7  # frames of the longest deletion; T_s
    nbest: float = 0.0  # probability of a hypothesis in place of the transcript; epsilon
    switchout: float = 0.0  # temperature
    sampling: float = 0.0  # probability of a label from the language model; 1 - p
    seed: int = 1  # of the batches, masks and dropout after the shared first steps

    def at(self, progress: float) -> "Recipe":
        """Returns the regularizers that are on after a share of the steps."""
        # arXiv:2203.15176, section 4.1: the last five epochs are clean, and smoothing comes first.
        # arXiv:2108.10803 perturbs up to the last step.
        if self.length and self.nbest:
            smooths, perturbs = progress < 15 / 35, 15 / 35 <= progress < 30 / 35
        else:
            smooths = perturbs = progress < 25 / 30
        length = {"length": self.length, "drop_run": self.drop_run} if perturbs else {}
        nbest = self.nbest if smooths else 0.0
        return Recipe(nbest=nbest, switchout=self.switchout, sampling=self.sampling, **length)


@dataclasses.dataclass(frozen=True)
class _Noise:
    """`add_noise` as a value, so that equal noise shares a compiled program."""

    recipe: Recipe
    vocabulary_size: int

    def __call__(self, key: jax.Array, batch: Batch, aids: dict[str, Any]) -> Batch:
        return add_noise(key, batch, self.recipe, vocabulary_size=self.vocabulary_size, **aids)


def train(study: Study, recipe: Recipe, numbers: Sequence[int]) -> list[Variables]:
    """Returns the RNN-Ts of some splits after training with a recipe."""
    if recipe == Recipe():
        return study.baselines(numbers)

    def noise_at(progress: float) -> _Noise | None:
        active = recipe.at(progress)
        return None if active == Recipe() else _Noise(active, len(study.vocabulary))

    def aids_of(number: int) -> dict[str, Any]:
        return {
            "alternatives": list_alternatives(study, number) if recipe.nbest else None,
            "language_model": train_language_model(study, number) if recipe.sampling else None,
        }

    return study.train_main_stage(numbers, recipe.seed, noise_at, aids_of)


def add_noise(
    key: jax.Array,
    batch: Batch,
    recipe: Recipe,
    *,
    vocabulary_size: int,
    alternatives: Any = None,
    language_model: Any = None,
) -> Batch:
    """Returns a batch with the papers' noise, and with the predictor's input as "prefixes".

    Args:
        key: random key.
        batch: of `SpeedReplicas`.
        recipe: the strengths in this step, from `Recipe.at`.
        vocabulary_size: number of labels, with the blank.
        alternatives: for n-best smoothing, the result of `list_alternatives`.
        language_model: for scheduled sampling, the result of `train_language_model`.
    """
    length_key, nbest_key, switch_key, sampling_key = jax.random.split(key, 4)
    log_mel, paddings, labels = batch["log_mel"], batch["paddings"], batch["labels"]

    if recipe.length:
        log_mel, paddings = speech.drop_and_insert(
            length_key,
            log_mel,
            paddings,
            drop_probability=recipe.length,
            insert_probability=recipe.length,
            drop_run=recipe.drop_run,
        )
    if recipe.nbest:
        # The batch keeps its shape, so a hypothesis that is too long for it is left out.
        hypotheses, width = alternatives[batch["index"]], labels.shape[1]
        fits = jnp.count_nonzero(hypotheses, axis=2, keepdims=True) <= width
        hypotheses = jnp.where(fits, hypotheses[:, :, :width], 0)
        labels, _ = speech.nbest_smooth(
            nbest_key, labels, labels == 0, hypotheses, hypotheses == 0, probability=recipe.nbest
        )

    # arXiv:2108.10803 keeps the targets, and perturbs the predictor's input.
    prefixes = labels
    if recipe.switchout:
        options = {"vocabulary_size": vocabulary_size, "temperature": recipe.switchout}
        prefixes = speech.bernoulli_switchout(switch_key, prefixes, labels == 0, **options)
    if recipe.sampling:
        model: Any = speech.LanguageModel(_LANGUAGE_MODEL, vocabulary_size)
        prefixes = speech.top_k_sampling(
            sampling_key,
            prefixes,
            prefixes == 0,
            language_model_step=model.bind(language_model).step,
            initial_state=model.initial_state(len(labels)),
            rate=recipe.sampling,
            top_k=TOP_K,
        )
    return {"log_mel": log_mel, "paddings": paddings, "labels": labels, "prefixes": prefixes}


def list_alternatives(study: Study, number: int) -> np.ndarray:
    """Returns the baseline's best hypotheses ``[recordings, NBEST, labels]``, padded with 0.

    Only the split's training recordings have any.
    """

    def search() -> dict[str, np.ndarray]:
        indices = study.split(number).train_indices
        find = functools.partial(_find_nbest, study.model, study.baseline(number))
        shape = len(study.speakers.numbers), NBEST, study.replicas.label_width
        labels = np.zeros(shape, np.int32)
        for index, found in zip(indices, study.replicas.map(find, indices, 0), strict=True):
            labels[index, :, : found.shape[1]] = found
        return {"labels": labels}

    return study.trials.arrays(("alternatives", number), search)["labels"]


def train_language_model(study: Study, number: int) -> Variables:
    """Trains a one-layer LSTM on a split's training transcripts."""
    texts = study.split(number).corpus.train.texts
    labels = np.zeros((len(texts), study.replicas.label_width), np.int32)
    for row, text in zip(labels, texts, strict=True):
        encoded = study.vocabulary.encode(text)
        row[: len(encoded)] = encoded
    # The steps depend on the whole corpus alone, so that all splits share one compilation.
    steps = _LANGUAGE_MODEL_EPOCHS * len(study.speakers.numbers) // (2 * BATCH_SIZE)
    batches = np.random.default_rng(number).choice(labels, (steps, BATCH_SIZE))
    model = speech.LanguageModel(_LANGUAGE_MODEL, len(study.vocabulary))
    return _fit_language_model(model, jax.random.key(number), batches)


@jax.jit(static_argnums=0)
def _find_nbest(model: speech.Transducer, variables: Variables, batch: Batch) -> jax.Array:
    network: Any = model.bind(variables)
    encoded = network.encode(*rnnt.assemble(batch["log_mel"], batch["paddings"]))
    options = rnnt.search_options(network) | {"max_labels": batch["labels"].shape[1]}
    return speech.beam_search(*encoded, **options, beam=NBEST).labels


@jax.jit(static_argnums=0)
def _fit_language_model(model: speech.LanguageModel, key: jax.Array, batches: jax.Array) -> Any:
    optimizer = optax.adam(optax.linear_schedule(2e-2, 0.0, len(batches)))

    def loss(variables: Variables, labels: jax.Array) -> jax.Array:
        logits: Any = model.apply(variables, labels)
        losses = optax.softmax_cross_entropy_with_integer_labels(logits[:, :-1], labels)
        return jnp.mean(losses, where=labels != 0)

    def step(state: Any, labels: jax.Array) -> Any:
        variables, moments = state
        updates, moments = optimizer.update(jax.grad(loss)(variables, labels), moments)
        return (optax.apply_updates(variables, updates), moments), None

    variables = model.init(key, batches[0])
    (variables, _), _ = jax.lax.scan(step, (variables, optimizer.init(variables)), batches)
    return variables
