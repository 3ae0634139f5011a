"""The stopping rule of the paired runs, on made-up WERs."""

import types

import pytest
import scipy.stats

from gossamer.papers.claims import Verdict
from gossamer.papers.recognizers import paired_length, plan
from gossamer.papers.trials import Trials


@pytest.mark.parametrize(
    ("gain", "noise", "pairs", "verdict"),
    [
        (3.0, 1.0, 8, Verdict.SHOWN),
        (1.0, 1.0, 16, Verdict.SHOWN),
        (-3.0, 1.0, 8, Verdict.NOT_SHOWN),
        (0.5, 3.0, 24, Verdict.TOO_SMALL),
    ],
)
def test_it_stops_at_the_first_verdict(gain, noise, pairs, verdict, tmp_path, monkeypatch):
    def score(study, recipes, pair):
        scatter = noise * (-1) ** pair
        wers = {"baseline": 25.0, "length": 25 - gain + scatter, "reseeded": 25 + scatter}
        return {name: {"test": wers[name], "train": 2.0} for name in recipes}

    study = types.SimpleNamespace(trials=Trials(tmp_path))
    monkeypatch.setattr(paired_length, "Transducers", lambda *_: study)
    monkeypatch.setattr(paired_length, "_score", score)
    results = paired_length.measure(plan.FULL, None, study.trials)
    claim = paired_length.judge_pairs(results)
    assert (len(results["length"]["test"]), claim.verdict) == (pairs, verdict)

    paired = scipy.stats.ttest_rel(results["baseline"]["test"], results["length"]["test"])
    expected = [100 * points / 25 for points in paired.confidence_interval(1 - 0.05 / 3)]
    assert claim.estimate is not None
    assert [claim.estimate.low, claim.estimate.high] == pytest.approx(expected)


@pytest.mark.parametrize("underfitted", [None, "baseline", "length"])
def test_one_run_that_does_not_fit_its_training_data_prevents_a_refutation(underfitted):
    results = {
        "baseline": {"test": [25.0, 26.0] * 4, "train": [2.0] * 8},
        "length": {"test": [32.0, 34.0] * 4, "train": [2.0] * 8},
    }
    if underfitted:
        results[underfitted]["train"][0] = 16.8
    expected = Verdict.TOO_SMALL if underfitted else Verdict.NOT_SHOWN
    assert paired_length.judge_pairs(results).verdict == expected
