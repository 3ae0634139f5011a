"""Each method gets its own best learning rate, and never one at which it diverges."""

import math

from gossamer.papers.learners import tuning
from gossamer.papers.trials import Trials


def test_each_method_repeats_at_its_best_rate(tmp_path):
    runs = []

    def run(arguments, rates_and_seeds):
        (best,) = arguments
        for rate, seed in rates_and_seeds:
            runs.append((best, rate, seed))
            yield {"dev": math.nan if rate == 4 else abs(rate - best), "test": 10 * best + seed}

    tuned = tuning.tune_and_repeat(
        Trials(tmp_path),
        "runs",
        run,
        {"careful": (1,), "bold": (4,)},
        learning_rates=(1, 2, 4),
        seeds=2,
        cost=lambda results: results["dev"],
    )
    assert tuned["bold"].costs[:2] == [3, 2]
    assert {name: x[:2] for name, x in tuned.items()} == {
        "careful": (1, {"dev": [0, 0], "test": [10, 11]}),
        "bold": (2, {"dev": [2, 2], "test": [40, 41]}),
    }
    assert runs[6:] == [(1, 1, 1), (4, 2, 1)]  # seed 0 is not trained again
