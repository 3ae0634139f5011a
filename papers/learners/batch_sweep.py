"""Judges and shows the trials of `batch_sweep_trials`, which may be any part of its design."""

import itertools
from typing import Any

import numpy as np

from .. import figures, origin
from ..claims import Verdict
from .batch_sweep_trials import (
    CONTROL,
    GOSSIP,
    RATES,
    SCHEMES,
    SEGMENTS,
    SPLITS,
    WORKERS,
    Records,
    Trial,
    list_missing,
    list_trials,
)

CAPTION = (
    "Held-out loss against batch size, with a mark for each trial that exists and a line for each "
    "split. A cross is a run that failed. Marks are shifted sideways, so that none hides another."
)
MISSING, FAILED = "-", "failed"

_SHIFT = 1.07  # factor on the batch axis, from one scheme's marks to the next one's
_Outcomes = tuple[int, ...]  # for each rate, the number of splits on which a scheme converges


def judge(records: Records, scheme: str) -> str:
    """Says whether a gossip scheme's claim holds, once no missing trial can change the answer."""
    controls, rivals = (_list_possible_outcomes(records, x) for x in (CONTROL, scheme))
    possible = list(itertools.product(controls, rivals))
    verdicts = {_decide(*outcomes) for outcomes in possible}
    if len(verdicts) > 1:
        missing = [x for x in list_missing(records) if x.segments == max(SEGMENTS)]
        num_missing = sum(x.scheme in (CONTROL, scheme) for x in missing)
        needed = 2 * len(RATES) * SPLITS
        return f"**no verdict yet**: {num_missing} of its {needed} trials are missing"

    (verdict,) = verdicts
    if verdict == Verdict.UNDECIDED:
        return f"**{verdict}**: the rates do not enclose the limit of synchronous SGD"
    rescues, ruins = map(_describe_range, zip(*(_count(*x) for x in possible), strict=True))
    return f"**{verdict}**: it rescues {rescues} of {len(RATES)} rates, and ruins {ruins}"


def _list_possible_outcomes(records: Records, scheme: str) -> list[_Outcomes]:
    """Returns a scheme's outcomes at the largest batch, for every result of its missing trials."""

    def at(rate: float) -> range:
        trials = (Trial(max(SEGMENTS), scheme, rate, split) for split in range(SPLITS))
        known = [records[trial]["result"]["converged"] for trial in trials if trial in records]
        return range(sum(known), sum(known) + SPLITS - len(known) + 1)

    return list(itertools.product(*map(at, RATES)))


def _decide(control: _Outcomes, rival: _Outcomes) -> Verdict:
    """Applies the design's criterion."""
    if SPLITS not in control or 0 not in control:
        return Verdict.UNDECIDED
    rescues, ruins = _count(control, rival)
    return Verdict.SHOWN if rescues > ruins else Verdict.NOT_SHOWN


def _count(control: _Outcomes, rival: _Outcomes) -> tuple[int, int]:
    """Returns how many rates the rival rescues, and how many it ruins."""
    pairs = list(zip(control, rival, strict=True))
    return pairs.count((0, SPLITS)), pairs.count((SPLITS, 0))


def _describe_range(counts: tuple[int, ...]) -> str:
    low, high = min(counts), max(counts)
    return f"{low}" if low == high else f"{low} to {high}"


def tabulate(records: Records) -> dict[str, list[list[str]]]:
    """Returns the verdicts and every trial's loss, as tables by their captions."""

    def cell(trial: Trial) -> str:
        if trial not in records:
            return MISSING
        result = records[trial]["result"]
        return f"{result['mean']:.2f}" if result["converged"] else FAILED

    losses = [["Workers x segments", "Peak rate", *SCHEMES]]
    for segments, rate in itertools.product(SEGMENTS, RATES):
        cells = [
            " / ".join(cell(Trial(segments, scheme, rate, split)) for split in range(SPLITS))
            for scheme in SCHEMES
        ]
        losses.append([f"{WORKERS} x {segments}", f"{rate:g}", *cells])
    verdicts = [["Method", "Verdict"], *([x, judge(records, x)] for x in GOSSIP)]
    return {
        f"Held-out loss in nats on each split; `{MISSING}` is a trial that has not run:": losses,
        "Does gossip converge at the largest batch where synchronous SGD fails?": verdicts,
    }


def describe(records: Records) -> str:
    """Says how much of the sweep exists, and where it comes from."""
    trials, missing = list_trials(), list_missing(records)
    share = sum(x.segments for x in missing) / sum(x.segments for x in trials)
    sentences = [f"**{len(records)} of the {len(trials)} trials have run.**"]
    if missing:
        sentences.append(f"The missing ones have {share:.0%} of the planned training segments.")
    if records:
        origins = origin.summarize((x["origin"], x["cpu_seconds"]) for x in records.values())
        sentences.append(origin.describe(origins))
    return " ".join(sentences)


def draw(records: Records) -> Any:
    """Draws each scheme's loss against the batch size, with a panel for each rate."""
    planned = len(list_trials()) // len(RATES)
    counts = {rate: sum(trial.rate == rate for trial in records) for rate in RATES}
    titles = [f"Peak rate {rate:g}: {counts[rate]} of {planned} trials" for rate in RATES]
    figure, panels = figures.row_of_panels(*titles, sharey=True)
    batches = WORKERS * np.array(SEGMENTS)
    for panel, rate in zip(panels, RATES, strict=True):
        for scheme, split in itertools.product(SCHEMES, range(SPLITS)):
            trials = [Trial(segments, scheme, rate, split) for segments in SEGMENTS]
            _draw_split(panel, records, trials)
        panel.set(xscale="log", xlim=(batches[0] / 1.4, batches[-1] * 1.4))
        panel.set_xticks(batches, [f"{batch:,}" for batch in batches])
        panel.set_xlabel("segments of all workers")
        panel.minorticks_off()
    panels[0].set_ylabel("held-out loss, nats")
    panels[-1].legend(frameon=False, fontsize=9, loc="lower right")
    return figure


def _draw_split(panel: Any, records: Records, trials: list[Trial]) -> None:
    """Draws the trials of one scheme, rate and split; a missing or failed one breaks the line."""
    _, scheme, _, split = trials[0]
    place = SCHEMES.index(scheme)
    color = (*figures.COLORS, figures.GRAY)[place]
    shift = _SHIFT ** (place - len(SCHEMES) // 2)
    batches = [shift * WORKERS * trial.segments for trial in trials]

    def losses(*, converged: bool) -> list[float]:
        results = [records[x]["result"] if x in records else None for x in trials]
        return [x["mean"] if x and x["converged"] == converged else np.nan for x in results]

    label = scheme if split == 0 else None
    panel.plot(batches, losses(converged=True), "o-", color=color, markersize=4, label=label)
    panel.plot(batches, losses(converged=False), "x", color=color, markersize=5)
