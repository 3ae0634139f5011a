"""Lines followed through a series of spectra, against temperature, power, gate or magnetic field.

All spectra are fitted (`_following`), their lines linked into tracks (`_tracks`), and only then are
the tracks named (`_track_names`). So a name stays with one line, and a line needs no name to be
followed. Last, each track is fitted by the law of the quantity (`laws`).
"""

from collections import Counter
from collections.abc import Callable, Iterable, Sequence
from typing import NamedTuple

import numpy as np

from ..materials import Material
from . import _reading, _track_names
from ._following import Step, fit_step
from ._kinds import Kind
from ._landmarks import doubt_material
from ._reading import Setup, Spectrum
from ._shapes import Estimate, Shape
from ._track_names import UNNAMED
from ._tracks import Track, expect_drift, fill_gaps, link_lines
from .laws import LAWS, fit_splitting

# A fit now and then splits a line in two. So a track needs one more spectrum for each 25 of the
# series, up to 5; both numbers were chosen with a measured sweep of 261 gate voltages in view.
_SPECTRA_PER_POINT, _LONGEST_FRAGMENT = 25, 4
_KIND_QUORUM = 0.25  # share of the spectra that must show a kind; dark ones show none
_BLENDED = 2.0  # factor from a line's median width, beyond which its area is shared otherwise
# Factor between a line's widths, from which its exponent gets a note. At equal heights, that much
# moves the exponent by 0.1 over a factor of 30 in power.
_WIDENED = 1.4
_MOST_LABELS = 3  # of spectra that one note lists


class Series(NamedTuple):
    """Spectra in the ascending order of a quantity."""

    quantity: str  # "temperature", "power", "voltage" or "magnetic field"
    unit: str
    values: list[float]
    spectra: list[Spectrum]
    labels: list[str]  # where each spectrum is from
    notes: list[str]
    has_both_polarizations: bool = False  # then the magnetic fields of sigma- are reversed


class SeriesFit(NamedTuple):
    """All fits of a series."""

    series: Series
    steps: list[Step | None]  # None for a spectrum without a line
    tracks: dict[str, Track]  # by name, or else by a label such as "line 1604.2"
    laws: dict[str, list[Estimate]]  # by track, the parameters of the quantity's law
    notes: list[str]

    def shapes(self, name: str) -> dict[int, Shape]:
        """Returns the line of a track in each spectrum that has it, by the spectrum's index."""
        track = self.tracks[name]
        return {
            i: step.shapes[track[i]] for i, step in enumerate(self.steps) if step and i in track
        }


def fit_series(
    start: Material, series: Series, setup: Setup, advance: Callable[[], object] = lambda: None
) -> SeriesFit:
    """Fits, follows and names the lines of all spectra; float64 must be on.

    Args:
        start: the material, which guides the names.
        series: the spectra.
        setup: their kind, window and stack, and any names for lines, each with an energy in meV.
        advance: is called after each spectrum.
    """
    model, window = _reading.predict_series(start, 0.0)
    spelled = {name.lower(): name for name in _reading.list_names(model)}
    names = {spelled.get(x.lower(), x): energy for x, energy in (setup.names or {}).items()}
    window = _reading.widen(window, names.values())

    steps, notes = _fit_spectra(series, setup, window, [], advance)
    tracks, fragments = _link(series, steps, [])
    given = _track_names.find_given(names, tracks, steps)
    # A name that meets no track may mean a line too faint to be found: fit again with it.
    if hints := [energy for name, energy in names.items() if name not in given]:
        steps, notes = _fit_spectra(series, setup, window, hints, lambda: None)
        tracks, fragments = _link(series, steps, hints)
        given = _track_names.find_given(names, tracks, steps)
    for name in names.keys() - given:
        raise ValueError(
            f"`--lines` puts {name} at {names[name]:g} meV, where no spectrum has a line; run "
            "without it to see their energies."
        )
    named, doubts = _track_names.name_tracks(
        tracks, steps, series.quantity, series.values, model, given
    )

    fit = SeriesFit(series, steps, named, {}, [*series.notes, *notes, *doubts])
    if "1s" in named:
        ground = float(np.median([shape.maximum.value for shape in fit.shapes("1s").values()]))
        if doubt := doubt_material(start, ground):
            fit.notes.insert(0, doubt)
    fit.notes.extend(_describe_tracks(named, len(steps), fragments))
    laws, cautions = _fit_laws(fit)
    return fit._replace(laws=laws, notes=[*fit.notes, *cautions])


def _fit_laws(fit: SeriesFit) -> tuple[dict[str, list[Estimate]], list[str]]:
    """Fits the law of the quantity to each track that determines it; returns them and notes."""
    series, laws, notes = fit.series, {}, []
    if (law := LAWS.get(series.quantity)) is None:
        return laws, notes
    if series.has_both_polarizations:
        law = law._replace(fit=fit_splitting)
    for name in fit.tracks:
        shapes = fit.shapes(name)
        widths = np.array([shape.width.value for shape in shapes.values()])
        is_blended = np.abs(np.log(widths / np.median(widths))) > np.log(_BLENDED)
        is_left_out = is_blended & law.is_of_area  # a law of energies keeps all spectra
        used = np.array([*shapes])[~is_left_out].tolist()
        if parameters := law.fit(np.take(series.values, used), [shapes[i] for i in used]):
            laws[name] = parameters
            if is_left_out.any():
                notes.append(
                    f"the exponent of {name} leaves out {is_left_out.sum()} of its spectra, where "
                    "it is far wider or narrower than usual, as if it blended with another line"
                )
            if law.is_of_area:
                notes += _doubt_exponent(name, series, {i: shapes[i].width for i in used})
    if laws and series.has_both_polarizations:
        notes.append("g is that of the splitting, E(sigma+) - E(sigma-) = g mu_B B")
    elif laws and series.quantity == "magnetic field":
        notes.append("g is that of light of polarization sigma+; for sigma-, change its sign")
    return laws, notes


def _doubt_exponent(name: str, series: Series, widths: dict[int, Estimate]) -> list[str]:
    """Words a note if the widths of a line, by the index of their spectrum, surely differ much."""
    narrow = min(widths, key=lambda index: widths[index].value + widths[index].error)
    wide = max(widths, key=lambda index: widths[index].value - widths[index].error)
    narrowest, widest = widths[narrow], widths[wide]
    is_sure = widest.value - narrowest.value > 3 * np.hypot(widest.error, narrowest.error)
    if not is_sure or widest.value < _WIDENED * narrowest.value:
        return []
    ends = " and ".join(
        f"{widths[index].value:.1f} meV at {series.values[index]:g} {series.unit}"
        for index in sorted((narrow, wide))
    )
    return [
        f"the width of {name} is {ends}: if a shoulder has joined it, its exponent is off by more "
        "than its error; compare another `--window`, or name the shoulder by `--lines`"
    ]


def merge_notes(labeled: Iterable[tuple[str, str]], num_spectra: int) -> list[str]:
    """Merges notes, each with the label of its spectrum, that begin with the same words."""
    groups: dict[str, list[tuple[str, str]]] = {}
    for label, note in dict.fromkeys(labeled):
        opening = note.partition(": ")[0].partition(", at ")[0]  # the figures follow it
        groups.setdefault(opening, []).append((label, note))
    merged = []
    for group in groups.values():
        labels, notes = zip(*group, strict=True)
        if len(set(notes)) == 1 and len(labels) == num_spectra:
            merged.append(notes[0])
        elif len(group) <= _MOST_LABELS:
            merged += [f"{label}: {note}" for label, note in group]
        else:
            others = ", ".join(labels[1 : _MOST_LABELS + 1])
            if len(group) > _MOST_LABELS + 1:
                others += ", ..."
            merged.append(f"{labels[0]}: {notes[0]}; likewise {len(group) - 1} more: {others}")
    return merged


def _fit_spectra(
    series: Series,
    setup: Setup,
    window: tuple[float, float],
    hints: list[float],
    advance: Callable[[], object],
) -> tuple[list[Step | None], list[str]]:
    """Fits each spectrum from its neighbor's lines; returns the fits and notes.

    It begins with the last spectrum, where heat or strong light make the exciton clearest; or with
    the first, if there are `hints`: photon energies in meV at which that one gets a line.
    """
    kind = _choose_kind(series.spectra, setup)
    steps: list[Step | None] = [None] * len(series.spectra)
    notes: list[list[str]] = [[] for _ in steps]
    neighbor, neighbor_at, fault = None, series.values[0], ""
    for index in range(len(steps))[:: 1 if hints else -1]:
        shift = expect_drift(series.quantity, neighbor_at, series.values[index]).shift
        own_hints = hints if index == 0 else []
        try:
            spectrum = _reading.prepare(series.spectra[index], kind, setup, window, notes[index])
            step = fit_step(spectrum, kind, setup, neighbor, shift, own_hints, notes[index])
        except ValueError as error:
            notes[index].append(f"left out: {error}")
            fault = fault or f"{series.labels[index]}: {error}"
        else:
            steps[index], kind = step, step.kind
            neighbor, neighbor_at = step, series.values[index]
        advance()
    if not any(steps):
        raise ValueError(fault)
    labeled = [(x, note) for x, own in zip(series.labels, notes, strict=True) for note in own]
    general = [_reading.LUMINESCENCE_NOTE] if kind == "luminescence" else []
    return steps, general + merge_notes(labeled, len(steps))


def _choose_kind(spectra: Sequence[Spectrum], setup: Setup) -> Kind | None:
    """Chooses one kind for all spectra; None leaves that to the first fit."""
    kinds: Counter[Kind | None] = Counter()
    kinds.update(_reading.guess_kind(x, setup) for x in spectra if len(x.values))
    for kind, number in kinds.most_common():
        if kind and number >= _KIND_QUORUM * len(spectra):
            return kind
    return None


def _link(series: Series, steps: list[Step | None], hints: list[float]) -> tuple[list[Track], int]:
    """Links the lines into tracks; returns these, and the number of those too short to count."""
    lines = [{i: step.shapes[i] for i in step.seen} if step else {} for step in steps]
    tracks = link_lines(series.quantity, series.values, lines)
    longest_fragment = min(len(steps) // _SPECTRA_PER_POINT, _LONGEST_FRAGMENT)
    # The highest line of a spectrum is no accident of the fit, even if it is too fast to follow.
    highest = {
        (index, max(step.seen, key=[line.height for line in step.trial.lines].__getitem__))
        for index, step in enumerate(steps)
        if step and step.seen
    }
    kept = [
        track
        for track in tracks
        if len(track) > longest_fragment or highest & track.items() or (hints and 0 in track)
    ]
    if not kept:
        raise ValueError(
            "no line of these spectra stands out of the noise; check `--kind` and `--window`."
        )
    clear = [{i: step.shapes[i] for i in step.clear} if step else {} for step in steps]
    return fill_gaps(kept, clear), len(tracks) - len(kept)


def _describe_tracks(tracks: dict[str, Track], num_spectra: int, fragments: int) -> list[str]:
    """Words the notes on lines that are missing from some spectra, unnamed or left out."""
    notes = [
        f"{name} does not stand out of {num_spectra - len(track)} of the {num_spectra} spectra"
        for name, track in tracks.items()
        if len(track) < num_spectra and not name.startswith(UNNAMED)
    ]
    if unnamed := [name for name in tracks if name.startswith(UNNAMED)]:
        example = unnamed[0].removeprefix(UNNAMED)
        notes.append(
            "a line without a name is called by its median energy; "
            f"`--lines NAME {example}` names {unnamed[0]}"
        )
    if fragments:
        notes.append(f"left out for being in too few spectra: {fragments} of the fitted lines")
    return notes
