"""A fair comparison of methods: each chooses its own learning rate, and then repeats with it."""

from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any, NamedTuple

import numpy as np

from ..trials import Trials, by_setting


class Tuned(NamedTuple):
    """A method at its best learning rate."""

    learning_rate: float
    results: dict[str, Any]  # each result of a run, as a list over seeds
    costs: list[float]  # of the first seed, at each candidate rate


def tune_and_repeat(
    study: Trials,
    doing: str,
    run: Callable[..., Iterable[dict[str, Any]]],
    methods: Mapping[Any, tuple[Any, ...]],
    *,
    learning_rates: Sequence[float],
    seeds: int,
    cost: Callable[[dict[str, Any]], float],
) -> dict[Any, Tuned]:
    """Chooses each method's learning rate with the first seed, and runs all seeds with it.

    Args:
        study: where the runs are kept.
        doing: what the runs are, for the user.
        run: ``run(arguments, runs)`` trains each pair of a learning rate and a seed, and returns
            each one's results by name.
        methods: the `arguments` of each method, by its name.
        learning_rates: the candidates, the same for all methods.
        seeds: the number of runs at the chosen rate.
        cost: of a run's results, on development rows; the lowest wins.
    """
    first = study.first_seed
    cases = [
        (arguments, (rate, first)) for arguments in methods.values() for rate in learning_rates
    ]
    costs = [cost(results) for results in study.each_mapped(doing, run, cases)]
    costs = np.reshape(costs, (len(methods), len(learning_rates)))
    # A run that diverged has the cost NaN, which `argmin` would take for the lowest.
    best = np.nan_to_num(costs, nan=np.inf).argmin(axis=1).tolist()
    chosen = {name: learning_rates[i] for name, i in zip(methods, best, strict=True)}

    # The runs of the first seed are among those above, and are only looked up.
    cases = [
        (methods[name], (chosen[name], seed)) for name in methods for seed in study.seeds(seeds)
    ]
    runs = by_setting(methods, study.each_mapped(doing, run, cases))
    return {
        name: Tuned(chosen[name], runs[name], costs[place].tolist())
        for place, name in enumerate(methods)
    }
