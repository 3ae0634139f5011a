"""The sweep makes each trial once, the telling ones first, and never mixes data."""

import pytest

from gossamer.papers.learners import batch_sweep_trials as sweep
from gossamer.papers.learners import workers
from gossamer.papers.learners.batch_sweep_trials import Trial
from gossamer.papers.recognizers import dblstm


def order_of_trials(limit):
    """Returns the order of all trials, if every method converges below a rate."""
    records = {}
    while missing := sweep.list_missing(records):
        records[missing[0]] = {"result": {"converged": missing[0].rate < limit}}
    return list(records)


@pytest.mark.slow
@pytest.mark.parametrize("limit", [2, 4])
def test_gossip_first_meets_the_lowest_rate_at_which_the_control_fails(limit):
    failing, converging = (3.2, 1.6) if limit == 2 else (6.4, 3.2)
    rivals = [Trial(512, scheme, failing, 0) for scheme in sweep.SCHEMES]
    control = Trial(512, "synchronous", converging, 0)
    first = [*rivals, control] if limit == 2 else [control, *rivals]
    order = order_of_trials(limit)
    assert order[: len(first) + 1] == [*first, Trial(16, "synchronous", 6.4, 0)]
    assert len({trial.file_name for trial in order}) == 4 * 5 * 3 * 3


@pytest.mark.release
def test_a_trial_is_stored_with_its_sizes_and_refuses_other_data(tmp_path, monkeypatch):
    def train(self, arm, runs):
        steps = workers.EPOCHS * self.recipe.epoch // arm.batch
        return [{"arm": arm, "run": run, "steps": steps} for run in runs]

    monkeypatch.setattr(workers.Training, "in_lockstep", train)
    monkeypatch.setattr(dblstm, "_GENERATED_SPEAKERS", 2)
    trial = Trial(512, "random pairs", 3.2, 1)
    sweep.measure(trial, dblstm.AlignedSpeech(None), tmp_path)
    result = sweep.read(tmp_path)[trial]["result"]
    assert result["arm"] == ["random pairs", 16, 8192]
    assert (result["run"], result["steps"]) == ([1, 3.2, 0], 400)

    sweep.measure(trial._replace(split=0), dblstm.AlignedSpeech(None), tmp_path)
    monkeypatch.setattr(dblstm, "_GENERATED_SPEAKERS", 3)
    with pytest.raises(ValueError, match=r"other utterances.*give the manifest"):
        sweep.measure(trial._replace(split=2), dblstm.AlignedSpeech(None), tmp_path)
    assert len(sweep.read(tmp_path)) == 2
