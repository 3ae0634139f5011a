"""Names the fitted lines of a spectrum: which is 1s, which 2s, a trion or the B exciton.

A *naming* assigns names to some of the lines.  One line, the *anchor*, gets the brightest state
that lies within the spectrum, which is usually 1s.  Every other line is either named or left as a
*stray*: a line of unknown origin, such as a localized exciton or a band that mends the background.
All namings are enumerated and scored by their log odds,

    prior of the anchor + sum over named lines of log p(line | name) / p(line | stray)
                        - sum over strays of a penalty for standing out,

where p is the density of a line's position, log strength and log width, relative to a line that is
already named.  Logarithms are natural.
"""

from collections.abc import Iterator, Mapping, Sequence
from typing import NamedTuple

import numpy as np

from ._search import Resonance

TRION, B_EXCITON, NONE = "trion", "B", "none"

# ---- The priors ----------------------------------------------------------------------------------
#
# Sources.  Expected positions and strengths of the states come from the exciton model (`Series`),
# and the position of the B exciton from measured absorption (`_landmarks`).  Every number below was
# chosen by hand, with the five spectra under "Measured spectra" in docs/experiments/physics.md in
# view; none is fitted to statistics of samples.  Spreads are standard deviations.  They are wide on
# purpose: they say how much samples differ from a parameter set, not how well a line is measured.

# Positions.
STRETCH = 0.2  # spread of the log of a factor common to all distances between states
_SPACING_SPREAD = 0.2  # of the log of the distance between excited states, given that factor
_SHIFT_SPREAD = 60.0  # meV, by which temperature and strain move all lines together
_TRION_DISTANCE = (-30.0, 8.0)  # meV from 1s: mean and spread
_B_SPREAD = 25.0  # meV, around the splitting of the A and B excitons
_CUTOFF = 3.0  # spreads from the mean, beyond which a truncated density is zero

# Strength and width of a line over those of its reference: mean and spread of each logarithm.
# For states, the mean of the strength is added to the log of the ratio that the model gives.
_PROFILES = {
    # line: strength in absorption, strength in luminescence, width
    TRION: ((-2.0, 1.2), (0.0, 2.0), (0.0, 0.6)),  # over 1s, which it may outshine
    B_EXCITON: ((0.0, 0.9), (-3.0, 1.5), (0.8, 0.8)),  # over 1s: as strong in absorption, broader
    "state over anchor": ((-0.3, 0.9), (-2.5, 1.5), (0.2, 0.7)),  # relaxes before it shines
    "state over state": ((0.0, 0.6), (0.0, 0.6), (0.0, 0.5)),  # excited states are much alike
}

# Strays.
_BROADEST = 150.0  # meV of half width, twice that of a warm B exciton; broader is background
_STRAY_DENSITY = 1 / (200.0 * 5.0)  # one in 200 meV and 5 units of log strength
_STRAY_WIDTH = (1.3, 1.0)  # log over the anchor's width, mean and spread: most strays are broad
_SHOULDER_RATE = 20.0  # strays are this many times as frequent beside a more prominent line
_SHOULDER_REACH = 5.0  # half widths of that line, over which its shoulders extend
_STRAY_PENALTY = 20.0  # log odds against a stray that is the most prominent line
_BRIGHT_EMISSION = 0.1  # share of the top prominence, from which a stray above 1s pays all of it
_DEEPEST_TRAP = 100.0  # meV by which localized excitons lie below 1s; 2s is further above it
_SHARP_ABOVE = 4.0  # log odds against a sharp stray within that distance above 1s, however faint

# States that are seen or missed, as log odds.
_SEEN = 1.0  # for each named state: one that lies within the spectrum is usually found
_SKIPPED = -4.0  # for each state that is not named though a weaker one is
_OUTSIDE = -2.0  # for each state that is brighter than the anchor and outside the spectrum

# The anchor, against the most prominent line.  It pays nothing within both limits.
_FAINT_ANCHOR = 0.02  # least share of that line's prominence
_BROAD_ANCHOR = 1.5  # largest multiple of that line's width
_ANCHOR_PENALTY = 4.0  # log odds for each e-fold too faint, and each squared e-fold too broad

# Limits of the enumeration.
_HOPELESS = -12.0  # log likelihood ratio below which a name is not tried for a line
_RIVAL = np.log(20)  # namings that are less likely than the best by more than this are dropped


class Series(NamedTuple):
    """The exciton states that the model expects in a spectrum."""

    states: dict[str, tuple[float, float]]  # by name: photon energy in meV, oscillator strength
    splitting: float | None = None  # distance of the B exciton from 1s, meV; None if unknown
    is_placed: bool = True  # False without a band gap, when only distances of states are known


def name_lines(
    lines: Sequence[Resonance],
    series: Series,
    window: tuple[float, float],
    *,
    emitted: bool = False,
    given: Mapping[str, int] | None = None,
) -> list[dict[str, int]]:
    """Finds the most likely naming of a spectrum's lines, and its rivals.

    Args:
        lines: the fitted lines.  One that is very broad, whose position is less certain than its
            half width, or which an end cuts off above half its height, is named only by `given`.
        series: the states that may be seen.
        window: the lowest and the highest photon energy of the spectrum, meV.
        emitted: whether the spectrum is luminescence, where anything below 1s may outshine it.
        given: names that the user has settled, with the indices of their lines.

    Returns:
        Namings, the most likely first; each maps names to indices of `lines`.  Rivals differ from
        each other in a state, not only in the trion or the B exciton.
    """
    given, (low, high) = dict(given or {}), window
    candidates = [
        index
        for index, line in enumerate(lines)
        if line.error < line.breadth < _BROADEST
        and low + line.breadth < line.energy < high - line.breadth
        and index not in given.values()
    ]
    by_strength = sorted(series.states, key=lambda name: -series.states[name][1])

    scored = []
    for rank, state in enumerate(by_strength):
        # The trion and the B exciton are known only by their distance from 1s.
        other_names = by_strength[rank + 1 :] + ([TRION, B_EXCITON] if state == "1s" else [])
        for anchor in [given[state]] if state in given else candidates:
            shift = lines[anchor].energy - series.states[state][0]
            brighter = [series.states[name][0] + shift for name in by_strength[:rank]]
            if state not in given and any(low < energy < high for energy in brighter):
                continue  # A brighter state within the spectrum would be the anchor.
            log_odds = _OUTSIDE * rank
            if series.is_placed:  # Student's t with 3 degrees of freedom: large shifts do occur.
                log_odds -= 2 * np.log1p((shift / _SHIFT_SPREAD) ** 2 / 3)
            log_odds -= _anchor_penalty(lines[anchor], lines)
            scorer = _Scorer(lines, series, candidates, given, state, lines[anchor], emitted)
            scored += scorer.complete({state: anchor}, other_names, log_odds)
        if state in given:
            break  # No weaker state can be the anchor.

    scored.sort(key=lambda pair: -pair[0])
    namings: dict[tuple, dict[str, int]] = {}
    for log_odds, naming in scored:
        if log_odds > scored[0][0] - _RIVAL:
            lines_of_states = tuple(map(naming.get, by_strength))
            namings.setdefault(lines_of_states, naming | given)
    return [*namings.values()] or [given]


class _Scorer(NamedTuple):
    """Enumerates and scores the namings that share one anchor."""

    lines: Sequence[Resonance]
    series: Series
    candidates: list[int]  # indices of the lines that may get a name
    given: dict[str, int]  # names that the user has settled, with the indices of their lines
    anchor_state: str
    anchor: Resonance
    emitted: bool  # whether the spectrum is luminescence

    def complete(
        self, naming: dict[str, int], names: list[str], log_odds: float
    ) -> Iterator[tuple[float, dict[str, int]]]:
        """Yields log odds and naming for every way to add some of `names` to a partial naming."""
        unnamed = [index for index in self.candidates if index not in naming.values()]
        if not names:
            yield log_odds - sum(map(self._stray_penalty, unnamed)), naming
            return
        name, *later_names = names
        if name in self.given:
            yield from self.complete(naming | {name: self.given[name]}, later_names, log_odds)
            return
        yield from self.complete(naming, later_names, log_odds)  # No line has this name.
        for index in unnamed:
            log_ratio = self._log_likelihood_ratio(name, self.lines[index], naming)
            if log_ratio > _HOPELESS:
                yield from self.complete(naming | {name: index}, later_names, log_odds + log_ratio)

    def _stray_penalty(self, index: int) -> float:
        """Returns log odds against leaving a line unnamed, which grow as it stands out."""
        line = self.lines[index]
        share = _prominence(line) / max(map(_prominence, self.lines))
        if self.emitted:  # Excitons relax before they shine: little comes from above 1s.
            is_above = line.energy > self.anchor.energy + self.anchor.breadth
            distance, breadth = line.energy - self.anchor.energy, self.anchor.breadth
            is_apart = _SHOULDER_REACH * line.breadth < distance < _DEEPEST_TRAP
            may_be_ground = is_apart and line.breadth < _BROAD_ANCHOR * breadth
            penalty = _STRAY_PENALTY * min(1.0, share / _BRIGHT_EMISSION) * is_above
            return penalty + _SHARP_ABOVE * may_be_ground
        return _STRAY_PENALTY * share**2

    def _log_likelihood_ratio(self, name: str, line: Resonance, naming: dict[str, int]) -> float:
        """Returns the log of how much likelier a line is as `name` than as a faint stray.

        The densities of its position, log strength and log width are multiplied. A trion or B
        exciton is measured against the anchor; an excited state against its neighbor in `naming`,
        which maps the names given so far to indices of lines.
        """
        reference, profile, model_log_strength = self.anchor, name, 0.0
        distance = line.energy - self.anchor.energy
        if name == TRION:
            position = _log_truncated_normal(distance, *_TRION_DISTANCE)
        elif name == B_EXCITON:
            if self.series.splitting is None:
                return -np.inf
            position = _log_truncated_normal(distance, self.series.splitting, _B_SPREAD)
        else:
            position, neighbor = self._score_position(name, line, naming)
            reference, states = self.lines[naming[neighbor]], self.series.states
            profile = "state over anchor" if neighbor == self.anchor_state else "state over state"
            model_log_strength = np.log(states[name][1] / states[neighbor][1])

        in_absorption, in_luminescence, width_prior = _PROFILES[profile]
        excess_strength = np.log(line.strength / reference.strength) - model_log_strength
        strength = _log_normal(excess_strength, *in_luminescence if self.emitted else in_absorption)
        width = _log_normal(np.log(line.breadth / reference.breadth), *width_prior)
        stray_width = _log_normal(np.log(line.breadth / self.anchor.breadth), *_STRAY_WIDTH)
        return position + strength + width - (np.log(_STRAY_DENSITY) + stray_width)

    def _score_position(
        self, name: str, line: Resonance, naming: dict[str, int]
    ) -> tuple[float, str]:
        """Scores the position of a line as that of the excited state `name`.

        Returns:
            The log density for each meV, with the odds of seen and skipped states and of shoulders;
            and the named state that the line was measured from, its neighbor.
        """
        states, anchor_state = self.series.states, self.anchor_state
        # Distances from the anchor in meV: as the model has them, and as the spectrum does.
        expected = {state: states[state][0] - states[anchor_state][0] for state in states}
        seen = {state: self.lines[naming[state]].energy - self.anchor.energy for state in naming}
        distance = line.energy - self.anchor.energy

        excited = [state for state in naming if state != anchor_state] or [anchor_state]
        neighbor = min(excited, key=lambda state: abs(expected[state] - expected[name]))
        for state in naming:
            if (distance - seen[state]) * (expected[name] - expected[state]) <= 0:
                return -np.inf, neighbor  # The states would not be in the order of the model.

        spacing, expected_spacing = distance - seen[neighbor], expected[name] - expected[neighbor]
        spread = STRETCH
        if neighbor != anchor_state:  # The neighbor has measured the common factor.
            expected_spacing *= abs(seen[neighbor] / expected[neighbor])
            spread = np.hypot(_SPACING_SPREAD, line.error / expected_spacing)
        # In luminescence a line that is far too near is rather 1s itself, above localized excitons.
        log_density = _log_truncated_normal if self.emitted else _log_normal
        score = log_density(np.log(spacing / expected_spacing), 0.0, spread)
        score -= np.log(abs(spacing))  # from a density of the logarithm to one for each meV

        skipped = sum(
            states[name][1] < states[state][1] < states[anchor_state][1]
            for state in states.keys() - naming
        )
        score += _SEEN + _SKIPPED * skipped

        # Real lines are no Voigt profiles, so a fit often puts small false lines on their flanks.
        nearness = sum(
            np.exp(-(((line.energy - other.energy) / (_SHOULDER_REACH * other.breadth)) ** 2))
            for other in (self.lines[index] for index in self.candidates)
            if _prominence(other) > _prominence(line)
        )
        return score - np.log1p(_SHOULDER_RATE * nearness), neighbor


def _anchor_penalty(anchor: Resonance, lines: Sequence[Resonance]) -> float:
    """Returns log odds against an anchor far fainter or broader than the most prominent line."""
    top = max(lines, key=_prominence)
    too_faint = max(0.0, np.log(_FAINT_ANCHOR * _prominence(top) / _prominence(anchor)))
    too_broad = max(0.0, np.log(anchor.breadth / top.breadth / _BROAD_ANCHOR))
    return _ANCHOR_PENALTY * (too_faint + too_broad**2)


def _prominence(line: Resonance) -> float:
    """Rates how much a line stands out: more if it is sharp than if it is a broad band as high."""
    return line.height / np.sqrt(line.breadth)


def _log_normal(value: float, mean: float, spread: float) -> float:
    """Returns the logarithm of the density of a normal distribution."""
    return -(((value - mean) / spread) ** 2) / 2 - np.log(np.sqrt(2 * np.pi) * spread)


def _log_truncated_normal(value: float, mean: float, spread: float) -> float:
    """Returns the log of a normal density that is zero beyond `_CUTOFF` spreads from its mean."""
    return _log_normal(value, mean, spread) if abs(value - mean) < _CUTOFF * spread else -np.inf
