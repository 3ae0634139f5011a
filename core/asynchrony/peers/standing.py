"""Whether two peers may average their weights, and if not, which one starts again from the other.

Weights of the same origin are averaged unless they are far outside the usual spread. Then either
one peer has strayed by its own steps, and loses; or the two were long apart, and the more trained
weights win. Every array is measured by its own usual spread, so that no scale hides another.

This guards against accidents. A peer that lies about its standing is believed.
"""

from typing import NamedTuple

import numpy as np

from .summary import Summary, estimate_distances
from .version_vector import VersionVector

# In usual spreads. Honest peers reached 1.7 in a trial, which leaves a wide margin.
FAR = 10.0
# How much farther than usual, and than the other peer, a stray one has moved by its own steps.
_STRAY = 3.0
_MEMORY = 0.8  # of the usual spread, from one exchange to the next; it rises at once
_LEAST_SPREAD = 1e-3  # of an array's magnitude: a hundredth of it is never far
# In these first exchanges single arrays may grow a thousandfold, as running variances do.
_SETTLING_EXCHANGES = 3
NOT_FINITE = "are not finite"


class RunningSpread(NamedTuple):
    """How far from the others a peer usually is, as of its last exchange."""

    summary: Summary  # of its weights then
    updates: int  # that it had made by then
    spreads: np.ndarray  # [arrays] the largest recent distances to other peers
    period: float = 1.0  # the most of its own updates between two recent exchanges
    num_exchanges: int = 0


class Standing(NamedTuple):
    """All that another peer needs to judge a peer's weights."""

    name: str
    version: VersionVector
    updates: int  # its own
    summary: Summary
    running: RunningSpread

    @property
    def is_finite(self) -> bool:
        """Whether there is no NaN, and no more infinite elements than masks had before."""
        has_grown = self.summary.num_infinite > self.running.summary.num_infinite
        return not (self.summary.has_nan | has_grown).any()

    @property
    def relative_drift(self) -> float:
        """How many times as far as usual the weights have moved since the last exchange."""
        # More updates than usual since the last exchange may move the weights farther.
        periods = max(1.0, (self.updates - self.running.updates) / self.running.period)
        return (
            _in_spreads(estimate_distances(self.summary, self.running.summary), self.running)
            / periods
        )


class Refusal(NamedTuple):
    """Why two peers do not average."""

    loser: str
    winner: str
    reason: str  # about the loser's weights
    relative_drift: float  # of the winner
    were_apart: bool = False  # whether they are far without a fault of either


def first_spread(summary: Summary) -> RunningSpread:
    """Starts a running spread: at first, peers may differ by as much as the weights are large."""
    return RunningSpread(summary, updates=0, spreads=summary.magnitudes)


def after_exchange(running: RunningSpread, own: Standing, distances: np.ndarray) -> RunningSpread:
    """Updates the running spread of the peer `own`, which met another at these distances."""
    spreads = np.maximum(distances, _MEMORY * running.spreads)
    running = running._replace(spreads=spreads, num_exchanges=running.num_exchanges + 1)
    if own.updates < running.updates:  # A late answer: another exchange has come between.
        return running
    period = max(1.0, own.updates - running.updates, _MEMORY * running.period)
    return running._replace(summary=own.summary, updates=own.updates, period=period)


def widen(running: RunningSpread) -> RunningSpread:
    """Doubles the spreads after honest peers were far apart, as a new schedule may make usual."""
    return running._replace(spreads=2 * _usual_spreads(running))


def inherit(donor: Standing, updates: int) -> RunningSpread:
    """Returns the spread of a peer that takes a donor's weights after `updates` of its own."""
    # The donor's updates since its last exchange, counted back from this peer's own number.
    return donor.running._replace(updates=updates - (donor.updates - donor.running.updates))


def check_finite(own: Standing) -> None:
    """Ends a peer whose weights are spoilt, and with them its optimizer's state."""
    if not own.is_finite:
        raise FloatingPointError(
            "a training step produced weights that are not finite (NaN or infinity). Lower the "
            "learning rate, or wrap the optimizer in `optax.apply_if_finite` to skip such updates."
        )


def judge(one: Standing, other: Standing) -> Refusal | None:
    """Returns why two peers may not average, or None if they may. Their order does not matter."""
    # Origin and name break ties, so that both peers come to the same judgment.
    less, more = sorted((one, other), key=lambda x: (x.version.progress, x.version.origin, x.name))
    for loser, winner in (less, more), (more, less):
        if not loser.is_finite:
            return Refusal(loser.name, winner.name, NOT_FINITE, 0.0)
    counts = (
        f"were trained for {less.version.progress:,} updates, compared with "
        f"{more.version.progress:,} on the other peer"
    )
    if less.version.origin != more.version.origin:
        return Refusal(
            less.name,
            more.name,
            f"come from a separately started run and {counts}",
            more.relative_drift,
        )

    # By the wider spread: for a peer on a slow link, more distance is usual than for the others.
    distances = estimate_distances(one.summary, other.summary)
    distance = min(_in_spreads(distances, one.running), _in_spreads(distances, other.running))
    if distance <= FAR:
        return None
    # They are far apart. One that has strayed by its own steps loses; else the less trained one.
    calm, wild = sorted((less, more), key=lambda x: x.relative_drift)
    if wild.relative_drift > _STRAY * max(1.0, calm.relative_drift):
        drift = wild.relative_drift
        reason = (
            f"have moved {drift:,.0f} times as far as usual during local training, such as by a "
            "step far too long"
        )
        return Refusal(wild.name, calm.name, reason, calm.relative_drift)
    reason = f"are {distance:,.0f} times as far from the other peer's weights as usual and {counts}"
    return Refusal(less.name, more.name, reason, more.relative_drift, were_apart=True)


def may_be_taken(winner: Standing, refusal: Refusal) -> bool:
    """Returns whether the winner of a refusal has not strayed itself since."""
    return winner.is_finite and winner.relative_drift <= FAR * max(1.0, refusal.relative_drift)


def relative_distance(distances: np.ndarray, summary: Summary) -> float:
    """Returns the distance as a share of the magnitude, in the median array that differs."""
    differs = (distances > 0) & (summary.magnitudes > 0)
    return _lower_median(distances[differs] / summary.magnitudes[differs])


def _in_spreads(distances: np.ndarray, running: RunningSpread) -> float:
    """Turns the distances of arrays into one number, which is about 1 if they are usual.

    A step that is too long, or a long separation, moves most arrays. A single array may also move
    for a good reason, as an expert does that is seldom chosen: it counts only by its magnitude.
    """
    magnitudes = running.summary.magnitudes
    counts = (distances > 0) & (magnitudes > 0)  # Nothing is usual yet for an array of zeros.
    distances, usual, magnitudes = (
        distances[counts],
        _usual_spreads(running)[counts],
        magnitudes[counts],
    )
    typical = _lower_median(distances / usual)
    if running.num_exchanges < _SETTLING_EXCHANGES:
        return typical
    return max(typical, float(np.max(distances / np.maximum(usual, magnitudes), initial=0)))


def _usual_spreads(running: RunningSpread) -> np.ndarray:
    return np.maximum(running.spreads, _LEAST_SPREAD * running.summary.magnitudes)


def _lower_median(values: np.ndarray) -> float:
    return float(np.sort(values)[(len(values) - 1) // 2]) if len(values) else 0.0
