"""The validation loss chooses how long a network is retrained."""

import pytest

from gossamer.papers.recognizers import fusion_data
from gossamer.papers.recognizers.fusion_system import Steps, Systems
from gossamer.papers.trials import Trials

LENGTHS = 10, 20, 40, 80


@pytest.mark.slow
@pytest.mark.parametrize(
    ("losses", "steps"),
    [
        pytest.param([1.0, 0.9, 0.89], 20, id="levels off"),
        pytest.param([1.0, 1.1], 10, id="overfits"),
        pytest.param([1.0, 0.9, 0.8, 0.79], 40, id="levels off at last"),
        pytest.param([1.0, 0.9, 0.8, 0.7], 80, id="keeps falling"),
    ],
)
def test_retraining_ends_where_twice_the_steps_gain_little(losses, steps, tmp_path, monkeypatch):
    def validate(self, name, policy, length):
        return losses[LENGTHS.index(length)] if policy else 1 / length

    monkeypatch.setattr(Systems, "_validate", validate)
    systems = Systems(fusion_data.load(None, 1), Steps(1, 1, 1, 1, LENGTHS), Trials(tmp_path))
    assert systems.convergence["transducer"] == {
        "steps": steps,
        "losses": losses,
        "float": 1 / steps,
    }
