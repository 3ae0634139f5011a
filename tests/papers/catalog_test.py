"""Every rule of every paper can give either verdict.

Each function below makes up results in which the paper's claims hold for ``s = 1``, and in which
their opposite holds for ``s = -1``.
"""

import numpy as np
import pytest

from gossamer.papers import catalog, magnets
from gossamer.papers.claims import Verdict
from gossamer.papers.learners import asynchronous_trials as ring_trials

SCATTER = np.array([0.99, 1.0, 1.01, 1.0])  # of four seeds


def seeds(value):
    """Four values whose differences from those of other calls scatter too."""
    return (value * np.roll(SCATTER, round(10 * value))).tolist()


def by_speaker(value):
    """A table of four splits that each score four speakers."""
    return [seeds(value + split / 10) for split in range(4)]


def four_bits(s):
    words = [[100] * 4] * 4
    errors = {"float": 20, "8 bits": 20, "MAX, not retrained": 30}
    errors |= zip(("BAC", "PACT", "SAWB", "MAX")[::s], (19.2, 23.3, 27.4, 31.5), strict=True)
    hybrid = {row: dict.fromkeys(("errors", "loss"), by_speaker(x)) for row, x in errors.items()}
    seconds = {"PACT": seeds(1.0), "PACT again": seeds(1.0), "BAC": seeds(1 - 0.3 * s)}
    errors = {"baseline": 20, "float": 20, "8 bits": 20.1}
    errors |= {"naive": 22.1 + 3 * s, "recipe": 22.2 - 3 * s}
    return {
        "hybrid": hybrid | {"words": words, "seconds": seconds},
        "transducer": {row: by_speaker(x) for row, x in errors.items()} | {"words": words},
    }


def four_bit_fusion(s):
    words = [[100] * 4] * 4
    errors = {"float": 20, "naive": 24.1, "tailored": 23.2 - 3 * s}
    searches = {
        system: {
            "alone": {"16": {"errors": by_speaker(25)}},
            "fused": {"16": {"errors": by_speaker(errors[system])}},
        }
        for system in ("float", "tailored")
    }
    return {
        "beams": [16],
        "scores": {system: by_speaker(x) for system, x in errors.items()} | {"words": words},
        "sweep": searches | {"words": words, "rewarded": by_speaker(25.1)},
        "ratio": 7.9,
    }


def regularizers(*names):
    def make(s):
        errors = {"baseline": 30, "reseeded": 30.1, "length": 30.1, "both": 30.2 - 16 * s}
        errors |= dict.fromkeys(names, 30.1 - 8 * s)
        runs = {
            name: {"errors": by_speaker(x), "bias": by_speaker(x), "training_wer": [2]}
            for name, x in errors.items()
        }
        return {"runs": runs, "words": [[100] * 4] * 4}

    return make


def dpsgd(s):
    stable = {"SSGD": seeds(1.0), "DPSGD": seeds(2.0**s)}
    rising = [[0.5, 0.5 + 0.3 * s * x] for x in SCATTER]
    diagnoses = {
        "DPSGD": {"effective_rate": rising, "smoothing": seeds(2.0**-s)},
        "SSGD": {"effective_rate": [[1]] * 4, "smoothing": [1] * 4},
    }
    return {"diagnoses": diagnoses, "stable": dict.fromkeys(("MLP", "CNN", "DBLSTM"), stable)}


def rings(s):
    def runs(loss):
        return {"loss": np.outer(seeds(loss), [1, 2, 3])}  # [splits, speakers]

    large = {"fixed ring": 1 - 0.2 * s, "random ring": 1 - 0.4 * s, "delay-by-one": 1 - 0.6 * s}
    lockstep = {
        ring_trials.name_of(x): runs(large.get(x.scheme, 1) if x.batch == ring_trials.LARGE else 1)
        for x in ring_trials.list_arms()
    }
    slowed = dict.fromkeys(ring_trials.RINGS, 1.2 - 0.2 * s) | {"delay-by-one": 9}
    return {
        "lockstep": lockstep | {ring_trials.AGAIN: runs(large["delay-by-one"])},
        "clocks": {x: {"equally fast": runs(1), "one slow": runs(y)} for x, y in slowed.items()},
    }


def scalecom(s, steps=40_000):
    compressed = {"test": [80 - 0.5 + s * x for x in SCATTER], "agreement": seeds(0.1 * 2**s)}
    setting = {"1": {"test": [80] * 4}, "brief": {"test": [78] * 4}}
    setting |= {"65": compressed, "400": compressed}
    results = dict.fromkeys(("images, 8", "images, 64", "language", "speech"), setting)
    return results | {
        "learners": (8, 64),
        "steps": steps,
        "bytes": {"ScaleCom": [1, 2 - s], "local top-k": [1, 9]},
        "overhead": 10,
        "course": {"100": compressed["agreement"]},
        "noise": {"chance": 0.055, "control": seeds(0.055)},
    }


def spans(s):
    rival = {"agreement": seeds(0.3), "faithfulness": seeds(0.1)}
    methods = dict.fromkeys(("chance", "TracIn", "influence", "retrieval"), rival)
    methods["TracInF"] = rival | {"faithfulness": seeds(0.5 + 0.2 * s)}
    of_spans = {"agreement": seeds(0.3 + 0.1 * s), "localization": seeds(0.1 * s)}
    methods |= dict.fromkeys(("TracIn++", "default"), of_spans | {"control": seeds(-0.01)})
    return {"methods": methods}


def excitons(s):
    # For s = -1 the high states still grow, but all at the cost of n = 2.
    absorbed = {"n = 2": [10, 9.5 + 0.5 * s], "above n = 2": [5, 6]}
    basis = {"absorption": absorbed, "photocurrent": {"n = 2": [0, 0], "above n = 2": [0, 1 + s]}}
    basis |= dict.fromkeys(("share_of_2s", "strength"), (0, 10 + 5 * s)) | {"share_of_1s": (0, 1)}
    return {"fields": [0.0, 1.0], "bases": [basis]}


def films(s):
    kelvins = [300 + 80 * s + x for x in (0, 40 * s, -40 * s, -40 * s, -150, -5, 5)]
    names = magnets.FILMS | magnets.CONTROLS
    return {"films": {x: {"transition": seeds(k)} for x, k in zip(names, kelvins, strict=True)}}


MADE_UP = {
    "2108.12074": four_bits,
    "2206.07882": four_bit_fusion,
    "2203.15176": regularizers("length", "nbest"),
    "2108.10803": regularizers("switchout", "sampling"),
    "2112.01433": dpsgd,
    "2110.11199": rings,
    "2104.11125": scalecom,
    "2106.04753": spans,
    "2302.11373": excitons,
    "2104.07937": films,
}
each_paper = pytest.mark.parametrize("paper", catalog.PAPERS, ids=lambda paper: paper.number)


@each_paper
@pytest.mark.parametrize(("s", "verdict"), [(1, Verdict.SHOWN), (-1, Verdict.NOT_SHOWN)])
def test_other_results_give_another_verdict(paper, s, verdict):
    claims = paper.load().judge(MADE_UP[paper.number](s))
    tested = {claim.text: claim.verdict for claim in claims if claim.rule is not None}
    assert tested == dict.fromkeys(tested, verdict)
    assert len(tested) >= 3


def test_a_run_that_sends_an_element_seldom_cannot_refute_scalecom():
    claims = catalog.find("2104.11125").load().judge(scalecom(-1, steps=6_500))
    assert {x.verdict for x in claims if "ratio of 65" in x.text} == {Verdict.NOT_SHOWN}
    assert {x.verdict for x in claims if "ratio of 400" in x.text} == {Verdict.TOO_SMALL}


def test_a_loss_reduction_under_two_percent_agrees_with_the_papers_sawb():
    results = four_bits(1)
    results["hybrid"]["SAWB"]["loss"] = 0.99 * np.array(results["hybrid"]["MAX"]["loss"])
    (claim,) = (x for x in catalog.find("2108.12074").load().judge(results) if "SAWB b" in x.text)
    assert (round(claim.estimate.high), claim.verdict) == (1, Verdict.SHOWN)


def test_language_models_that_gain_nothing_in_float_say_nothing_of_four_bits():
    results = four_bit_fusion(-1)
    results["sweep"]["float"]["alone"] = results["sweep"]["float"]["fused"]
    assert catalog.find("2206.07882").load().judge(results)[-1].verdict == Verdict.TOO_SMALL


def test_a_baseline_that_does_not_overfit_cannot_refute_a_regularizer():
    results = MADE_UP["2203.15176"](-1)
    for baseline in "baseline", "reseeded":
        results["runs"][baseline]["training_wer"] = [40.0]
    verdicts = {claim.verdict for claim in catalog.find("2203.15176").load().judge(results)}
    assert verdicts == {Verdict.TOO_SMALL}


@pytest.mark.release
def test_independent_noise_is_not_similar():
    test, results = catalog.find("2104.11125").load(), scalecom(1)
    noise = test.agreement_of_noise(test.tasks.Perceptron((100, 24)), 8, range(20))
    results["noise"], results["images, 8"]["65"]["agreement"] = noise, noise["control"]
    assert noise["chance"] > 2 / 65
    assert test.judge(results)[0].verdict == Verdict.NOT_SHOWN


def test_networks_on_which_dpsgd_is_less_stable_count_against_it():
    results = dpsgd(-1)
    results["stable"]["MLP"] = dpsgd(1)["stable"]["MLP"]
    (claim,) = (x for x in catalog.find("2112.01433").load().judge(results) if x.letter == "c")
    assert (round(claim.estimate.value), claim.verdict) == (-33, Verdict.NOT_SHOWN)


def test_a_search_of_rates_that_finds_no_limit_decides_nothing():
    results = dpsgd(1)
    results["stable"]["CNN"] = {"SSGD": seeds(1.0), "DPSGD": [2.0, 2.0, 2.0, np.nan]}
    (claim,) = (x for x in catalog.find("2112.01433").load().judge(results) if "CNN" in x.text)
    assert claim.verdict == Verdict.TOO_SMALL


@pytest.mark.parametrize(
    "name", ["2110.11199", "arXiv:2110.11199v2", "https://arxiv.org/pdf/2110.11199.pdf"]
)
def test_a_paper_is_found_as_people_name_it(name):
    assert catalog.find(name).number == "2110.11199"
