"""Names the tracks of a series, once all its lines are followed.

The user's names come first. Then one track becomes the anchor, which is usually 1s. The other names
are known by their distance from it, so each spectrum votes for them, and a name goes to the track
with most votes. A track without a name is called by its median energy, as "line 1604.2".
"""

from collections import Counter
from collections.abc import Mapping, Sequence

import numpy as np

from . import _naming
from ._following import Step
from ._search import Resonance
from ._tracks import Track, expect_drift

UNNAMED = "line "
_LABEL_PRECISION = 0.0501  # meV: a label has one decimal or more
_QUORUM = 1 / 3  # share of a track's spectra that must vote for its name
_CLOSE_VOTE = 0.5  # share of the winner's votes, from which another track is a rival

Steps = Sequence[Step | None]


def find_given(names: Mapping[str, float], tracks: list[Track], steps: Steps) -> dict[str, int]:
    """Finds the index of the track that each energy in meV means; others are left out.

    That is the track with this energy in its label, else one that has it in the first spectrum,
    else the one that comes nearest to it in any spectrum.
    """
    medians = np.array([_median_energy(track, steps) for track in tracks])
    given = {}
    for name, energy in names.items():
        # The least of these tuples wins: a line of the first spectrum, and then the nearest.
        passing = [
            (spectrum > 0, abs(line.energy - energy), index)
            for index, track in enumerate(tracks)
            for spectrum in track
            if (line := _line(track, spectrum, steps)).is_at(energy)
        ]
        labeled = int(np.abs(medians - energy).argmin())
        if abs(medians[labeled] - energy) < _LABEL_PRECISION:
            given[name] = labeled
        elif passing:
            given[name] = min(passing)[-1]
    if len(set(given.values())) < len(given):
        raise ValueError("`--lines` gives one line two names; leave one of them out.")
    return given


def name_tracks(
    tracks: list[Track],
    steps: Steps,
    quantity: str,
    values: Sequence[float],
    model: _naming.Series,
    given: dict[str, int],
) -> tuple[dict[str, Track], list[str]]:
    """Returns all tracks by name, and notes; named ones come first, then the highest in energy."""
    fitted = [step for step in steps if step]
    ends = np.array([step.spectrum.photon_energy[[0, -1]] for step in fitted])
    window, emitted = (ends.min(), ends.max()), fitted[0].kind == "luminescence"
    labels = _label([_median_energy(track, steps) for track in tracks])

    def name_lines(lines: dict[int, Resonance], settled: dict[str, int]) -> list[dict[str, int]]:
        """Names lines that are keyed by their tracks; the most likely naming comes first."""
        keys = [*lines]
        places = {name: keys.index(track) for name, track in settled.items() if track in lines}
        namings = _naming.name_lines(
            [*lines.values()], model, window, emitted=emitted, given=places
        )
        return [{name: keys[place] for name, place in naming.items()} for naming in namings]

    # The anchor is the lowest state that the user has named, or that the best naming has.
    names, rivals = dict(given), {}
    best, *others = name_lines(_gather_lines(tracks, steps, quantity), given)
    anchor = next((state for state in model.states if state in given or state in best), None)
    if anchor is not None:
        if anchor not in given:
            names[anchor] = best[anchor]
            rivals[anchor] = {other.get(anchor, best[anchor]) for other in others}
        # Each spectrum names its lines by their distances from the anchor, and so casts its votes.
        anchor_track = tracks[names[anchor]]

        votes: Counter[tuple[str, int]] = Counter()
        for spectrum, value in enumerate(values):
            lines = {i: _line(x, spectrum, steps) for i, x in enumerate(tracks) if spectrum in x}
            # Where the anchor is dark, it is taken from the nearest spectrum that has it.
            nearest = min(anchor_track, key=lambda other: abs(other - spectrum))
            line = _line(anchor_track, nearest, steps)
            shift = expect_drift(quantity, values[nearest], value).shift
            if spectrum != nearest and lines:  # Its light has gone to the line that is now highest.
                highest = max(lines.values(), key=lambda other: other.height)
                line = line._replace(height=highest.height, strength=highest.strength)
            lines[names[anchor]] = line._replace(energy=line.energy + shift)
            votes.update(name_lines(lines, names)[0].items())
        # Most votes first. A track gets one name, and a name one track; a close second is noted.
        for (name, index), number in votes.most_common():
            if index in names.values() or number < _QUORUM * len(tracks[index]):
                continue
            if name not in names:
                names[name] = index
            elif name not in given and number >= _CLOSE_VOTE * votes[name, names[name]]:
                rivals.setdefault(name, set()).add(index)

    names.pop(_naming.NONE, None)
    by_index = {index: name for name, index in names.items()}
    called = [by_index.get(index) or label for index, label in enumerate(labels)]
    notes = [
        f"the naming is ambiguous: {name} may be "
        f"{' or '.join(called[index] for index in sorted(other_tracks))} "
        "instead; `--lines` settles it"
        for name, indices in rivals.items()
        if (other_tracks := indices - {names[name]})
    ]
    # 1s, then the other named tracks, then the unnamed ones; each by falling energy.
    order = sorted(
        range(len(tracks)),
        key=lambda i: (
            by_index.get(i) != "1s",
            i not in by_index,
            -_median_energy(tracks[i], steps),
        ),
    )
    return {called[index]: tracks[index] for index in order}, notes


def _gather_lines(tracks: list[Track], steps: Steps, quantity: str) -> dict[int, Resonance]:
    """Collects the lines among which the anchor is chosen, by the index of their track.

    Heat and strong light empty the traps, so the last spectrum shows the neutral exciton best. The
    gate voltage that makes a flake neutral is unknown, so there each line enters at its brightest.
    """
    if quantity in ("temperature", "power"):
        last = max(max(track) for track in tracks)
        return {i: _line(track, last, steps) for i, track in enumerate(tracks) if last in track}
    return {
        index: max((_line(track, x, steps) for x in track), key=lambda line: line.height)
        for index, track in enumerate(tracks)
    }


def _line(track: Track, spectrum: int, steps: Steps) -> Resonance:
    step = steps[spectrum]
    assert step is not None
    return step.trial.lines[track[spectrum]]


def _median_energy(track: Track, steps: Steps) -> float:
    """Takes the median of a track's maxima, in meV."""
    maxima = [
        step.shapes[track[i]].maximum.value for i, step in enumerate(steps) if step and i in track
    ]
    return float(np.median(maxima))


def _label(energies: list[float]) -> list[str]:
    """Calls tracks by their energies in meV, with as many decimals as tell each from the others."""

    def count_decimals(index: int) -> int:
        others = energies[:index] + energies[index + 1 :]
        is_shared = [
            round(energies[index], n) in {round(x, n) for x in others} for n in range(1, 12)
        ]
        return 1 + sum(is_shared)

    return [f"{UNNAMED}{energy:.{count_decimals(i)}f}" for i, energy in enumerate(energies)]
