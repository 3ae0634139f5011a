"""arXiv:2112.01433: decentralized SGD adjusts its own learning rate, and tolerates a larger one.

`self_adjusting_trials` has the runs; this module plans and judges them.
"""

import dataclasses
from typing import Any

import numpy as np

from ... import dpsgd
from ...core.training import landscape
from .. import claims, figures
from ..claims import Claim, Control, Estimate, Row, over_seeds
from ..trials import Trials
from .self_adjusting_trials import (
    ARMS,
    DIAGNOSED_RATE,
    EVERY,
    METHODS,
    RATE_FACTOR,
    LargeCnn,
    Plan,
    smoothing,
)
from .self_adjusting_trials import estimate_seconds as estimate_seconds
from .self_adjusting_trials import measure as measure
from .tasks import CatalogNetwork
from .workers import EPOCHS, SIZES, Recipe

_GUESSED_LIMITS = {"MLP": 1.26, "CNN": 1.0, "DBLSTM": 3.17}
_PILOT_LIMITS = _GUESSED_LIMITS | {"DBLSTM": 2.52}
# 2,560 segments are an epoch of half of AN4's speakers.
FULL = Plan(Recipe(2, 24, epoch=2560), 400, _PILOT_LIMITS, splits=16, seeds_per_split=1)
SHORT = Plan(Recipe(1, 16, epoch=2560), 200, _PILOT_LIMITS, splits=4, seeds_per_split=1)
PILOT = dataclasses.replace(FULL, first_rates=_GUESSED_LIMITS, splits=4, seeds_per_split=2)
_LARGE_CNNS = {
    "medium": LargeCnn(CatalogNetwork("senet18", width=0.25), batch=2048, epochs=40),
    "paper": LargeCnn(CatalogNetwork("senet18"), batch=8192, epochs=320),  # table 1
}
SCALES = {
    name: dataclasses.replace(
        FULL,
        recipe=recipe,
        batch=batch,
        splits=8,
        cnn=_LARGE_CNNS[name],
        first_rates=_PILOT_LIMITS | {"CNN": _LARGE_CNNS[name].rate},
    )
    for name, (recipe, batch) in SIZES.items()
}
CAPTION = (
    "Left: DPSGD's effective learning rate divided by the nominal one (median and quartiles), as "
    "in the paper's figure 2b. Right: the share of runs that are stable up to a learning rate."
)

LEAST_TOLERANCE = 25  # percent, about one step of the search; the paper has 100 to 700
LEAST_RISE = 0.1  # of the effective rate; our choice
PUBLISHED_BALANCE = round(100 * 7 / 18)
_POINTS = 20  # of the effective rate's curve


def pilot(data: str | None, trials: Trials) -> dict[str, Any]:
    """Finds the stable rates and their scatter, on other seeds and without any test speaker."""
    return measure(PILOT, data, trials, is_pilot=True)


def _lead(stable: dict[str, Any]) -> np.ndarray:
    """Returns by how many steps of the search DPSGD's stable rate exceeds SSGD's, for each seed."""
    return np.log(np.divide(stable["DPSGD"], stable["SSGD"])) / np.log(RATE_FACTOR)


def _tolerance(stable: dict[str, Any]) -> Estimate:
    """Estimates by how many percent DPSGD's highest stable rate exceeds SSGD's."""
    steps = over_seeds(_lead(stable), comparisons=len(ARMS))
    # Equal leads in all seeds still leave half a step open.
    ends = np.minimum(steps.low, steps.value - 0.5), np.maximum(steps.high, steps.value + 0.5)
    value, low, high = 100 * (RATE_FACTOR ** np.array([steps.value, *ends]) - 1)
    return Estimate(value, low, high, comparisons=steps.comparisons)


def _balances(networks: dict[str, Any]) -> np.ndarray:
    """Returns the share of networks where DPSGD leads, minus that where it trails, in percent.

    There is one value for each split of the DBLSTM; the other networks average several seeds.
    """
    splits = len(networks["DBLSTM"]["SSGD"])
    # Equal limits may differ by floating-point error.
    signs = [np.sign(_lead(stable).round(1)) for stable in networks.values()]
    return 100 * np.mean([x.reshape(splits, -1).mean(axis=1) for x in signs], axis=0)


def _against_itself(stable: dict[str, Any]) -> dict[str, Any]:
    """Puts half of SSGD's seeds in the place of DPSGD."""
    return {"SSGD": stable["SSGD"][::2], "DPSGD": stable["SSGD"][1::2]}


def _first_and_last(diagnoses: dict[str, Any]) -> tuple[np.ndarray, np.ndarray]:
    """Returns each seed's mean effective rate in the first and in the last tenth of the steps."""
    curves = np.array(diagnoses["effective_rate"])  # [seeds, points]
    tenth = max(1, curves.shape[1] // 10)
    return curves[:, :tenth].mean(axis=1), curves[:, -tenth:].mean(axis=1)


def _rises(diagnoses: dict[str, Any]) -> np.ndarray:
    first, last = _first_and_last(diagnoses)
    return last - first


def _smoothings(diagnoses: dict[str, Any]) -> np.ndarray:
    # Equal workers have a ratio of 1, which rounding errors must not take below the bar.
    return np.round(diagnoses["smoothing"], 3)


def judge(results: dict[str, Any]) -> list[Claim]:
    """Judges the abstract's claims."""
    stable, diagnoses = results["stable"], results["diagnoses"]
    halves = {name: _against_itself(x) for name, x in stable.items()}
    by_chance = "SSGD with other seeds"

    def tolerates(letter: str, text: str, name: str, published: str) -> Claim:
        return Claim(
            letter,
            text,
            dpsgd,
            "Increase in the highest stable learning rate over SSGD",
            _tolerance(stable[name]),
            claims.gain(LEAST_TOLERANCE),
            "%",
            digits=0,
            control=Control(by_chance, _tolerance(halves[name])),
            published=published,
        )

    return [
        Claim(
            "a",
            "DPSGD adds landscape-dependent noise that adjusts its learning rate.",
            landscape.effective_learning_rate,
            "Rise of effective / nominal rate, from the first to the last 10% of steps",
            over_seeds(_rises(diagnoses["DPSGD"])),
            claims.gain(LEAST_RISE),
            digits=2,
            control=Control("SSGD", over_seeds(_rises(diagnoses["SSGD"]))),
            published="Low for 700 steps, then near 1 (figure 2b)",
        ),
        Claim(
            "b",
            "This noise smooths the loss landscape.",
            smoothing,
            "Change of the workers' mean gradient in an early step, over that of the true gradient",
            over_seeds(_smoothings(diagnoses["DPSGD"])),
            claims.at_most(1.0),
            digits=2,
            control=Control("SSGD", over_seeds(_smoothings(diagnoses["SSGD"]))),
            published="Proved for Gaussian weight differences (theorem 1)",
        ),
        tolerates(
            "b",
            "An MLP therefore tolerates a higher learning rate than with SSGD.",
            "MLP",
            "Converges at a rate of 1, where SSGD fails (figure 2a)",
        ),
        Claim(
            "c",
            "DPSGD often converges at learning rates at which SSGD diverges.",
            dpsgd,
            "Share of the networks where DPSGD is stable at a higher rate, minus the reverse",
            over_seeds(_balances(stable)),
            claims.gain(PUBLISHED_BALANCE),
            "%",
            digits=0,
            control=Control(by_chance, over_seeds(_balances(halves))),
            published="In 7 of 18 tasks, and the reverse in none (section 4)",
        ),
        tolerates(
            "d",
            "CNNs on images tolerate a higher learning rate.",
            "CNN",
            "2 to 4 times, for 5 of 16 networks (tables 4 and 8)",
        ),
        tolerates("d", "So do LSTMs on speech.", "DBLSTM", "4 to 8 times (table 5)"),
        Claim("d", "The gain holds across 18 models and tasks.", None, "Would need GPU-months"),
    ]


def compare(results: dict[str, Any]) -> list[Row]:
    """Returns the course of the effective rate, and each network's stable rate."""
    first, last = map(np.mean, _first_and_last(results["diagnoses"]["DPSGD"]))
    published = {"MLP": "above 1", "CNN": "2 to 4, in 5 of 16", "DBLSTM": "4 to 8"}
    rows = [
        Row("Effective / nominal learning rate", "low, then 1", f"{first:.2f}, then {last:.2f}")
    ]
    for name, stable in results["stable"].items():
        value, low, high = (1 + percent / 100 for percent in _tolerance(stable)[:3])
        ratio = Estimate(value, low, high)
        rows.append(
            Row(f"{name}: stable rate, DPSGD / SSGD", published[name], ratio.describe("", 2))
        )
    return rows


def compare_sizes(plan: Plan) -> list[Row]:
    """Returns the paper's batches and training beside ours."""
    recipe = plan.recipe

    def ours(network: str, steps: int, batch: int | None = None) -> str:
        arm = ARMS[network]
        return f"{arm.workers} x {(batch or arm.batch) // arm.workers}, {steps:,} steps"

    cnn = ours("CNN", plan.cnn.steps, plan.cnn.batch) if plan.cnn else ours("CNN", plan.steps)
    dblstm_steps = EPOCHS * (recipe.epoch // plan.batch)
    # The paper counts its epochs: 320 of 50,000 images, and 20 of 4 million segments.
    return [
        Row("MLP: workers x images", "5 x 400", ours("MLP", plan.steps)),
        Row("CNNs: workers x images", "up to 16 x 512, about 2,000 steps", cnn),
        Row(
            "DBLSTM: workers x segments",
            "up to 16 x 512, about 10,000 steps on 300 hours",
            ours("DBLSTM", dblstm_steps, plan.batch),
        ),
        Row("DBLSTM: layers x cells per direction", "6 x 512", f"{recipe.layers} x {recipe.cells}"),
    ]


def describe(results: dict[str, Any]) -> list[str]:
    """Says how the test was made."""
    recipe, count = results["recipe"], len(results["stable"]["DBLSTM"]["SSGD"])
    if Recipe(**recipe) == FULL.recipe and count < FULL.splits:
        count = f"{count} of the {FULL.splits} planned"
    gaussian = over_seeds(results["diagnoses"]["DPSGD"]["gaussian"]).describe("", 2)
    cnn = results.get("cnn", "a two-layer CNN")
    return [
        f"As in the paper, the MLP's workers all average. Those of {cnn} and of the "
        "DBLSTM average in random pairs. "
        f"There are {count} repetitions, each with a new seed and split of the speakers.",
        "A run is stable if its final training loss is below 2/3 of a uniform guess's loss. Each "
        f"seed searches the limit in steps of {RATE_FACTOR - 1:.0%}.",
        f"The effective rate and the smoothing are the MLP's, at a rate of {DIAGNOSED_RATE:g} "
        "without warmup. With the workers equally far apart in random directions, as the theorem "
        f"assumes, the ratio in (b) is {gaussian}.",
    ]


def predict_powers(pilot_results: dict[str, Any], repetitions: int) -> dict[str, float]:
    """Predicts the chance of a verdict on each claim, if the pilot's estimates are true."""

    def power(values: np.ndarray, rule: claims.Rule, comparisons: int = 1) -> float:
        distance, deviation = rule.margin(values.mean()), values.std(ddof=1)
        return claims.power(distance, deviation, repetitions, comparisons=comparisons)

    stable, diagnoses = pilot_results["stable"], pilot_results["diagnoses"]["DPSGD"]
    in_steps = claims.gain(np.log1p(LEAST_TOLERANCE / 100) / np.log(RATE_FACTOR))
    return {name: power(_lead(x), in_steps, len(ARMS)) for name, x in stable.items()} | {
        "rise": power(_rises(diagnoses), claims.gain(LEAST_RISE)),
        "smoothing": power(_smoothings(diagnoses), claims.at_most(1.0)),
        "balance": power(_balances(stable), claims.gain(PUBLISHED_BALANCE)),
    }


def describe_design(pilot_results: dict[str, Any]) -> list[str]:
    """Says what the pilot chose, and the power of the full experiment."""
    least = min(predict_powers(pilot_results, FULL.splits).values())
    return [
        "The pilot chose where the searches start. If its estimates are true, "
        f"{FULL.splits} repetitions decide each claim with a power of at least {least:.0%}."
    ]


def draw(results: dict[str, Any]) -> Any:
    """Draws the effective rate over the steps, and stability against the rate."""
    titles = "Effective learning rate", "MLP, digits", "CNN, images", "DBLSTM, speech"
    figure, (first, *others) = figures.row_of_panels(*titles)
    curves = np.array(results["diagnoses"]["DPSGD"]["effective_rate"])
    # Single steps scatter widely, so each point pools some steps of all seeds.
    parts = np.array_split(np.arange(curves.shape[1]), min(_POINTS, curves.shape[1]))
    low, median, high = np.transpose([np.percentile(curves[:, x], (25, 50, 75)) for x in parts])
    steps = [EVERY * part.mean() for part in parts]
    first.fill_between(steps, low, high, color=figures.WARM, alpha=0.2, linewidth=0)
    first.plot(steps, median, color=figures.WARM)
    first.axhline(1.0, color=figures.INK, linewidth=1)
    first.set(xlabel="step", ylabel="effective / nominal")
    for panel, stable in zip(others, results["stable"].values(), strict=True):
        limits = np.array([stable[method] for method in METHODS])  # [methods, seeds]
        ends = np.nanmin(limits) / RATE_FACTOR, np.nanmax(limits) * RATE_FACTOR
        rates = np.geomspace(*ends, 200)
        for method, of_seeds, color in zip(
            METHODS, limits, (figures.INK, figures.WARM), strict=True
        ):
            shares = 100 * np.mean(of_seeds >= rates[:, None], axis=1)
            panel.semilogx(rates, shares, color=color, label=method)
        ticks = np.geomspace(*ends, 4)
        panel.set_xticks(ticks, [f"{rate:.2g}" for rate in ticks])
        panel.set(xlabel="peak learning rate", ylim=(-5, 105))
        panel.minorticks_off()
    others[0].set_ylabel("stable runs, %")
    others[1].legend(frameon=False, fontsize=9, handlelength=1, loc="upper right")
    return figure
