"""Claims of a paper, and the rules that turn a measurement with its interval into a verdict.

Each rule compares the 95% interval of one quantity with a bar:

    shown                    the whole interval lies on the side that the paper claims
    smaller than claimed     it does, but it also rules out an effect of the claimed size
    not shown                it rules out an effect of the claimed size, and allows none at all
    the test is too small    it allows both the claimed effect and none
    undecided                it meets the bar, but so does the control
    not testable here        no run on this machine could decide it

A claim of a gain has two bars: zero, and the claimed size. So an effect is never denied only
because a test was too small, and never confirmed only because a test was large.

The control is the same quantity in a case where the claim is false. If it meets the bar too, or
there is none, meeting the bar proves nothing.
"""

import enum
import math
from collections.abc import Callable
from typing import Any, NamedTuple

import numpy as np
import scipy.stats
from numpy.typing import ArrayLike

CONFIDENCE = 0.95
POWER = 0.8  # the chance with which a test finds the effect that `Estimate.detectable` names


class Verdict(enum.StrEnum):
    """What a run says about a claim."""

    SHOWN = "shown"
    SMALLER = "smaller than claimed"
    NOT_SHOWN = "not shown"
    TOO_SMALL = "the test is too small"
    UNDECIDED = "undecided"
    NOT_TESTABLE = "not testable here"


class Estimate(NamedTuple):
    """A measured value, and the ends of its interval."""

    value: float
    low: float
    high: float
    detectable: float = 0.0  # the least true difference from a bar that such a test mostly finds
    comparisons: int = 1  # number of intervals that hold together with the chance `CONFIDENCE`

    def describe(self, unit: str, digits: int) -> str:
        """Formats the value with its unit, and the interval unless that is a point."""
        # Adding zero turns a rounded -0.0 into 0.0.
        value, low, high = (f"{round(x, digits) + 0.0:,.{digits}f}" for x in self[:3])
        if low == high:
            return f"{value}{unit}"
        if math.isinf(self.low) != math.isinf(self.high):  # the test bounds it on one side only
            bound = f"at most {high}" if math.isinf(self.low) else f"at least {low}"
        else:
            bound = f"{low} to {high}"
        if self.comparisons > 1:
            bound += f", corrected for {self.comparisons} comparisons"
        return f"{value}{unit} ({bound})"


def over_seeds(values: ArrayLike, *, comparisons: int = 1) -> Estimate:
    """Estimates the mean of independent repetitions [seeds], with Student's interval.

    For a difference of two methods, give the differences of runs that share a seed. Where
    any of several `comparisons` would count as a gain, give their number: the interval widens so
    that all of them hold together (Bonferroni's correction).
    """
    values = np.asarray(values, float)
    mean, freedom = float(values.mean()), len(values) - 1
    # One seed tells nothing of the scatter.
    if freedom < 1:
        return Estimate(mean, -math.inf, math.inf, math.inf)
    error = float(scipy.stats.sem(values)) if np.ptp(values) else 0.0
    # In standard errors: half the interval, and how far beyond that a true mean must lie for its
    # interval to clear a bar with the chance `POWER`.
    tail = (1 - CONFIDENCE) / (2 * comparisons)
    bound, shift = scipy.stats.t.ppf([1 - tail, POWER], freedom).tolist()
    low, high = mean - bound * error, mean + bound * error
    return Estimate(mean, low, high, (bound + shift) * error, comparisons)


def power(effect: float, deviation: float, repetitions: int, *, comparisons: int = 1) -> float:
    """Returns the chance that the interval of `over_seeds` clears a bar.

    Args:
        effect: distance of the true mean from the bar.
        deviation: standard deviation of one repetition, from a pilot.
        repetitions: number of independent repetitions.
        comparisons: as in `over_seeds`.
    """
    freedom = repetitions - 1
    bound = scipy.stats.t.ppf(1 - (1 - CONFIDENCE) / (2 * comparisons), freedom)
    standard_errors = abs(effect) / deviation * math.sqrt(repetitions)
    return float(scipy.stats.nct.sf(bound, freedom, standard_errors))


def over_range(values: ArrayLike) -> Estimate:
    """Returns the last of some deterministic results, with the range of all as its interval."""
    values = np.atleast_1d(np.asarray(values, float))
    return Estimate(float(values[-1]), float(values.min()), float(values.max()))


class Rule(NamedTuple):
    """A bar for an estimate; made by `gain`, `at_least` and `at_most`."""

    sign: int  # 1 if the claim is that of a high value, -1 if of a low one
    bar: float  # there is an effect if the whole interval lies beyond it
    least: float  # the claimed size, which an interval that falls short of it rules out

    def __call__(self, estimate: Estimate) -> Verdict:
        """Gives the verdict; an estimate that is not a number decides nothing."""
        if math.isnan(estimate.low) or math.isnan(estimate.high):
            return Verdict.TOO_SMALL
        # With the sign, higher is better under every rule.
        worst, best = sorted((self.sign * estimate.low, self.sign * estimate.high))
        falls_short = best < self.sign * self.least
        if worst > self.sign * self.bar:
            return Verdict.SMALLER if falls_short else Verdict.SHOWN
        return Verdict.NOT_SHOWN if falls_short else Verdict.TOO_SMALL

    def margin(self, value: float) -> float:
        """Returns how far an interval around a value may reach, and still give a verdict."""
        return max(self.sign * (value - self.bar), self.sign * (self.least - value))

    def describe(self, unit: str = "") -> str:
        """Says in a sentence when a claim is shown; `unit` has its blank, if it takes one."""
        side = "above" if self.sign > 0 else "below"
        if self.bar == self.least:
            return f"The interval must lie {side} {self.bar:g}{unit}."
        return f"The interval must lie {side} {self.bar:g}, and reach {self.least:g}{unit}."


def gain(least: float) -> Rule:
    """Returns the rule of a gain: shown if the interval lies above zero, and reaches `least`.

    `least` is the paper's gain or, if it has no comparable one, the smallest that would matter.
    """
    return Rule(1, 0.0, least)


def at_least(bar: float) -> Rule:
    """Returns the rule that shows a claim above the bar, and refutes it below."""
    return Rule(1, bar, bar)


def at_most(bar: float) -> Rule:
    """Returns the rule that shows a claim below the bar, and refutes it above."""
    return Rule(-1, bar, bar)


UNREAD = "not in the abstract"  # stands for a figure of a paper whose text we have not read


class Row(NamedTuple):
    """A quantity, with the paper's figure and ours in a few words each."""

    quantity: str
    paper: str
    ours: str


class Control(NamedTuple):
    """A claim's quantity, measured in a case where the claim is false."""

    case: str  # such as "Independent noise in place of gradients"
    estimate: Estimate


class Claim(NamedTuple):
    """A claim of a paper, or a part of one, with its test."""

    letter: str  # of the claim; its parts share it
    text: str  # in our words
    function: Callable[..., Any] | None  # what implements it
    quantity: str  # what was measured; without an estimate, why nothing can be
    estimate: Estimate | None = None
    rule: Rule | None = None
    unit: str = ""  # with its blank, if it takes one
    digits: int = 1
    control: Control | None = None  # must fail the rule, or the claim cannot be shown
    published: str = ""  # the paper's own figure, with its table or section

    @property
    def verdict(self) -> Verdict:
        """What the rule says about the estimate, if the control lets it."""
        if self.rule is None or self.estimate is None:
            return Verdict.NOT_TESTABLE
        verdict = self.rule(self.estimate)
        if not self._meets_bar(self.estimate):
            return verdict
        if self.control is None or self._meets_bar(self.control.estimate):
            return Verdict.UNDECIDED
        # A control that gave no number has not failed.
        return Verdict.TOO_SMALL if math.isnan(self.control.estimate.value) else verdict

    @property
    def result(self) -> str:
        """The quantity with its measured value, or the reason why there is none."""
        if self.estimate is None:
            return self.quantity
        return f"{self.quantity}: {self.estimate.describe(self.unit, self.digits)}"

    @property
    def figure(self) -> str:
        """The measured value with its unit and interval, for a `Row`; empty if there is none."""
        if self.estimate is None:
            return ""
        return self.estimate._replace(comparisons=1).describe(self.unit, self.digits)

    @property
    def criterion(self) -> str:
        """The sentence that says when the claim is shown; empty if it has no rule."""
        return self.rule.describe(self.unit) if self.rule else ""

    @property
    def control_result(self) -> str:
        """The control with its measured value; empty if the verdict needs none."""
        if self.control is None:
            return "None, so passing proves nothing" * self._meets_bar(self.estimate)
        case, estimate = self.control
        remark = ", which meets the threshold" * self._meets_bar(estimate)
        return f"{case}: {estimate.describe(self.unit, self.digits)}{remark}"

    def _meets_bar(self, estimate: Estimate | None) -> bool:
        if self.rule is None or estimate is None:
            return False
        return self.rule(estimate) in (Verdict.SHOWN, Verdict.SMALLER)
