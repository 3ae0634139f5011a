"""arXiv:2206.07882: a transducer and its language models in four bits, with density ratio.

The search has a beam of 16. It adds the score of an external language model, and subtracts that of
a model of the training transcripts. All three networks are retrained in four bits.

A data folder with outside text runs the study of `read_speech`. A manifest alone, or generated
data, runs the cross-validation that the other speech papers share. The criteria are the same.
"""

import functools
import itertools
from pathlib import Path
from typing import Any

import jax
import numpy as np

from ...core.quantization import sawb_plus
from ...core.quantization.files.model_size import compression_report
from ...core.quantization.sites import deploy_variables
from ...speech.config import language_model, transducer
from ...speech.config.run import PolicyName
from ...speech.decoding import density_ratio
from ...speech.decoding.fusion import FusedModels
from ...speech.networks.calibration import draw_variables
from ...speech.networks.language_model import LanguageModel
from ...speech.networks.policies import named_policy, with_policy
from ...speech.networks.transducer import Transducer
from .. import claims, figures
from ..claims import Claim, Control, over_seeds
from ..trials import Trials, by_key
from . import fusion_trials, plan, retraining
from .read_speech import MANIFEST, TEXT, Budget, ReadSpeech
from .transducers import Transducers

SHORT, FULL = plan.SHORT, plan.FULL
CAPTION = "WER with a beam of 16, minus the WER of the float RNN-T without language models."
CHANGED_RULES = (
    "All three systems share one set of fusion weights, since noise from tuning them separately "
    "could look like a real difference. This rule was added after seeing results on AN4; all "
    "criteria were fixed before the run on LibriSpeech.",
    "Speed, size and training cost get no verdict, since we know neither the paper's hardware nor "
    "its networks.",
)

# We have not read which quantizers the paper has. Only a policy that rounds nearly every weight
# can make the whole 7.6 times smaller.
POLICIES: dict[str, PolicyName | None] = {
    "float": None,
    "naive": "int4_max",
    "tailored": "int4_paper",
}
BEAM = 16
# Of the external model, of the source model, and the reward for each label.
WEIGHTS = ((0.3, 0.0, 0.0), (0.3, 0.0, 0.5), (0.6, 0.2, 0.5), (0.6, 0.4, 0.0), (1.0, 0.5, 0.5))

_SYSTEMS = {"float": "float", "naive": "4-bit, naive", "tailored": "4-bit, tailored"}
_SEARCHES = {"alone": "Without language models", "fused": "With density-ratio fusion"}
_NO_MODELS = (0.0, 0.0, 0.0)
_PAPERS_LABELS = 46
_SHORT_BUDGET = Budget(
    train_stride=8,
    validation_stride=12,
    transducer_steps=400,
    external_steps=400,
    fine_tuning_steps=50,
)


def measure(sizes: plan.Plan, data: str | None, trials: Trials) -> dict[str, Any]:
    """Measures errors as ``[system][search]``, and the compression ratio of large networks."""
    if data is not None and any((Path(data) / name).exists() for name in (MANIFEST, TEXT)):
        study = ReadSpeech(Budget() if sizes == FULL else _SHORT_BUDGET, Path(data), trials)
        results = fusion_trials.measure(study, POLICIES, BEAM)
    else:
        results = _cross_validate(Transducers(sizes, data, trials))
    return results | {"ratio": _ratio_of_sizes()}


def _cross_validate(study: Transducers) -> dict[str, Any]:
    """Measures WERs in percent, as ``[system][search][fold]``."""
    results: dict[str, Any] = {"data": study.recordings.name, "recipe": study.baseline._asdict()}

    def try_weights(system: str, weights: tuple[float, ...]) -> float:
        return _search(study, system, 0, weights, study.folds[0].dev)

    tried = study.trials.each(
        "weights of fusion", try_weights, itertools.product(POLICIES, WEIGHTS)
    )
    # One choice for all three systems: the chance in three choices would pass for a difference.
    errors = np.reshape(tried, (len(POLICIES), len(WEIGHTS)))
    results["weights"] = weights = WEIGHTS[errors.mean(axis=0).argmin()]
    for system in POLICIES:
        cases = [(system, weights, fold) for fold in range(study.plan.folds)]
        folds = study.trials.each(f"folds, {system}", functools.partial(_test, study), cases)
        results[system] = by_key(folds)
    return results


def _test(study: Transducers, system: str, weights: tuple[float, ...], fold: int) -> dict[str, Any]:
    """Scores a system on a fold: alone, with language models, and with only their label reward."""
    *_, reward = weights
    searches = {"alone": _NO_MODELS, "fused": weights, "rewarded": (0.0, 0.0, reward)}
    rows = study.folds[fold].test
    return {name: _search(study, system, fold, chosen, rows) for name, chosen in searches.items()}


def _search(
    study: Transducers, system: str, fold: int, weights: tuple[float, ...], rows: np.ndarray
) -> float:
    """Counts the word errors of a whole system, with the integer weights that would be deployed."""
    network = study.network(POLICIES[system])
    retrained = retraining.retrain_transducer(study, POLICIES[system], fold)
    variables = retraining.deployed(network, retrained)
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
        return model.retrain(
            study.text_variables(model, fold), policy, study.trials.first_seed + fold
        )

    variables = study.trials.arrays((model.config, system, fold), retrain)
    network = model.network(policy)
    return network, retraining.deployed(network, variables)


def _ratio_of_sizes() -> float:
    """Returns bytes in float over bytes in four bits, for the presets of the three networks."""
    labels = jax.ShapeDtypeStruct((1, 2), np.int32)
    frames = [jax.ShapeDtypeStruct(shape, np.float32) for shape in ((1, 8, 240), (1, 8))]

    def quantize_all(key: jax.Array) -> list[Any]:
        network = with_policy(Transducer(transducer.PRESETS["paper"], _PAPERS_LABELS), "int4_paper")
        drawn = [draw_variables(network, key, *frames, labels)]
        for config in language_model.PRESETS.values():
            text_model = with_policy(LanguageModel(config, _PAPERS_LABELS), "int4_paper")
            drawn.append(draw_variables(text_model, key, labels))
        return [deploy_variables(network.policy, variables)["params"] for variables in drawn]

    # Shapes and types suffice, so no weights are drawn.
    return compression_report(jax.eval_shape(quantize_all, jax.random.key(0))).ratio


def _estimate(results: dict[str, Any], errors: Any, baseline: Any = 0) -> claims.Estimate:
    """Estimates a WER, or its difference from a baseline, over test recordings or over folds."""
    differences = np.subtract(errors, baseline)
    if "words" in results:
        return fusion_trials.over_recordings(differences, results["words"])
    return over_seeds(differences)


def judge(results: dict[str, Any]) -> list[Claim]:
    """Judges the abstract's claims."""
    floats, naive, tailored = (results[system] for system in POLICIES)
    gain = _estimate(results, tailored["alone"], tailored["fused"])
    # Four bits can keep no more of a gain than the language models bring in float.
    if _estimate(results, floats["alone"], floats["fused"]).value < 1.5:
        gain = gain._replace(high=np.inf)
    by_reward = _estimate(results, tailored["alone"], tailored["rewarded"])

    def excess(system: dict[str, Any], than: dict[str, Any]) -> claims.Estimate:
        return _estimate(results, system["fused"], than["fused"])

    return [
        Claim(
            "a",
            "A 4-bit RNN-T with 4-bit language models is nearly as accurate as the float system.",
            sawb_plus,
            "WER increase over float",
            excess(tailored, floats),
            claims.at_most(1.3),  # what the transducer of arXiv:2108.12074 loses
            " points",
            control=Control("Naive clipping", excess(naive, floats)),
        ),
        Claim(
            "b",
            "This accuracy requires quantizers tailored to each part of the network.",
            named_policy,
            "WER increase with every clipping threshold at the maximum",
            excess(naive, tailored),
            claims.gain(1.0),
            " points",
            control=Control("Float instead of naive clipping", excess(floats, tailored)),
        ),
        Claim(
            "b",
            "The tailored quantizers also limit the cost of training.",
            None,
            "The abstract names no baseline; see 2108.12074 for fixed versus learned thresholds",
        ),
        Claim(
            "c",
            "The 4-bit system is 7.6 times smaller than the float system.",
            None,
            f"The paper's model sizes are unknown to us; our guess gives {results['ratio']:.1f}",
        ),
        Claim(
            "d",
            "With a wide beam and density-ratio fusion, the real-time factor is 0.06.",
            None,
            "The paper uses simulated hardware; `gossamer bench fusion_speed` measures a CPU",
        ),
        Claim(
            "d",
            "The 4-bit system is 3.4 times as fast as a 16-bit system.",
            None,
            "The paper uses simulated hardware",
        ),
        Claim(
            "e",
            "The 4-bit system keeps most of the gain from language models: over 1.5 points of WER.",
            density_ratio,
            "WER reduction from language model fusion in the 4-bit system",
            gain,
            claims.at_least(1.5),
            " points",
            control=Control("Per-label reward without language models", by_reward),
        ),
    ]


def describe(results: dict[str, Any]) -> list[str]:
    """Says how the test was made."""
    external, source, reward = results["weights"]
    notes = [
        "The naive policy is `int4_max`, and the tailored one `int4_paper`.",
        f"Beam search weights the external language model by {external:g} and the source model by "
        f"{source:g}, and adds a reward of {reward:g} per label. These values were tuned jointly "
        "for the three systems on the validation speakers.",
    ]
    if "words" in results:
        return [
            *notes,
            "Intervals come from a paired bootstrap over the test recordings. They do not cover "
            "other training seeds or other speakers.",
            "All systems, including float, read features from the frozen encoder of the `english` "
            "model, which has 4-bit weights.",
        ]
    return [
        *notes,
        "Intervals are over cross-validation folds of speakers.",
        "With synthetic recordings, the external model trains on ten times as much text. With a "
        "manifest, it is only larger than the source model, and trains on the same transcripts.",
    ]


def tabulate(results: dict[str, Any]) -> dict[str, list[list[str]]]:
    """Lists the WER of each system with and without language models."""
    rows = [["System", *_SEARCHES.values()]]
    for system, label in _SYSTEMS.items():
        estimates = [_estimate(results, results[system][search]) for search in _SEARCHES]
        rows.append([label, *(x.describe("%", 1) for x in estimates)])
    return {f"WER on the test speakers, with a beam of {BEAM}:": rows}


def draw(results: dict[str, Any]) -> Any:
    """Draws each system's difference in WER from the float transducer alone."""
    figure, panels = figures.row_of_panels(*_SEARCHES.values(), sharey=True)
    for panel, search in zip(panels, _SEARCHES, strict=True):
        panel.axhline(0.0, color=figures.INK, linewidth=0.8)
        for place, system in enumerate(_SYSTEMS):
            change = _estimate(results, results[system][search], results["float"]["alone"])
            panel.vlines(place, change.low, change.high, color=figures.COOL)
            panel.plot(place, change.value, "o", color=figures.COOL)
        panel.set_xticks(range(len(_SYSTEMS)), list(_SYSTEMS.values()))
        panel.set(xlim=(-0.6, len(_SYSTEMS) - 0.4), ylabel="WER difference, points")
    return figure
