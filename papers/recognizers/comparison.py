"""Two regularizers, each alone and both together, against the baseline on every fold."""

import functools
from collections.abc import Mapping
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np

from ...speech.networks.transducer import Transducer
from ...speech.training.recipe import utterance_losses
from ..claims import Estimate, over_seeds
from ..trials import by_key
from .regularizers import Recipe
from .training import Batch
from .transducers import Transducers

LEAST_GAIN = 5.0  # percent of the baseline's errors: the gain that these tests look for
CORRUPTED = 0.1  # share of a prefix's labels, when exposure bias is measured

_TRAINING_SAMPLE = 8  # every eighth training recording is scored
_OVERFITTED = 10.0  # percent of training words wrong, above which a baseline has not converged


def compare(study: Transducers, strengths: Mapping[str, tuple[float, ...]]) -> dict[str, Any]:
    """Chooses a strength for each of two fields of `Recipe`, and tests them.

    Returns:
        The data's name, the recipes, and under "baseline", each field and "both" the scores
        ``{measure: [folds]}``.
    """
    recipes, chosen = {"baseline": study.baseline}, {}
    for field, values in strengths.items():
        recipes[field] = study.choose([study.baseline._replace(**{field: x}) for x in values])
        chosen[field] = getattr(recipes[field], field)
    recipes["both"] = study.baseline._replace(**chosen)

    folds = range(study.plan.folds)
    cases = [(recipe, fold) for fold in folds for recipe in recipes.values()]
    scores = study.trials.each("trainings to test", functools.partial(_score, study), cases)
    by_case = dict(zip(cases, scores, strict=True))
    results: dict[str, Any] = {"data": study.recordings.name, "recipe": recipes["both"]._asdict()}
    for name, recipe in recipes.items():
        results[name] = by_key([by_case[recipe, fold] for fold in folds])
    return results


def reduction(results: Mapping[str, Any], name: str, than: str, measure: str = "test") -> Estimate:
    """Estimates how much lower a measure is with one recipe than with another, in percent."""
    own, other = (np.array(results[x][measure]) for x in (name, than))
    # Differences are paired by fold, and share one denominator: a single fold may have no errors.
    estimate = over_seeds(100 * (other - own) / (other.mean() or 1.0))
    if np.mean(results["baseline"]["train"]) > _OVERFITTED:  # a longer training might show a gain
        return estimate._replace(high=np.inf)
    return estimate


def better_alone(results: Mapping[str, Any], *names: str) -> str:
    """Returns the name of the recipe with the fewest test errors."""
    return min(names, key=lambda name: np.mean(results[name]["test"]))


def describe(results: Mapping[str, Any]) -> list[str]:
    """Returns sentences on the baseline, and on the gain that the test can find."""
    train, test = (np.mean(results["baseline"][name]) for name in ("train", "test"))
    detectable = reduction(results, "both", "baseline").detectable
    return [
        f"The baseline gets {train:.1f}% of the words of its training speakers wrong, and "
        f"{test:.1f}% of those of new speakers.",
        f"With its {len(results['baseline']['test'])} folds the test finds a gain of "
        f"{detectable:.0f}% of these errors four times out of five.",
    ]


def _score(study: Transducers, recipe: Recipe, fold: int) -> dict[str, float]:
    """Measures word errors in percent, and the exposure bias in nats for each label."""
    network, variables, rows = study.network(), study.variables(recipe, fold), study.folds[fold]
    rises = study.buckets.map(functools.partial(_exposure_bias, network, variables), rows.test)
    return {
        "test": study.count_errors(network, variables, rows.test),
        "train": study.count_errors(network, variables, rows.train[::_TRAINING_SAMPLE]),
        "bias": float(sum(rises)) / sum(len(study.recordings.texts[row]) for row in rows.test),
    }


@jax.jit(static_argnums=0)
def _exposure_bias(network: Transducer, variables: Any, batch: Batch) -> jax.Array:
    """Returns the rise of each transcript's loss ``[batch]`` if its prefixes have errors.

    Wrong labels are drawn from the labels of the batch. That is the noise of neither method:
    SwitchOut draws uniformly, and scheduled sampling from a language model.
    """
    labels, is_label = batch["labels"], batch["label_paddings"].ravel() == 0
    # The key depends on the batch alone, so all recipes meet the same wrong labels.
    choice_key, label_key = jax.random.split(jax.random.key(batch["rows"][0]))
    others = jax.random.choice(label_key, labels.ravel(), labels.shape, p=is_label / is_label.sum())
    corrupted = jnp.where(jax.random.bernoulli(choice_key, CORRUPTED, labels.shape), others, labels)

    def losses(prefixes: jax.Array) -> jax.Array:
        inputs = batch["features"], batch["paddings"], batch
        return utterance_losses(network, variables, *inputs, prefixes=prefixes)[0]

    return losses(corrupted) - losses(labels)
