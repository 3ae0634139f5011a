"""Regularizers, alone and together, against the baseline on every fold."""

import functools
from collections.abc import Callable, Mapping
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np

from ...speech.networks.transducer import Transducer
from ...speech.training.recipe import utterance_losses
from .. import claims
from ..claims import Claim, Control, Estimate, over_seeds
from ..trials import by_key
from .regularizers import PUBLISHED, VARIANTS, Recipe
from .training import Batch
from .transducers import Transducers

CORRUPTED = 0.1  # share of a prefix's labels, when exposure bias is measured
# Word errors were compared for each of four regularizers and for two pairs, and a gain of any
# would have been reported.
COMPARISONS = 6
OVERFITTING_RULE = (
    "A comparison cannot refute a gain if either model's training WER exceeds 10%. This rule was "
    "added after the first results, and changes no verdict of the full experiment."
)

TRAINING_SAMPLE = 8  # every eighth training recording is scored
MAX_TRAINING_WER = 10.0  # percent; a model with more errors has not converged


def compare(study: Transducers, *fields: str, together: bool = False) -> dict[str, Any]:
    """Tests the regularizers that some fields of `Recipe` name, each alone and perhaps together.

    Returns:
        The data's name, the strengths, and under "baseline", each field and "both" the scores
        ``{measure: [folds]}``. Where a gain in word errors needs a control, also under "reseeded".
    """
    strengths = {field: _choose_strength(study, field) for field in fields}
    recipes = {"baseline": study.baseline}
    recipes |= {field: study.baseline._replace(**{field: strengths[field]}) for field in fields}
    if together:
        recipes["both"] = study.baseline._replace(**strengths)

    def score(recipes: Mapping[str, Recipe]) -> dict[str, Any]:
        folds = range(study.plan.folds)
        cases = [(recipe, fold) for fold in folds for recipe in recipes.values()]
        scores = study.trials.each("trainings to test", functools.partial(_score, study), cases)
        by_case = dict(zip(cases, scores, strict=True))
        return {name: by_key([by_case[recipes[name], fold] for fold in folds]) for name in recipes}

    results = score(recipes)
    pairs = [(field, "baseline") for field in fields]
    if together:
        pairs.append(("both", better_alone(results, *fields)))
    if any(reduction(results, *pair).low > 0 for pair in pairs):
        results |= score({"reseeded": study.baseline._replace(reseeded=True)})
    return results | {
        "data": study.recordings.name,
        "recipe": study.baseline._asdict() | strengths,
        "as_published": study.plan.as_published,
    }


def _choose_strength(study: Transducers, field: str) -> Any:
    """Returns the paper's strength, or the best of our variant on the development speakers."""
    if study.plan.as_published:
        return PUBLISHED[field]
    changes: list[dict[str, Any]] = [{field: strength} for strength in VARIANTS[field]]
    return getattr(study.choose([study.baseline._replace(**change) for change in changes]), field)


def reduction(
    results: Mapping[str, Any],
    name: str,
    than: str,
    measure: str = "test",
    *,
    comparisons: int = COMPARISONS,
) -> Estimate:
    """Estimates how much lower a measure is with one recipe than with another, in percent."""
    own, other = (np.array(results[x][measure]) for x in (name, than))
    # Differences are paired by fold, and share one denominator: a single fold may have no errors.
    gains = 100 * (other - own) / (other.mean() or 1.0)
    estimate = over_seeds(gains, comparisons=comparisons if measure == "test" else 1)
    training_wer = max(np.mean(results[recipe]["train"]) for recipe in (name, than, "baseline"))
    if training_wer > MAX_TRAINING_WER:  # Longer training might show a gain.
        return estimate._replace(high=np.inf)
    return estimate


class Published(NamedTuple):
    """A paper's word errors on Hub5'00 without and with a method, in percent."""

    before: float
    after: float
    source: str


def claim_fewer_errors(
    results: Mapping[str, Any],
    letter: str,
    text: str,
    function: Callable[..., Any],
    name: str,
    published: Published,
    than: str = "baseline",
) -> Claim:
    """Judges a gain in word errors; only a result below the paper's own gain counts against it."""
    gain = round(100 * (1 - published.after / published.before), 1)
    control = None
    if "reseeded" in results:
        by_chance = reduction(results, "reseeded", "baseline")
        control = Control("The baseline with another seed", by_chance)
    rival = "the baseline" if than == "baseline" else "the better single method"
    return Claim(
        letter,
        text,
        function,
        f"Relative WER reduction versus {rival}{name_form(results)}",
        reduction(results, name, than),
        claims.gain(gain),
        "%",
        control=control,
        published=f"{gain}%: {published.before}% to {published.after}% WER ({published.source})",
    )


def name_form(results: Mapping[str, Any]) -> str:
    """Returns the end of a quantity's name, which warns if the method is not the paper's own."""
    return "" if results["as_published"] else ", with our variant"


def better_alone(results: Mapping[str, Any], *names: str) -> str:
    """Returns the name of the recipe with the fewest test errors."""
    return min(names, key=lambda name: np.mean(results[name]["test"]))


def describe(results: Mapping[str, Any], name: str) -> list[str]:
    """Returns sentences on the baseline, and on the gain of a recipe that the test can find."""
    train, test = (np.mean(results["baseline"][name]) for name in ("train", "test"))
    detectable = reduction(results, name, "baseline").detectable
    return [
        f"The baseline's WER is {train:.1f}% on training speakers, and {test:.1f}% on unseen ones.",
        f"With {len(results['baseline']['test'])} folds, the test has 80% power to detect a "
        f"relative WER reduction of {detectable:.0f}%.",
    ]


def _score(study: Transducers, recipe: Recipe, fold: int) -> dict[str, float]:
    """Measures word errors in percent, and the exposure bias in nats for each label."""
    network, variables, rows = study.network(), study.variables(recipe, fold), study.folds[fold]
    rises = study.buckets.map(functools.partial(_exposure_bias, network, variables), rows.test)
    return {
        "test": study.count_errors(network, variables, rows.test),
        "train": study.count_errors(network, variables, rows.train[::TRAINING_SAMPLE]),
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
