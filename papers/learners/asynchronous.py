"""arXiv:2110.11199: a fixed ring, a random ring and delay-by-one, against synchronous SGD.

`workers` has the training and `asynchronous_trials` the runs; this module plans and judges them.
"""

from typing import Any

import numpy as np

from ... import delay_by_one, dpsgd
from ...core.asynchrony import schemes
from .. import claims, figures
from ..claims import Claim, Control, Estimate, Row
from ..recognizers.speaker_intervals import over_splits, predict_power
from ..trials import Trials
from . import asynchronous_trials
from .asynchronous_trials import (
    AGAIN,
    DEFAULT_ORDER,
    DELAYS,
    LARGE,
    RINGS,
    SCHEMES,
    SLOWER,
    SMALLER,
    VARIANTS,
    WORKERS,
    Plan,
    list_arms,
    name_of,
)
from .asynchronous_trials import estimate_seconds as estimate_seconds
from .asynchronous_trials import measure as measure
from .workers import EPOCHS, SIZES, VARIATION, Arm, Recipe

# The quick experiment tunes nothing. As in the paper's figure 3, its arms share one rate.
SHORT = Plan(
    Recipe(1, 16, epoch=2560), dict.fromkeys(list_arms(), 1.0), splits=2, splits_by_clocks=2
)
# The pilot's peak learning rates, in the order of `list_arms`.
_TUNED_RATES = (
    *(2.52, 2.52, 2.0, 2.0, 3.17),  # 16 workers, large batch
    *(2.52, 1.59, 1.59, 1.59),  # 16 workers, small batch
    *(2.0, 2.0, 2.0),  # 32 workers
    *(1.59, 1.59, 1.59),  # 64 workers
)
FULL = Plan(
    Recipe(2, 24, epoch=2560),  # 2,560 segments are an epoch of half of AN4's speakers
    dict(zip(list_arms(), _TUNED_RATES, strict=True)),
    splits=6,
    splits_by_clocks=4,
)
SCALES = {
    name: Plan(recipe, rates=None, splits=4, splits_by_clocks=4, batch=batch)
    for name, (recipe, batch) in SIZES.items()
}
CAPTION = (
    "Our counterparts of the paper's figure 4, table III and table IV. Losses are those of the "
    "workers' averaged weights, as means over splits."
)

# WER in percent, as the mean of the two test sets in tables II and III, by workers.
PUBLISHED_WER = {
    "synchronous": {16: 10.65},
    "fixed ring": {16: 10.4, 32: 10.75, 64: 11.05},
    "random ring": {16: 10.35, 32: 10.55, 64: 10.6},
    "delay-by-one": {16: 10.35, 32: 10.35, 64: 10.4},
}
PUBLISHED_SLOWDOWNS = {
    "fixed ring": (1.1, 1.1, 1.3),
    "random ring": (1.1, 1.1, 1.2),
    "delay-by-one": (4.1, 8.7, 91.7),
}
# Percent; delay-by-one's gain with 32 and 64 workers. It serves where the tables show none.
LEAST_GAIN = 1.9
TOLERATED = 5  # percent more loss with a slow worker; our choice

_AGAINST_ITSELF = "Delay-by-one versus itself on other batches"


def pilot(data: str | None, trials: Trials) -> dict[str, Any]:
    """Tunes the full plan's learning rates, and measures the scatter."""
    return asynchronous_trials.tune(FULL.recipe, data, trials)


def _batches(results: dict[str, Any]) -> tuple[int, int]:
    """Returns the small and the large batch."""
    large = results.get("batch", LARGE)  # A pilot's results, and those of 0.12.0, have none.
    return large // SMALLER, large


def _runs(results: dict[str, Any], scheme: str, workers: int = 16, batch: int | None = None) -> Any:
    """Returns an arm's results, as lists over splits; by default at the large batch."""
    batch = batch or _batches(results)[1]
    workers = 16 if scheme == "synchronous" else workers  # whose number changes nothing
    return results["lockstep"][name_of(Arm(scheme, workers, batch))]


def _reduction(runs: dict[str, Any], rival: dict[str, Any]) -> tuple[np.ndarray, np.ndarray]:
    """Returns the arguments of `over_splits` for the percentage by which a loss is lower."""
    return np.subtract(rival["loss"], runs["loss"]), np.array(rival["loss"])


def _growth(results: dict[str, Any]) -> tuple[np.ndarray, np.ndarray]:
    """Returns the same for the variants' mean reduction at the large batch minus the small one."""

    def shares(batch: int) -> np.ndarray:
        synchronous = _runs(results, "synchronous", batch=batch)["loss"]
        variants = np.mean([_runs(results, x, batch=batch)["loss"] for x in VARIANTS], axis=0)
        return (synchronous - variants) / np.sum(synchronous)

    totals = np.array(_runs(results, "synchronous")["loss"])
    small, large = _batches(results)
    return totals.sum() * (shares(large) - shares(small)), totals


def _rise(results: dict[str, Any], scheme: str) -> tuple[np.ndarray, np.ndarray]:
    """Returns the same for the percentage by which a slow worker raises the loss."""
    runs = results["clocks"][scheme]
    reductions, totals = _reduction(runs["one slow"], runs["equally fast"])
    return -reductions, totals


def _best_rival(results: dict[str, Any], rivals: tuple[str, ...], workers: int) -> str:
    return min(rivals, key=lambda x: np.sum(_runs(results, x, workers)["loss"]))


def _published_gain(scheme: str, rivals: tuple[str, ...], workers: int) -> tuple[float, str]:
    """Returns the paper's gain over the best rival, in percent of its WER and in words."""
    own = PUBLISHED_WER[scheme][workers]
    other = min(PUBLISHED_WER[x][workers] for x in rivals)
    table = "II" if "synchronous" in rivals else "III"
    return round(100 * (1 - own / other), 1), f"{own:g}% WER versus {other:g}% (table {table})"


def _by_chance(results: dict[str, Any], comparisons: int = 1) -> Control:
    pair = _reduction(_runs(results, "delay-by-one"), results["lockstep"][AGAIN])
    return Control(_AGAINST_ITSELF, over_splits(*pair, comparisons=comparisons))


def judge(results: dict[str, Any]) -> list[Claim]:
    """Judges the abstract's claims, by the comparisons of the paper."""

    def beats(letter: str, text: str, scheme: str, rivals: Any, workers: int, count: int) -> Claim:
        rival = _best_rival(results, rivals, workers)
        pair = _reduction(_runs(results, scheme, workers), _runs(results, rival, workers))
        gain, published = _published_gain(scheme, rivals, workers)
        return Claim(
            letter,
            text,
            dpsgd if scheme in RINGS else delay_by_one,
            f"Loss reduction versus {f'the {rival}' if rival in RINGS else 'synchronous SGD'}",
            over_splits(*pair, comparisons=count),
            claims.gain(max(gain, LEAST_GAIN)),
            "%",
            control=_by_chance(results, count),
            published=published,
        )

    def beats_all_reduce(scheme: str) -> Claim:
        subject = f"The {scheme}" if scheme in RINGS else "Delay-by-one"
        text = f"{subject} beats synchronous all-reduce."
        return beats("a", text, scheme, ("synchronous",), 16, len(VARIANTS))

    def is_fastest(workers: int) -> Claim:
        text = f"With {workers} workers, delay-by-one beats both rings per epoch."
        return beats("d", text, "delay-by-one", RINGS, workers, len(WORKERS))

    def tolerates(ring: str) -> Claim:
        return Claim(
            "c",
            f"The {ring} tolerates a slow worker.",
            schemes.Ring,
            f"Loss increase at equal time, if one worker is {SLOWER} times slower",
            over_splits(*_rise(results, ring)),
            claims.at_most(TOLERATED),
            "%",
            control=Control("Delay-by-one", over_splits(*_rise(results, "delay-by-one"))),
            published="1.1 times the time, at equal WER (table IV)",
        )

    small, large = _batches(results)
    shuffling = "With 64 workers, the random ring beats the fixed ring."
    return [
        *map(beats_all_reduce, VARIANTS),
        Claim(
            "a",
            "The three compare best with synchronous SGD at large batches.",
            dpsgd,
            f"Their mean loss reduction at a batch of {large}, minus that at {small}",
            over_splits(*_growth(results)),
            claims.gain(LEAST_GAIN),
            " points",
            control=_by_chance(results),
            published="Synchronous SGD diverges at batch 8,192 (figure 4)",
        ),
        Claim("b", "The three have a proven convergence rate.", None, "This is a theorem"),
        *map(tolerates, RINGS),
        *map(is_fastest, WORKERS),
        beats("d", shuffling, "random ring", ("fixed ring",), 64, 1),
        Claim(
            "e",
            "Delay-by-one trains on 2,000 hours in under two hours on 128 GPUs.",
            None,
            "We have neither the corpus nor the GPUs",
            published="1.98 hours (table V)",
        ),
    ]


def _gain(results: dict[str, Any], scheme: str, rival: str, workers: int = 16) -> Estimate:
    return over_splits(*_reduction(_runs(results, scheme, workers), _runs(results, rival, workers)))


def compare(results: dict[str, Any]) -> list[Row]:
    """Returns the slowdowns of table IV, three gains of tables II and III, and one by time."""

    def listed(values: Any) -> str:
        return ", ".join(f"{x:.1f}" for x in values)

    slowdowns = [
        Row(
            f"{scheme.capitalize()}: slowdown if a worker is 5, 10, 100x slower",
            listed(PUBLISHED_SLOWDOWNS[scheme]),
            listed(results["slowdowns"][scheme]),
        )
        for scheme in ("random ring", "delay-by-one")
    ]
    pairs = (
        ("Random over fixed ring, 64 workers", "random ring", "fixed ring", 64),
        ("Delay-by-one over random ring per epoch, 64 workers", "delay-by-one", "random ring", 64),
        ("Delay-by-one over synchronous SGD", "delay-by-one", "synchronous", 16),
    )
    gains = [
        Row(
            name,
            f"WER gain {_published_gain(scheme, (rival,), workers)[0]}%",
            f"loss gain {_gain(results, scheme, rival, workers).describe('%', 1)}",
        )
        for name, scheme, rival, workers in pairs
    ]
    by_time = Row(
        "Delay-by-one over random ring at equal time, 16 workers",
        "",
        f"loss gain {gain_at_equal_time(results, 'random ring').describe('%', 1)}",
    )
    return [*slowdowns, *gains[:2], by_time, gains[2]]


def gain_at_equal_time(results: dict[str, Any], ring: str) -> Estimate:
    """Estimates delay-by-one's loss reduction versus a ring, if all workers are equally fast."""
    runs = (results["clocks"][scheme]["equally fast"] for scheme in ("delay-by-one", ring))
    return over_splits(*_reduction(*runs))


def compare_sizes(plan: Plan) -> list[Row]:
    """Returns the paper's network, batch and steps beside ours."""
    recipe = plan.recipe
    steps = EPOCHS * (recipe.epoch // plan.batch)
    return [
        Row("Layers x cells per direction", "6 x 512", f"{recipe.layers} x {recipe.cells}"),
        Row("Large batch: workers x segments", "16 x 512", f"16 x {plan.batch // 16}"),
        # An epoch of 2,000 hours has 30 million segments, by arXiv:2112.01433.
        Row(f"Steps of {EPOCHS} epochs at that batch", "about 60,000", f"{steps:,}"),
    ]


def describe(results: dict[str, Any]) -> list[str]:
    """Says how the test was made."""
    lockstep = results["lockstep"]
    rates = np.array([lockstep[name]["rate"] for name in results["rates"]])  # [arms, splits]
    is_lowered = rates < np.array([*results["rates"].values()])[:, None]
    default_order = _gain(results, DEFAULT_ORDER, "synchronous").describe("%", 1)
    return [
        f"A DBLSTM trains by the paper's schedule on {rates.shape[1]} splits of the speakers, with "
        "16 workers unless noted. We judge by held-out loss, and take the paper's relative WER "
        f"gains as the claimed sizes, or {LEAST_GAIN}% where it has none.",
        f"{is_lowered.sum()} of {rates.size} runs diverged, and were repeated at lower rates.",
        f"In simulated time, a gradient's duration varies by {VARIATION:.0%}, and equals that of "
        "sending the weights twice. Delay-by-one waits for each round's slowest worker, so at "
        "equal time it takes fewer steps. Its loss reduction versus the fixed ring is then "
        f"{gain_at_equal_time(results, 'fixed ring').describe('%', 1)}.",
        "In gossamer's default order (ATC), the fixed ring's loss reduction versus synchronous SGD "
        f"is {default_order}.",
    ]


def predict_powers(pilot_results: dict[str, Any], plan: Plan) -> dict[str, float]:
    """Predicts the chance of a verdict on each claim, if the pilot's estimates are true."""

    def power(pair: Any, rule: claims.Rule, splits: int, comparisons: int = 1) -> float:
        return predict_power(
            *pair,
            effect=rule.margin(over_splits(*pair).value),
            num_splits=splits,
            num_speakers=pilot_results["tested speakers"],
            comparisons=comparisons,
        )

    def of_gain(scheme: str, rivals: tuple[str, ...], workers: int, comparisons: int) -> float:
        rival = _best_rival(pilot_results, rivals, workers)
        pair = _reduction(*(_runs(pilot_results, x, workers) for x in (scheme, rival)))
        least = max(_published_gain(scheme, rivals, workers)[0], LEAST_GAIN)
        return power(pair, claims.gain(least), plan.splits, comparisons)

    powers = {x: of_gain(x, ("synchronous",), 16, len(VARIANTS)) for x in VARIANTS}
    powers["large batches"] = power(_growth(pilot_results), claims.gain(LEAST_GAIN), plan.splits)
    for workers in WORKERS:
        powers[f"{workers} workers"] = of_gain("delay-by-one", RINGS, workers, len(WORKERS))
    powers["shuffling"] = of_gain("random ring", ("fixed ring",), 64, 1)
    for ring in RINGS:
        pair, rule = _rise(pilot_results, ring), claims.at_most(TOLERATED)
        powers[f"{ring}, one slow"] = power(pair, rule, plan.splits_by_clocks)
    return powers


def describe_design(pilot_results: dict[str, Any]) -> list[str]:
    """Says what the pilot chose, and the power of the full experiment."""
    least = min(predict_powers(pilot_results, FULL).values())
    return [
        "Each arm has the rate of lowest validation loss among those that were stable on three "
        "splits, in steps of 26%. The intervals take these rates as given.",
        f"If the pilot's estimates are true, {FULL.splits} splits ({FULL.splits_by_clocks} for "
        f"the slow worker) decide each claim with a power of at least {least:.0%}.",
    ]


def tabulate(results: dict[str, Any]) -> dict[str, list[list[str]]]:
    """Returns our counterpart of the paper's tables II and III."""
    small, large = _batches(results)
    settings = (16, small), *((workers, large) for workers in WORKERS)
    table = [["Workers x segments", *(f"{n} x {batch // n}" for n, batch in settings)]]
    for scheme in (*SCHEMES, DEFAULT_ORDER):
        cells = []
        for setting in settings:
            name = name_of(Arm(scheme, *setting))
            runs = results["lockstep"].get(name)
            cells.append(
                f"{np.mean(runs['mean']):.2f} ({results['rates'][name]:g})" if runs else ""
            )
        table.append([scheme, *cells])
    return {"Held-out loss, with the peak learning rate in parentheses:": table}


def draw(results: dict[str, Any]) -> Any:
    """Draws the loss over the epochs and over the workers, and the slowdowns beside the paper's."""
    titles = "16 workers", "After 16 epochs", "One slow worker of 16"
    figure, (by_epoch, by_workers, by_delay) = figures.row_of_panels(*titles)
    colors = dict(zip(SCHEMES, figures.COLORS, strict=True))
    for scheme, color in colors.items():
        curve = np.mean(_runs(results, scheme)["curve"], axis=0)
        by_epoch.plot(np.arange(EPOCHS) + 1, curve, color=color, label=scheme)
        finals = [np.mean(_runs(results, scheme, workers)["mean"]) for workers in WORKERS]
        by_workers.semilogx(WORKERS, finals, "o-", color=color, markersize=4)
    by_epoch.set(xlabel="epoch", xticks=range(4, EPOCHS + 1, 4), ylabel="held-out loss, nats")
    by_epoch.legend(frameon=False, fontsize=9)
    by_workers.set(xlabel="workers", ylabel="held-out loss, nats")
    by_workers.set_xticks(WORKERS, map(str, WORKERS))
    for scheme in VARIANTS:
        by_delay.loglog(DELAYS, results["slowdowns"][scheme], color=colors[scheme])
        by_delay.loglog(DELAYS, PUBLISHED_SLOWDOWNS[scheme], "x", color=colors[scheme])
    by_delay.plot([], [], color=figures.GRAY, label="our simulation")
    by_delay.plot([], [], "x", color=figures.GRAY, label="the paper")
    by_delay.legend(frameon=False, fontsize=9)
    by_delay.set(xlabel="slowdown factor of that worker", ylabel="slowdown factor of an epoch")
    by_delay.set_xticks(DELAYS, map(str, DELAYS))
    by_delay.set_yticks((1, 10, 100), ("1", "10", "100"))
    by_workers.minorticks_off()
    by_delay.minorticks_off()
    return figure
