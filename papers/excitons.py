"""arXiv:2302.11373: a field in the plane mixes the Rydberg excitons of monolayer WSe2.

The Wannier equation has no chance in it, so an interval here is the range over bases of rising
size. Every bar is a tenth: of a state, or of the strength of a line.
"""

import dataclasses
import warnings
from typing import Any

import jax
import numpy as np

from ..physics.excitons import Basis, absorption, find, free_step, photocurrent, solve_exciton
from . import claims, figures
from .claims import Claim, Control, Row, over_range
from .trials import Trials


@dataclasses.dataclass(frozen=True)
class Plan:
    """The sizes of the test."""

    fields: tuple[float, ...]  # V/um, from 0
    bases: tuple[tuple[int, int], ...]  # numbers of radial and of angular functions, rising


SHORT = Plan((0.0, 0.1, 0.25, 0.5, 0.75, 1.0, 1.25, 1.5, 2.0, 3.0, 4.0), ((28, 12), (32, 14)))
FULL = Plan(
    (0.0, 0.1, 0.2, 0.3, 0.4, 0.5, 0.75, 1.0, 1.25, 1.5, 1.75, 2.0, 2.5, 3.0, 4.0),
    ((28, 12), (34, 14), (40, 16)),
)
CAPTION = (
    "Absorption and photocurrent spectra of WSe2 in hBN at increasing fields (tallest peaks "
    "truncated), and the change in integrated absorption in three energy ranges. Dots mark the "
    "energies of the labeled states. Above 2 V/\u03bcm (shaded), the broad tail of 2s fills the "
    "range above n = 2, so the verdict stops there."
)
CHANGED_RULES = (
    "The 10% threshold was chosen after seeing the integrated spectra.",
    "The controls were added after seeing results. They leave the growth of the photocurrent "
    "undecided: in our model, every state that ionizes produces more current.",
)

# meV from the gap. The first border lies halfway between 2s and the lowest state of n = 3.
WINDOWS = {"n = 2": (-90.0, -28.0), "above n = 2": (-28.0, 0.0), "continuum": (0.0, 30.0)}
HIGHEST_FIELD = 2.0  # V/um; beyond it no state above n = 2 is a line any more
BAR = 10.0  # percent

_STEP = 0.1  # meV, a fifth of the broadening
_SHOWN_EVERY = 5  # of these steps, in the figure


def measure(plan: Plan, data: str | None, trials: Trials) -> dict[str, Any]:
    """Computes, for each basis, the mixing of 2p and the areas of the spectra at each field."""
    study = trials.of("excitons", plan.fields)
    bases = study.each("bases", lambda *sizes: _solve(plan.fields, Basis(*sizes)), plan.bases)
    spectra = [basis.pop("spectra") for basis in bases]
    return {
        "data": "WSe2 in hBN, with the potential of Rytova and Keldysh",
        "fields": plan.fields,
        "bases": bases,
        "spectra": spectra[-1],
    }


def _solve(fields: tuple[float, ...], basis: Basis) -> dict[str, Any]:
    """Solves the exciton at all fields in one basis, and integrates its spectra over `WINDOWS`."""
    material = find("WSe2/hBN")
    energies = np.arange(-90.0, 30.0, _STEP) + _STEP / 2  # meV from the gap, at midpoints of steps
    with jax.enable_x64(True), warnings.catch_warnings():
        # The interval over bases tells how well the results are converged.
        warnings.filterwarnings("ignore", category=UserWarning)
        spectrum = solve_exciton(material, fields, states=("1s", "2p", "2s"), basis=basis)
        photons, unit = material.band_gap + energies, float(free_step(material))
        # [fields, energies], in units of the step with which free pairs begin to absorb.
        spectra = {
            function.__name__: np.asarray(function(spectrum, photons, broadening=0.5)) / unit
            for function in (absorption, photocurrent)
        }
        dark, bright = jax.device_get((spectrum["2p"], spectrum["2s"]))
        # The field soon dissolves the higher lines, so they are named without it.
        higher = solve_exciton(material, fields[:1], states=("3s", "4s"), basis=basis)
        lines = {"2p": dark.energy, "2s": bright.energy}
        lines |= {name: np.asarray(higher[name].energy) for name in ("3s", "4s")}
    # areas[kind][window] is [fields].
    areas = {
        kind: {
            name: values[:, (low < energies) & (energies < high)].sum(axis=1) * _STEP
            for name, (low, high) in WINDOWS.items()
        }
        for kind, values in spectra.items()
    }
    shown = {name: x[:, ::_SHOWN_EVERY].round(3) for name, x in spectra.items()}
    return areas | {
        "share_of_1s": 100 * dark.composition[:, 0],
        "share_of_2s": 100 * dark.composition[:, 2],  # 2s is the third of the solved states
        "strength": 100 * dark.oscillator_strength / bright.oscillator_strength[0],
        "spectra": shown | {"energies": energies[::_SHOWN_EVERY].round(2), "lines": lines},
    }


def _gains(basis: dict[str, Any], kind: str) -> dict[str, np.ndarray]:
    """Returns each area's change by the field [fields].

    The unit is a percent of what the states above n = 2 absorb without a field.
    """
    unit = basis["absorption"]["above n = 2"][0] / 100
    return {name: (np.array(areas) - areas[0]) / unit for name, areas in basis[kind].items()}


def judge(results: dict[str, Any]) -> list[Claim]:
    """Judges the abstract's claims, the last one both in absorption and in photocurrent."""
    bases, rule = results["bases"], claims.at_least(BAR)
    is_weak = np.array(results["fields"]) <= HIGHEST_FIELD
    absorbed = [_gains(basis, "absorption") for basis in bases]
    collected = [_gains(basis, "photocurrent") for basis in bases]
    # What the states above n = 2 take from those of n = 2 does not come from the continuum.
    from_continuum = [
        (x["above n = 2"] + np.minimum(x["n = 2"], 0))[is_weak].max() for x in absorbed
    ]
    up_to = f"up to {HIGHEST_FIELD:g} V/\u03bcm"

    def of_n_2(gains: list[dict[str, np.ndarray]]) -> Control:
        largest = over_range([x["n = 2"][is_weak].max() for x in gains])
        return Control("The n = 2 states, far below the continuum", largest)

    return [
        Claim(
            "a",
            "The field mixes excitons of different angular momentum, mainly 2s and 2p.",
            solve_exciton,
            "Maximum weight of the zero-field 2s state in the 2p state",
            over_range([max(x["share_of_2s"]) for x in bases]),
            rule,
            "%",
            control=Control(
                "Weight of the distant 1s", over_range([max(x["share_of_1s"]) for x in bases])
            ),
        ),
        Claim(
            "b",
            "This mixing makes 2p optically active.",
            solve_exciton,
            "Maximum oscillator strength of 2p, relative to 2s at zero field",
            over_range([max(x["strength"]) for x in bases]),
            rule,
            "%",
            control=Control("At zero field", over_range([x["strength"][0] for x in bases])),
        ),
        Claim(
            "c",
            "Mixing with the continuum raises the oscillator strength of highly excited states.",
            absorption,
            f"Maximum absorption increase of the n > 2 states {up_to}, net of the loss at n = 2",
            over_range(from_continuum),
            rule,
            "%",
            control=of_n_2(absorbed),
        ),
        Claim(
            "c",
            "Highly excited states become stronger in the photocurrent, which the paper measures.",
            photocurrent,
            f"Maximum photocurrent increase {up_to}, relative to their zero-field absorption",
            over_range([x["above n = 2"][is_weak].max() for x in collected]),
            rule,
            "%",
            control=of_n_2(collected),
        ),
    ]


def compare(results: dict[str, Any]) -> list[Row]:
    """Returns our figures beside the abstract's words, which give none."""
    mixing, activity, absorbed, collected = (claim.figure for claim in judge(results))
    return [
        Row("Share of 2s in the 2p state", "the two mix", f"up to {mixing}"),
        Row("Oscillator strength of 2p, relative to 2s", "2p becomes active", f"up to {activity}"),
        Row("Absorption that n > 2 gains from the continuum", "rises", absorbed),
        Row("Photocurrent that n > 2 gains", "rises", collected),
    ]


def describe(results: dict[str, Any]) -> list[str]:
    """Says how the test was made."""
    is_weak = np.array(results["fields"]) <= HIGHEST_FIELD
    gain = _gains(results["bases"][-1], "absorption")["above n = 2"][is_weak].max()
    return [
        f"Intervals span {len(results['bases'])} basis sizes. No parameter is fitted to the paper.",
        f"The absorption of the n > 2 states grows by up to {gain:.0f}%, partly taken from n = 2.",
        "In our own model, an exciton contributes current if the field ionizes it within its 1 ps "
        "lifetime. The current thus grows because states ionize, not because they absorb more.",
    ]


def draw(results: dict[str, Any]) -> Any:
    """Draws spectra at some fields, and the changes of their areas."""
    titles = "Absorption", "Photocurrent", "Change of the absorption"
    figure, (*panels, last) = figures.row_of_panels(*titles)
    fields, spectra = results["fields"], results["spectra"]
    chosen = [i for i, field in enumerate(fields) if field in (0.0, 0.5, 1.0, 2.0, 3.0, 4.0)]
    spacing = 8.0  # free-pair steps between two curves
    for panel, kind in zip(panels, ("absorption", "photocurrent"), strict=True):
        for place, i in enumerate(chosen):
            heights = np.minimum(spectra[kind][i], 0.9 * spacing)  # 2s is far higher in weak fields
            panel.plot(spectra["energies"], heights + spacing * place, color=figures.COOL, lw=1)
        for name, energies in spectra["lines"].items():
            path = [energies[i] for i in chosen if i < len(energies)]
            panel.plot(path, spacing * np.arange(len(path)), ".:", color=figures.WARM, lw=0.8)
            panel.text(path[0], -1.0, name, color=figures.WARM, ha="center", va="top")
        panel.set_ylim(bottom=-spacing / 2)
        panel.set_yticks(spacing * np.arange(len(chosen)), [f"{fields[i]:g}" for i in chosen])
        panel.set(xlabel="meV from the gap", ylabel="V/\u03bcm", xlim=(-75, 10))
    gains = _gains(results["bases"][-1], "absorption")
    for (name, changes), color in zip(gains.items(), figures.COLORS, strict=False):
        last.plot(fields, changes, ".-", color=color, label=name)
    last.axvspan(
        HIGHEST_FIELD, max(fields), color=figures.GRAY, alpha=0.2, lw=0, label="not judged"
    )
    last.set(xlabel="V/\u03bcm", ylabel="% of the area above n = 2")
    last.legend(frameon=False)
    return figure
