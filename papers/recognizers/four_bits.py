"""arXiv:2108.12074: LSTM recognizers lose little in four bits, if the quantizers suit each place.

A transducer and a hybrid are trained in float on each fold, and then retrained with weights and
activations in four bits: with every clip at the maximum, and by the paper's policy.
"""

import functools
from typing import Any

import numpy as np

from ...core.quantization import max_abs, pact_plus, sawb_plus
from ...core.quantization.sites import deploy_variables
from .. import claims, figures
from ..claims import Claim, Estimate, over_seeds
from ..trials import Trials, by_key
from . import hybrids, plan, retraining
from .retraining import POLICIES
from .transducers import Transducers

SHORT, FULL = plan.SHORT, plan.FULL
CAPTION = (
    "Word errors in four bits, less those in float: after calibration alone, and after retraining. "
    "A gray dot is a fold of speakers."
)

BARS = {"transducer": 1.3, "hybrid": 0.5}  # points that four bits cost, by the abstract
_STAGES = ("calibrated", "retrained")


def measure(sizes: plan.Plan, data: str | None, trials: Trials) -> dict[str, Any]:
    """Measures word errors ``[network][system][stage][fold]``, and the seconds of a step."""
    study = Transducers(sizes, data, trials)
    results: dict[str, Any] = {"data": study.recordings.name, "recipe": study.baseline._asdict()}
    for name, test in {"transducer": _test_transducer, "hybrid": _test_hybrid}.items():
        cases = zip(range(sizes.folds), strict=True)
        folds = study.trials.each(f"folds of {name}s", functools.partial(test, study), cases)
        results[name] = by_key(folds)
    return results


def _test_transducer(study: Transducers, fold: int) -> dict[str, Any]:
    scores = {}
    for system, policy in POLICIES.items():
        retrained = retraining.retrain_transducer(study, system, fold)
        rows = study.folds[fold].test
        scores[system] = _score(study.count_errors, study.network(policy), retrained, rows)
    return scores


def _test_hybrid(study: Transducers, fold: int) -> dict[str, Any]:
    sizes, rows = study.plan, study.folds[fold]
    hybrid = hybrids.Hybrid(hybrids.align(study.recordings, rows.train), sizes.cells, sizes.buckets)
    # All three systems start from these weights, and see the same batches.
    floats = hybrid.train(rows.train, sizes.first_epochs, fold)
    scores = {}
    for system, policy in POLICIES.items():
        network, epochs = hybrid.network(policy), sizes.retraining_epochs
        retrained = retraining.retrain(
            network, hybrids.loss_of, floats, hybrid.buckets, rows.train, epochs, fold
        )
        scores[system] = _score(hybrid.count_errors, network, retrained, rows.test)
    return scores


def _score(
    count_errors: Any, network: Any, retrained: dict[str, Any], rows: np.ndarray
) -> dict[str, float]:
    """Counts the word errors at each stage, with the integer weights that would be deployed."""
    scores = {"step_seconds": float(retrained["step_seconds"])}
    for stage in _STAGES:
        deployed = deploy_variables(network.policy, retraining.completed(retrained[stage]))
        scores[stage] = count_errors(network, deployed, rows)
    return scores


def _excess(scores: dict[str, Any], system: str, than: str, stage: str = "retrained") -> Estimate:
    """Estimates by how many points a system's word errors exceed another's, paired by fold."""
    return over_seeds(np.subtract(scores[system][stage], scores[than][stage]))


def judge(results: dict[str, Any]) -> list[Claim]:
    """Judges the abstract's claims, for each of the two networks."""
    more = "More word errors than in float"
    naive = [
        Claim(
            "a",
            f"A {name} that is quantized naively makes many more errors.",
            max_abs,
            more,
            _excess(results[name], "naive", than="float"),
            claims.at_least(bar),
            " points",
        )
        for name, bar in BARS.items()
    ]
    tailored = [
        Claim(
            "b",
            f"With quantizers that suit each place, a {name} loses at most {bar} points.",
            sawb_plus,
            more,
            _excess(results[name], "tailored", than="float"),
            claims.at_most(bar),
            " points",
        )
        for name, bar in BARS.items()
    ]
    seconds = (results["transducer"][system]["step_seconds"] for system in ("tailored", "float"))
    return [
        *naive,
        *tailored,
        Claim(
            "b",
            "A hybrid that is trained on 2,000 hours loses under one point.",
            None,
            "That takes the corpus, and weeks of these processors",
        ),
        Claim(
            "c",
            "Such a choice also limits the time of computing.",
            pact_plus,
            "A step of the transducer's training, in steps in float",
            over_seeds(np.divide(*seconds)),
            claims.at_most(2.0),
            digits=2,
        ),
    ]


def describe(results: dict[str, Any]) -> list[str]:
    """Says how the test was made."""
    errors = {name: np.mean(results[name]["float"]["retrained"]) for name in BARS}
    leads = {
        name: _excess(results[name], "naive", "tailored", "calibrated").describe(" points", 1)
        for name in BARS
    }
    return [
        f"In float the transducer gets {errors['transducer']:.1f}% of the words of new speakers "
        f"wrong. The hybrid, which has a dictionary of all words, gets {errors['hybrid']:.1f}%.",
        "Both have two bidirectional LSTM layers, and are trained from scratch on each fold.",
        "The naive policy is `int4_max`, and the tailored one `int4_paper`. Both are retrained, "
        "and the float network takes the same further steps at the same learning rate.",
        f"Without retraining, the naive transducer has {leads['transducer']} more errors than the "
        f"tailored one, and the naive hybrid {leads['hybrid']}.",
    ]


def draw(results: dict[str, Any]) -> Any:
    """Draws what each policy costs each network."""
    figure, panels = figures.row_of_panels("Transducer", "Hybrid")
    for panel, (name, bar) in zip(panels, BARS.items(), strict=True):
        scores = results[name]
        costs = {
            f"{system},\n{stage}": np.subtract(scores[system][stage], scores["float"][stage])
            for stage in _STAGES
            for system in ("naive", "tailored")
        }
        figures.plot_differences(panel, costs, "points")
        panel.axhline(bar, color=figures.WARM, linestyle="--", linewidth=1, label="the paper")
        panel.legend(frameon=False)
    return figure
