"""arXiv:2104.07937: 2H-VSe2 is a ferromagnet at room temperature, and only in two dimensions.

These are measurements, which no spin model can refute. We test what classical spins with the
first-principles couplings of C2DB predict: the transition temperature of a monolayer, and whether a
surface anisotropy makes the thinnest film order best. These couplings have an easy plane, so every
transition here is a Kosterlitz-Thouless transition.
"""

import dataclasses
import itertools
from typing import Any, NamedTuple

import jax
import numpy as np

from ..physics.spins import find
from ..physics.spins.crystals import Bond, Crystal, Shell, join_ends, scan_transition, with_shells
from . import claims, figures
from .claims import Claim, Control, Row, over_seeds
from .trials import Trials


@dataclasses.dataclass(frozen=True)
class Plan:
    """The sizes of the test."""

    size: int  # cells along each side of the smaller lattice; the larger one has twice as many
    measurements: int
    seeds: int


class Film(NamedTuple):
    """A monolayer or bilayer with the couplings of a parameter set."""

    material: str = "VSe2/2H"
    anisotropy_factor: float = 1.0  # K of each layer, over the published K
    interlayer_ratio: float | None = None  # J_perp / J of a bilayer; None for a monolayer


SHORT = Plan(size=12, measurements=400, seeds=3)
FULL = Plan(size=24, measurements=600, seeds=3)
CAPTION = (
    "In-plane magnetization of the larger lattice, and the transition temperature for each seed."
)
CHANGED_RULES = (
    "The test of (a) was written after seeing the monolayers' transition temperatures in a trial.",
    "The criteria and controls for (c) were chosen after seeing results for the illustrative "
    "parameter set, which has an easy axis.",
    "To save time, the full experiment was cut from four seeds to three after three films had run.",
)

# A surface anisotropy is shared by the two layers of a bilayer. With less than J / 100, the
# coupling of the smaller lattice's two layers would not far exceed kT, and they would turn apart.
FILMS = {
    "2H": Film(),
    "2H, K x 4": Film(anisotropy_factor=4.0),
    "bilayer, J / 10": Film(anisotropy_factor=0.5, interlayer_ratio=0.1),
    "bilayer, J / 100": Film(anisotropy_factor=0.5, interlayer_ratio=0.01),
}
CONTROLS = {
    "1T": Film("VSe2/1T"),
    "2H, K / 2": Film(anisotropy_factor=0.5),
    "bilayer, full K": Film(interlayer_ratio=0.01),
}
ROOM_KELVIN = 300.0
LEAST_KELVIN = 2.0  # a percent of the transition temperature


def make_film(film: Film) -> Crystal:
    """Builds a monolayer, or a bilayer whose vanadium atoms lie on top of each other."""
    magnet = find(film.material)
    anisotropy = film.anisotropy_factor * magnet.anisotropy
    layer = with_shells(magnet.kind, [Shell(magnet.exchange)], axis=anisotropy)
    if film.interlayer_ratio is None:
        return layer
    upper_bonds = [bond._replace(source=1, target=1) for bond in layer.bonds]
    interlayer_bond = Bond(0, 1, (0, 0, 0), film.interlayer_ratio * magnet.exchange * np.eye(3))
    return Crystal(
        layer.cell,
        positions=np.array([[0.0, 0.0, 0.0], [0.0, 0.0, magnet.spacing / layer.cell[2, 2]]]),
        bonds=join_ends([*layer.bonds, *upper_bonds, interlayer_bond]),
        anisotropy=np.repeat(layer.anisotropy, 2, axis=0),
    )


def measure(plan: Plan, data: str | None, trials: Trials) -> dict[str, Any]:
    """Simulates each film: the transition temperature of each seed, and a magnetization curve."""

    def simulate(name: str, seed: int) -> dict[str, Any]:
        crystal = make_film((FILMS | CONTROLS)[name])
        scan = scan_transition(
            crystal,
            key=jax.random.key(seed),
            sites=plan.size**2 * len(crystal.positions),
            measurements=plan.measurements,
        )
        is_found = scan.kind == "Kosterlitz-Thouless"
        return {
            "transition": scan.transition.temperature if is_found else np.nan,
            "sizes": [size[0] for size in scan.transition.sizes],
            "kelvin": scan.temperatures,
            "order": scan.values["order"][1],  # of the larger lattice
        }

    study = trials.of("magnets", (plan.size, plan.measurements))
    cases = itertools.product(FILMS | CONTROLS, study.seeds(plan.seeds))
    runs = iter(study.each("films", simulate, cases))
    films = {}
    for name in FILMS | CONTROLS:
        seeds = list(itertools.islice(runs, plan.seeds))
        # The figure shows the curve of the first seed alone.
        films[name] = seeds[0] | {"transition": [seed["transition"] for seed in seeds]}
    data = "Classical spins on a triangular lattice, with the monolayer couplings of C2DB"
    return {"data": data, "films": films}


def judge(results: dict[str, Any]) -> list[Claim]:
    """Judges what the spin model says about the abstract's claims."""
    # [seeds] each. The films are compared seed by seed.
    kelvin = {name: np.array(film["transition"]) for name, film in results["films"].items()}
    monolayer = kelvin["2H"]
    gain = claims.gain(LEAST_KELVIN)

    def thinnest_is_best(coupling: str) -> Claim:
        # Either coupling would count, so there are two comparisons.
        lead = over_seeds(monolayer - kelvin[f"bilayer, {coupling}"], comparisons=2)
        control_lead = over_seeds(monolayer - kelvin["bilayer, full K"], comparisons=2)
        return Claim(
            "c",
            "Surface anisotropy gives the thinnest film the highest transition temperature, for an "
            f"interlayer exchange of {coupling}.",
            scan_transition,
            "Transition temperature of the monolayer minus that of the bilayer",
            lead,
            gain,
            " K",
            digits=0,
            control=Control("Bilayer with full anisotropy per layer, at J / 100", control_lead),
        )

    return [
        Claim(
            "a",
            "2H-VSe2 is a ferromagnetic semiconductor at room temperature.",
            None,
            "A laboratory result, which a classical spin model can neither confirm nor refute",
        ),
        Claim(
            "a",
            "Classical spins with the published 2H couplings order at room temperature.",
            scan_transition,
            "Transition temperature of the monolayer",
            over_seeds(monolayer),
            claims.at_least(ROOM_KELVIN),
            " K",
            digits=0,
            control=Control("The 1T monolayer", over_seeds(kelvin["1T"])),
        ),
        Claim(
            "b",
            "VSe2 is ferromagnetic only in its two-dimensional form.",
            None,
            "A laboratory result; we have no couplings for bulk VSe2",
        ),
        Claim(
            "c",
            "Anisotropy strengthens the magnetic order of a monolayer.",
            scan_transition,
            "Change in the transition temperature with four times the anisotropy",
            over_seeds(kelvin["2H, K x 4"] - monolayer),
            gain,
            " K",
            digits=0,
            control=Control("Half the anisotropy", over_seeds(kelvin["2H, K / 2"] - monolayer)),
        ),
        thinnest_is_best("J / 10"),
        thinnest_is_best("J / 100"),
    ]


def compare(results: dict[str, Any]) -> list[Row]:
    """Returns our figures beside the abstract's words."""
    monolayer, anisotropy, thinning, _ = (claim.figure for claim in judge(results) if claim.rule)
    return [
        Row("Transition temperature of 2H-VSe2", "above room temperature", monolayer),
        Row("Its change with four times the anisotropy", "rises", anisotropy),
        Row("Monolayer minus bilayer, at J / 10", "only thin flakes order", thinning),
    ]


def describe(results: dict[str, Any]) -> list[str]:
    """Says how the test was made."""
    small, large = results["films"]["2H"]["sizes"]
    return [
        "The couplings come from a third-party export of C2DB. They have easy-plane anisotropy, "
        "so a film has a Kosterlitz-Thouless transition and no long-range order.",
        "We locate the transition where the squared magnetization scales as L^(-1/4) between "
        f"lattices of {small} x {small} and {large} x {large} cells. Intervals cover variation "
        "across seeds, but not finite-size effects or errors in the couplings.",
        "The interlayer exchange is unknown, so we try two fractions of the in-plane exchange J. "
        "Each layer of a bilayer has half the anisotropy of the monolayer.",
    ]


def draw(results: dict[str, Any]) -> Any:
    """Draws the magnetization against temperature, and the transition temperatures."""
    figure, (left, right) = figures.row_of_panels("Magnetization", "Transition temperature")
    films = results["films"]
    for name, color in zip(("2H", "1T", "bilayer, J / 10"), figures.COLORS, strict=False):
        left.plot(films[name]["kelvin"], films[name]["order"], ".-", color=color, label=name)
    left.axvline(ROOM_KELVIN, ymax=0.65, color=figures.GRAY, ls=":", label="room temperature")
    left.set(xlabel="temperature, K", ylabel="fraction of saturation", ylim=(0, 1))
    left.legend(frameon=False, loc="upper right")
    transitions = {name.replace(", ", ",\n"): films[name]["transition"] for name in FILMS}
    figures.plot_estimates(right, transitions, "K")
    return figure
