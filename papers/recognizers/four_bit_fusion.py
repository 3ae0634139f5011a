"""arXiv:2206.07882: a transducer and its language models in four bits, with density ratio.

The search has a beam of 16. It adds the score of an external language model, and subtracts that of
a model of the training transcripts. All three networks are retrained in four bits.
"""

import functools
import itertools
import time
from typing import Any

import jax
import numpy as np

from ...core.quantization import pact_plus, sawb_plus
from ...core.quantization.files.model_size import compression_report
from ...core.quantization.sites import deploy_variables, quantize_variables
from ...speech import beam_search
from ...speech.config import language_model, transducer
from ...speech.decoding import density_ratio
from ...speech.decoding.fusion import FusedModels
from ...speech.networks.calibration import draw_variables
from ...speech.networks.language_model import LanguageModel
from ...speech.networks.policies import named_policy
from ...speech.networks.transducer import Transducer
from .. import claims, figures
from ..claims import Claim, over_range, over_seeds
from ..trials import Trials, by_key
from . import plan, retraining
from .retraining import POLICIES
from .transducers import Transducers

SHORT, FULL = plan.SHORT, plan.FULL
CAPTION = (
    "Word errors with a beam of 16, less those of the float transducer without language models. A "
    "gray dot is a fold of speakers."
)

BEAM = 16
# Of the external model, of the source model, and the reward for each label.
WEIGHTS = ((0.3, 0.0, 0.0), (0.3, 0.0, 0.5), (0.6, 0.2, 0.5), (0.6, 0.4, 0.0), (1.0, 0.5, 0.5))

_NO_MODELS = (0.0, 0.0, 0.0)
_PAPERS_LABELS = 46


def measure(sizes: plan.Plan, data: str | None, trials: Trials) -> dict[str, Any]:
    """Measures ``[system][measure][fold]``, and the ratio of sizes at the paper's dimensions."""
    study = Transducers(sizes, data, trials)
    results: dict[str, Any] = {"data": study.recordings.name, "recipe": study.baseline._asdict()}

    def try_weights(system: str, weights: tuple[float, ...]) -> float:
        return _search(study, system, 0, weights, study.folds[0].dev)

    tried = study.trials.each(
        "weights of fusion", try_weights, itertools.product(POLICIES, WEIGHTS)
    )
    # One choice for all three systems: the chance in three choices would pass for a difference.
    errors = np.reshape(tried, (len(POLICIES), len(WEIGHTS)))
    results["weights"] = weights = WEIGHTS[errors.mean(axis=0).argmin()]
    results["ratio"] = _ratio_of_sizes()
    for system in POLICIES:
        cases = [(system, weights, fold) for fold in range(sizes.folds)]
        folds = study.trials.each(f"folds, {system}", functools.partial(_test, study), cases)
        results[system] = by_key(folds)
    return results


def _test(study: Transducers, system: str, weights: tuple[float, ...], fold: int) -> dict[str, Any]:
    """Scores a system on a fold without and with language models, and times the latter."""
    rows = study.folds[fold].test
    alone = _search(study, system, fold, _NO_MODELS, rows)  # which also trains and compiles
    start = time.perf_counter()
    fused = _search(study, system, fold, weights, rows)
    seconds = time.perf_counter() - start
    return {
        "alone": alone,
        "fused": fused,
        "real_time_factor": seconds / study.recordings.utterances.seconds[rows].sum(),
        "step_seconds": retraining.retrain_transducer(study, system, fold)["step_seconds"],
    }


def _search(
    study: Transducers, system: str, fold: int, weights: tuple[float, ...], rows: np.ndarray
) -> float:
    """Counts the word errors of a whole system, with the integer weights that would be deployed."""
    network = study.network(POLICIES[system])
    retrained = retraining.retrain_transducer(study, system, fold)["retrained"]
    variables = deploy_variables(network.policy, retraining.completed(retrained))
    external, source = (_language_model(study, system, fold, x) for x in (True, False))
    networks, text_variables = zip(external, source, strict=True)
    external_weight, source_weight, reward = weights
    # Density ratio: the source model stands for what the transducer has learned of the texts, and
    # is subtracted.
    fused = FusedModels(networks, text_variables, (external_weight, -source_weight), reward)
    return study.count_errors(network, variables, rows, BEAM, fused)


def _language_model(
    study: Transducers, system: str, fold: int, is_external: bool
) -> tuple[LanguageModel, Any]:
    """Returns a fold's language model, retrained for a system and with deployed weights."""
    model, policy = study.text_model(fold, is_external=is_external), POLICIES[system]

    def retrain() -> dict[str, Any]:
        return model.retrain(study.text_variables(model, fold), policy, fold)

    variables = study.trials.arrays((model.config, system, fold), retrain)
    network = model.network(policy)
    return network, deploy_variables(network.policy, retraining.completed(variables))


def _ratio_of_sizes() -> float:
    """Returns bytes in float over bytes in four bits, for three networks of the paper's sizes.

    The sizes are those that we take for the paper's.
    """
    policy = named_policy("int4_paper")
    labels = jax.ShapeDtypeStruct((1, 2), np.int32)
    frames = [jax.ShapeDtypeStruct(shape, np.float32) for shape in ((1, 8, 240), (1, 8))]

    def quantize_all(key: jax.Array) -> list[Any]:
        network = Transducer(transducer.PRESETS["paper"], _PAPERS_LABELS, policy)
        drawn = [draw_variables(network, key, *frames, labels)]
        for config in language_model.PRESETS.values():
            drawn.append(draw_variables(LanguageModel(config, _PAPERS_LABELS, policy), key, labels))
        return [quantize_variables(policy, variables)["params"] for variables in drawn]

    # Shapes and types suffice, so no weights are drawn.
    return compression_report(jax.eval_shape(quantize_all, jax.random.key(0))).ratio


def judge(results: dict[str, Any]) -> list[Claim]:
    """Judges the abstract's claims."""
    floats, naive, tailored = (results[system] for system in POLICIES)
    gain = over_seeds(np.subtract(tailored["alone"], tailored["fused"]))
    # Four bits can keep no more of a gain than the language models bring in float.
    if np.mean(floats["alone"]) - np.mean(floats["fused"]) < 1.5:
        gain = gain._replace(high=np.inf)
    return [
        Claim(
            "a",
            "A transducer and its language models are nearly as accurate in four bits as in float.",
            sawb_plus,
            "More word errors than in float",
            over_seeds(np.subtract(tailored["fused"], floats["fused"])),
            claims.at_most(1.3),  # what the transducer of arXiv:2108.12074 loses
            " points",
        ),
        Claim(
            "b",
            "That needs quantizers that are tailored to each place.",
            named_policy,
            "More word errors with every clip at the maximum",
            over_seeds(np.subtract(naive["fused"], tailored["fused"])),
            claims.gain(1.0),
            " points",
        ),
        Claim(
            "b",
            "These also limit the cost of training.",
            pact_plus,
            "A step of the transducer's training, in steps in float",
            over_seeds(np.divide(tailored["step_seconds"], floats["step_seconds"])),
            claims.at_most(2.0),
            digits=2,
        ),
        Claim(
            "c",
            "The whole is 7.6 times smaller.",
            compression_report,
            "Ratio of bytes, for networks of the sizes that we take for the paper's",
            over_range(results["ratio"]),
            claims.at_least(7.6),
            digits=2,
        ),
        Claim(
            "d",
            "With a wide beam and density ratio it runs at a real-time factor of 0.06.",
            beam_search,
            "Real-time factor from features to text, of our far smaller networks",
            over_seeds(tailored["real_time_factor"]),
            claims.at_most(0.06),
            digits=3,
        ),
        Claim(
            "d",
            "It is 3.4 times as fast as in 16 bits.",
            None,
            "That figure is of simulated hardware",
        ),
        Claim(
            "e",
            "Most of the gain of the language models stays, over 1.5 points.",
            density_ratio,
            "Fewer word errors with language models, in four bits",
            gain,
            claims.at_least(1.5),
            " points",
        ),
    ]


def describe(results: dict[str, Any]) -> list[str]:
    """Says how the test was made."""
    alone, fused = (np.mean(results["float"][name]) for name in ("alone", "fused"))
    external, source, reward = results["weights"]
    return [
        f"In float the transducer gets {alone:.1f}% of the words of new speakers wrong, and "
        f"{fused:.1f}% with language models.",
        "The weights are those that suit the three systems best on development speakers. The "
        f"external model has {external:g}, the source model {source:g}, and each label {reward:g}.",
        "For generated recordings the external model reads ten times as many texts. For those of "
        "a manifest it is only larger than the source model, and reads the same transcripts.",
    ]


def draw(results: dict[str, Any]) -> Any:
    """Draws the word errors of the three systems."""
    titles = {"alone": "Without language models", "fused": "With density ratio"}
    figure, panels = figures.row_of_panels(*titles.values(), sharey=True)
    for panel, name in zip(panels, titles, strict=True):
        changes = {x: np.subtract(results[x][name], results["float"]["alone"]) for x in POLICIES}
        figures.plot_differences(panel, changes, "points")
    return figure
