"""Trains and scores the regularizers on splits of the speakers: the design, and its pilot.

A trial is one training run, so the two papers share their baselines. `regularizer_claims` judges.
"""

import dataclasses
import functools
import itertools
from collections.abc import Mapping, Sequence
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np

from ... import speech
from ..trials import Trials, by_setting
from . import regularized_training, rnnt
from .regularized_training import Recipe
from .rnnt import Study
from .speed_replicas import Batch

# The pilot chooses among these. The first of each is the paper's best; for the temperature see
# `speech.config.paper_presets`. Our short runs may need milder noise.
CANDIDATES = {
    "length": (Recipe(length=0.7), Recipe(length=0.7, drop_run=3), Recipe(length=0.3, drop_run=3)),
    "nbest": (Recipe(nbest=0.1), Recipe(nbest=0.2)),
    "switchout": (Recipe(switchout=10.0), Recipe(switchout=2.0)),
    "sampling": (Recipe(sampling=0.1), Recipe(sampling=0.2)),
}
BASELINES = {"baseline": Recipe(), "reseeded": Recipe(seed=2)}
PILOT_SPLITS = 2
CORRUPTED = 0.1  # share of a prefix's labels, when exposure bias is measured


@dataclasses.dataclass(frozen=True)
class Plan:
    """The size of an experiment, and the strength of each method."""

    setup: rnnt.Setup
    splits: int
    recipes: Mapping[str, Recipe]


SHORT = Plan(rnnt.SHORT, 2, {name: recipes[0] for name, recipes in CANDIDATES.items()})
# The pilot's choices. Both strengths of n-best smoothing did equally well, so the paper's stays.
TUNED = {
    "length": Recipe(length=0.3, drop_run=3),
    "nbest": Recipe(nbest=0.1),
    "switchout": Recipe(switchout=2.0),
    "sampling": Recipe(sampling=0.1),
}
_SCALED_SPLITS = 4


def list_scales(as_in_paper: rnnt.Setup) -> dict[str, Plan]:
    """Returns a paper's larger plans, which have its own strengths and not our pilot's."""
    setups = {"medium": rnnt.MEDIUM, "paper": as_in_paper}
    return {name: Plan(setup, _SCALED_SPLITS, SHORT.recipes) for name, setup in setups.items()}


def estimate_seconds(plan: Plan, num_recipes: int) -> float:
    """Estimates the time that one device trains the baselines and some recipes."""
    setup = plan.setup
    steps = setup.first_steps + (len(BASELINES) + num_recipes) * setup.steps
    return plan.splits * steps * rnnt.time_one_step(setup.network, setup.batch)


def measure(
    plan: Plan, data: str | None, trials: Trials, recipes: Mapping[str, Recipe]
) -> dict[str, Any]:
    """Trains and scores the baselines and some recipes on each split."""
    study = Study(plan.setup, data, trials)
    return _compare(study, BASELINES | dict(recipes), plan.splits)


def pilot(data: str | None, trials: Trials, methods: Sequence[str]) -> dict[str, Any]:
    """Scores each candidate strength of some methods on the validation speakers."""
    study = Study(rnnt.FULL, data, trials, is_pilot=True)
    recipes = {f"{x} {n}": recipe for x in methods for n, recipe in enumerate(CANDIDATES[x])}
    results = _compare(study, BASELINES | recipes, PILOT_SPLITS)
    return results | {"test_speakers": study.speakers.num_tested}


def _compare(study: Study, recipes: Mapping[str, Recipe], num_splits: int) -> dict[str, Any]:
    numbers = study.trials.seeds(num_splits)

    def train_and_score(recipe: Recipe, numbers: Sequence[int]) -> list[dict[str, Any]]:
        trained = regularized_training.train(study, recipe, numbers)
        return [_score(study, *pair) for pair in zip(trained, numbers, strict=True)]

    cases = itertools.product(recipes.values(), numbers)
    scores = study.trials.each_mapped("training runs", train_and_score, cases)
    return {
        "data": study.speakers.name,
        "steps": study.setup.steps,
        "recipes": {name: dataclasses.asdict(recipe) for name, recipe in recipes.items()},
        "words": [study.count_words(number).astype(int).tolist() for number in numbers],
        "runs": by_setting(recipes, scores),
    }


def _score(study: Study, variables: Any, number: int) -> dict[str, Any]:
    """Measures each speaker's word errors, and exposure bias in nats."""
    split = study.split(number)
    measure_bias = functools.partial(_exposure_bias, study.model, variables)
    rises = study.replicas.map(measure_bias, split.test_indices, replica=0)
    return {
        "errors": study.count_errors(study.model, variables, number).astype(int),
        "training_wer": round(study.training_wer(variables, number), 2),
        "bias": split.sum_by_speaker(np.array(rises)).round(1),
    }


@jax.jit(static_argnums=0)
def _exposure_bias(model: speech.Transducer, variables: Any, batch: Batch) -> jax.Array:
    """Returns the rise of each transcript's loss ``[batch]`` if its prefixes have errors.

    Wrong labels are drawn from the labels of the batch. That is the noise of neither method:
    SwitchOut draws uniformly, and scheduled sampling from a language model.
    """
    labels = batch["labels"]
    is_label = labels.ravel() != 0
    # The key depends on the batch alone, so all recipes meet the same wrong labels.
    choice_key, label_key = jax.random.split(jax.random.key(batch["index"][0]))
    others = jax.random.choice(label_key, labels.ravel(), labels.shape, p=is_label / is_label.sum())
    corrupted = jnp.where(jax.random.bernoulli(choice_key, CORRUPTED, labels.shape), others, labels)

    network: Any = model.bind(variables)
    encoded, paddings = network.encode(*rnnt.assemble(batch["log_mel"], batch["paddings"]))

    def losses(prefixes: jax.Array) -> jax.Array:
        lattice = encoded, network.predict(prefixes), paddings, labels, jnp.float32(labels == 0)
        return speech.joint_transducer_loss(network.join, *lattice)

    return losses(corrupted) - losses(labels)
