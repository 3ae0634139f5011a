"""Which line is which state: all namings that the model allows, each with its odds.

A naming gives one line, the anchor, to the brightest state within the spectrum.  Any other line may
be another state, a trion or the B exciton; it is, as far as its distance from the anchor, its
strength and its width are more likely for that than for a stray line.  The spreads below are wide
on purpose: they say how much samples differ from a parameter set, not how well a line is measured.
"""

from collections.abc import Iterator, Mapping, Sequence
from typing import NamedTuple

import numpy as np

from ._search import Resonance

TRION, B_EXCITON, NONE = "trion", "B", "none"
STRETCH = 0.2  # spread of the logarithm of a factor common to all distances of states
_NEIGHBOR = 0.2  # the same of a distance between neighbors, once that factor is known
_SHIFT = 60.0  # meV, by which temperature and strain move all lines
_TRION = (-30.0, 8.0)  # distance from 1s and its spread, meV
_STRAYS = 1 / (200.0 * 5.0)  # for each meV and logarithm of strength
_STRAY_WIDTH = (1.3, 1.0)  # as in `_Look`: most strays are broad, and mend the background
_SEEN = 1.0  # logarithm of the odds that a state within the spectrum is found
_SHOULDERS = 20.0  # times as many strays lie beside a higher line
_FAINT = 0.02  # share of the most prominent line, below which another is hardly the anchor
_HOPELESS = -12.0  # logarithm of odds that are not followed
_PROMINENT = 20.0  # logarithm of how much rarer a stray is that stands out like the first line
_SKIPPED = -4.0  # logarithm of the odds that a state is not seen though a weaker one is
_UNSEEN = -2.0  # the same that a spectrum leaves out a brighter state
_RIVAL = np.log(20)  # namings less likely than the best by more are dropped


class Series(NamedTuple):
    """What the model expects of a spectrum."""

    states: dict[str, tuple[float, float]]  # photon energy in meV and strength
    splitting: float | None = None  # of the B exciton from 1s, meV
    is_placed: bool = True  # False if only the distances of the states are known


class _Look(NamedTuple):
    """The logarithms of a line's strength and width over those of another, with spreads."""

    strength: tuple[float, float]
    width: tuple[float, float]


def name_lines(
    lines: Sequence[Resonance],
    series: Series,
    window: tuple[float, float],
    *,
    emitted: bool = False,
    given: Mapping[str, int] | None = None,
) -> list[dict[str, int]]:
    """The most likely naming and its rivals, each as indices of lines by name.

    Args:
        lines: those less certain than they are wide, or cut off, get only a given name.
        series: the states that may be seen.
        window: the ends of the spectrum, meV.
        emitted: whether it is luminescence, where anything below 1s may outshine it.
        given: names that are certain.
    """
    given = dict(given or {})
    usable = [
        at
        for at, line in enumerate(lines)
        if line.error < line.breadth
        and window[0] + line.breadth < line.energy < window[1] - line.breadth
        and at not in given.values()
    ]
    choices = {name: [at] for name, at in given.items()}
    order = sorted(series.states, key=lambda name: -series.states[name][1])
    scored = []
    for rank, state in enumerate(order):
        for anchor in choices.get(state, usable):
            shift = lines[anchor].energy - series.states[state][0]
            brighter = [series.states[name][0] + shift for name in order[:rank]]
            if any(window[0] < energy < window[1] for energy in brighter) and state not in given:
                continue
            judge = _Judge(lines, series, usable, choices, state, anchor, emitted)
            rest = [*order[rank + 1 :], *([TRION, B_EXCITON] if state == "1s" else [])]
            odds = _UNSEEN * rank - 2 * np.log1p((shift / _SHIFT) ** 2 / 3) * series.is_placed
            scored += judge.extend({state: anchor}, rest, odds + judge.anchor_odds())
        if state in given:
            break
    scored.sort(key=lambda each: -each[0])
    namings: dict[tuple, dict[str, int]] = {}
    for odds, naming in scored:
        if odds > scored[0][0] - _RIVAL:
            key = tuple((name, naming.get(name)) for name in order)
            namings.setdefault(key, naming | given)
    return [*namings.values()] or [given]


class _Judge(NamedTuple):
    """The odds of the namings that share an anchor, as logarithms."""

    lines: Sequence[Resonance]
    series: Series
    usable: list[int]
    choices: dict[str, list[int]]
    state: str
    anchor: int
    emitted: bool

    def anchor_odds(self) -> float:
        """Against an anchor that is far fainter or broader than the most prominent line."""
        anchor, most = self.lines[self.anchor], max(self.lines, key=_prominence)
        fainter = max(0.0, np.log(_FAINT * _prominence(most) / _prominence(anchor)))
        return -4 * (fainter + max(0.0, np.log(anchor.breadth / most.breadth / 1.5)) ** 2)

    def extend(
        self, named: dict[str, int], rest: list[str], odds: float
    ) -> Iterator[tuple[float, dict[str, int]]]:
        """All ways to give or not to give the names in `rest`."""
        if not rest:
            strays = [at for at in self.usable if at not in named.values()]
            yield odds - sum(map(self._surprise, strays)), named
            return
        name, *rest = rest
        if name in self.choices:
            yield from self.extend(named | {name: self.choices[name][0]}, rest, odds)
            return
        yield from self.extend(named, rest, odds)
        for at in self.usable:
            if at not in named.values() and (gain := self._gain(name, at, named)) > _HOPELESS:
                yield from self.extend(named | {name: at}, rest, odds + gain)

    def _surprise(self, at: int) -> float:
        """How unlikely it is that a line is nothing known."""
        line, anchor = self.lines[at], self.lines[self.anchor]
        share = _prominence(line) / max(map(_prominence, self.lines))
        if self.emitted:  # Excitons relax before they shine: little comes from above 1s.
            is_above = line.energy > anchor.energy + anchor.breadth
            return _PROMINENT * min(1.0, 10 * share) * is_above
        return _PROMINENT * share**2

    def _gain(self, name: str, at: int, named: dict[str, int]) -> float:
        """How much likelier a line is under a name than as a faint stray."""
        line, anchor = self.lines[at], self.lines[self.anchor]
        other, distance = anchor, line.energy - anchor.energy
        if name == TRION:
            place = _near(distance, *_TRION)
            look = _Look((0.0, 2.0) if self.emitted else (-2.0, 1.2), (0.0, 0.6))
        elif name == B_EXCITON:
            if self.series.splitting is None:
                return -np.inf
            place = _near(distance, self.series.splitting, 25.0)
            look = _Look((-3.0, 1.5) if self.emitted else (0.0, 0.9), (0.8, 0.8))
        else:
            place, near = self._place(name, line, named)
            other = self.lines[named[near]]
            share = np.log(self.series.states[name][1] / self.series.states[near][1])
            look = _Look((share - 0.3, 0.9), (0.2, 0.7))
            if near != self.state:  # Excited states are more alike than they are like 1s.
                look = _Look((share, 0.6), (0.0, 0.5))
            elif self.emitted:
                look = _Look((share - 2.5, 1.5), look.width)
        strength = _normal(np.log(line.strength / other.strength), *look.strength)
        width = _normal(np.log(line.breadth / other.breadth), *look.width)
        stray = np.log(_STRAYS) + _normal(np.log(line.breadth / anchor.breadth), *_STRAY_WIDTH)
        return place + strength + width - stray

    def _place(self, name: str, line: Resonance, named: dict[str, int]) -> tuple[float, str]:
        """The log probability for each meV that a state is at a line, and the state to go by."""
        states, origin = self.series.states, self.lines[self.anchor].energy
        model = {each: states[each][0] - states[self.state][0] for each in states}
        seen = {each: self.lines[at].energy - origin for each, at in named.items()}
        distance = line.energy - origin
        others = [each for each in named if each != self.state] or [self.state]
        near = min(others, key=lambda each: abs(model[each] - model[name]))
        if any((distance - seen[each]) * (model[name] - model[each]) <= 0 for each in seen):
            return -np.inf, near
        found, step, spread = distance - seen[near], model[name] - model[near], STRETCH
        if near != self.state:
            step *= abs(seen[near] / model[near])
            spread = np.hypot(_NEIGHBOR, line.error / step)
        # In luminescence a line that is far too near is rather 1s itself, above localized excitons.
        density = _near if self.emitted else _normal
        place = density(np.log(found / step), 0.0, spread) - np.log(abs(found))
        between = [x for x in states if states[name][1] < states[x][1] < states[self.state][1]]
        place += _SEEN + _SKIPPED * len(set(between) - set(named))
        usable = (self.lines[at] for at in self.usable)
        higher = [each for each in usable if _prominence(each) > _prominence(line)]
        nearness = sum(np.exp(-(((line.energy - x.energy) / (5 * x.breadth)) ** 2)) for x in higher)
        return place - np.log1p(_SHOULDERS * nearness), near


def _prominence(line: Resonance) -> float:
    """Higher for a sharp line than for a broad band of the same height."""
    return line.height / np.sqrt(line.breadth)


def _near(value: float, mean: float, spread: float) -> float:
    return _normal(value, mean, spread) if abs(value - mean) < 3 * spread else -np.inf


def _normal(value: float, mean: float, spread: float) -> float:
    return float(-(((value - mean) / spread) ** 2) / 2 - np.log(np.sqrt(2 * np.pi) * spread))
