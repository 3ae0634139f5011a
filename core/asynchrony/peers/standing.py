"""Whether two peers may average their weights, and if not, which one starts again from the other.

Weights of the same origin are averaged unless they are far outside the usual spread. Then either
one peer has strayed by its own steps, and loses; or the two were long apart, and the more trained
weights win. Every array is measured by its own usual spread, so that no scale hides another.

This guards against accidents. A peer that lies about its standing is believed.
"""

from typing import NamedTuple

import numpy as np

from .lineage import Lineage
from .summary import Summary, distances

# In usual spreads. Honest peers reached 1.7 in a trial, which leaves a wide margin.
FAR = 10.0
# How much farther than usual, and than the other peer, a stray one has moved by its own steps.
_STRAY = 3.0
_MEMORY = 0.8  # of the usual spread, from one exchange to the next; it rises at once
_LEAST_SPREAD = 1e-3  # of an array's magnitude: a hundredth of it is never far
# In these first exchanges single arrays may grow a thousandfold, as running variances do.
_SETTLING_EXCHANGES = 3
NOT_FINITE = "are not finite"


class Habit(NamedTuple):
    """What is usual for a peer, as of its last exchange."""

    summary: Summary  # of its weights then
    updates: int  # that it had made by then
    spreads: np.ndarray  # [arrays] the largest recent distances to other peers
    period: float = 1.0  # the most of its own updates between two recent exchanges
    num_exchanges: int = 0


class Standing(NamedTuple):
    """All that another peer needs to judge a peer's weights."""

    name: str
    lineage: Lineage
    updates: int  # its own
    summary: Summary
    habit: Habit

    @property
    def is_finite(self) -> bool:
        """Whether there is no NaN, and no more infinite elements than masks had before."""
        has_grown = self.summary.num_infinite > self.habit.summary.num_infinite
        return not (self.summary.has_nan | has_grown).any()

    @property
    def excess(self) -> float:
        """How many times as far as usual the weights have moved since the last exchange."""
        # More updates than usual since the last exchange may move the weights farther.
        periods = max(1.0, (self.updates - self.habit.updates) / self.habit.period)
        return _in_spreads(distances(self.summary, self.habit.summary), self.habit) / periods


class Refusal(NamedTuple):
    """Why two peers do not average."""

    loser: str
    winner: str
    reason: str  # about the loser's weights
    excess: float  # of the winner
    were_apart: bool = False  # whether they are far without a fault of either


def first_habit(summary: Summary) -> Habit:
    """Makes the habit before any exchange: peers may differ by as much as the weights are large."""
    return Habit(summary, updates=0, spreads=summary.magnitudes)


def after_exchange(habit: Habit, own: Standing, found: np.ndarray) -> Habit:
    """Updates the habit of a peer with the standing `own`, which met another at these distances."""
    spreads = np.maximum(found, _MEMORY * habit.spreads)
    habit = habit._replace(spreads=spreads, num_exchanges=habit.num_exchanges + 1)
    if own.updates < habit.updates:  # A late answer: another exchange has come between.
        return habit
    period = max(1.0, own.updates - habit.updates, _MEMORY * habit.period)
    return habit._replace(summary=own.summary, updates=own.updates, period=period)


def widen(habit: Habit) -> Habit:
    """Returns the habit after honest peers were far apart, which a new schedule may make usual."""
    return habit._replace(spreads=2 * _usual_spreads(habit))


def inherit(donor: Standing, updates: int) -> Habit:
    """Returns the habit of a peer that takes a donor's weights after `updates` of its own."""
    # The donor's updates since its last exchange, counted back from this peer's own number.
    return donor.habit._replace(updates=updates - (donor.updates - donor.habit.updates))


def check_finite(own: Standing) -> None:
    """Ends a peer whose weights are spoilt, and with them its optimizer's state."""
    if not own.is_finite:
        raise FloatingPointError(
            "an update made weights that are not finite; lower the learning rate, or let "
            "`optax.apply_if_finite` around the optimizer leave out such updates."
        )


def judge(one: Standing, other: Standing) -> Refusal | None:
    """Returns why two peers may not average, or None if they may. Their order does not matter."""
    # Origin and name break ties, so that both peers come to the same judgment.
    less, more = sorted((one, other), key=lambda x: (x.lineage.progress, x.lineage.origin, x.name))
    for loser, winner in (less, more), (more, less):
        if not loser.is_finite:
            return Refusal(loser.name, winner.name, NOT_FINITE, 0.0)
    counts = f"have {less.lineage.progress:,} updates against {more.lineage.progress:,}"
    if less.lineage.origin != more.lineage.origin:
        return Refusal(less.name, more.name, f"come from another start, and {counts}", more.excess)

    # By the wider habit: for a peer on a slow link, more distance is usual than for the others.
    found = distances(one.summary, other.summary)
    distance = min(_in_spreads(found, one.habit), _in_spreads(found, other.habit))
    if distance <= FAR:
        return None
    # They are far apart. One that has strayed by its own steps loses; else the less trained one.
    calm, wild = sorted((less, more), key=lambda x: x.excess)
    if wild.excess > _STRAY * max(1.0, calm.excess):
        reason = f"have moved {wild.excess:,.0f} times as far as usual, as by a step far too long"
        return Refusal(wild.name, calm.name, reason, calm.excess)
    reason = f"are {distance:,.0f} times as far away as usual, and {counts}"
    return Refusal(less.name, more.name, reason, more.excess, were_apart=True)


def may_be_taken(winner: Standing, refusal: Refusal) -> bool:
    """Returns whether the winner of a refusal has not strayed itself since."""
    return winner.is_finite and winner.excess <= FAR * max(1.0, refusal.excess)


def relative_distance(found: np.ndarray, summary: Summary) -> float:
    """Returns the distance as a share of the magnitude, in the median array that differs."""
    differs = (found > 0) & (summary.magnitudes > 0)
    return _lower_median(found[differs] / summary.magnitudes[differs])


def _in_spreads(found: np.ndarray, habit: Habit) -> float:
    """Turns the distances of arrays into one number, which is about 1 if they are usual.

    A step that is too long, or a long separation, moves most arrays. A single array may also move
    for a good reason, as an expert does that is seldom chosen: it counts only by its magnitude.
    """
    magnitudes = habit.summary.magnitudes
    counts = (found > 0) & (magnitudes > 0)  # Nothing is usual yet for an array of zeros.
    found, usual, magnitudes = found[counts], _usual_spreads(habit)[counts], magnitudes[counts]
    typical = _lower_median(found / usual)
    if habit.num_exchanges < _SETTLING_EXCHANGES:
        return typical
    return max(typical, float(np.max(found / np.maximum(usual, magnitudes), initial=0)))


def _usual_spreads(habit: Habit) -> np.ndarray:
    return np.maximum(habit.spreads, _LEAST_SPREAD * habit.summary.magnitudes)


def _lower_median(values: np.ndarray) -> float:
    return float(np.sort(values)[(len(values) - 1) // 2]) if len(values) else 0.0
