"""arXiv:2104.07937: 2H-VSe2 is a ferromagnet at room temperature, and only in two dimensions.

These are measurements, which no spin model can test: its couplings are unknown, and ours are
chosen to give a computed Curie temperature. The model can test the mechanism, whether an anisotropy
of the surfaces makes the thinnest film order best.
"""

import dataclasses
import itertools
from typing import Any

import jax
import numpy as np

from ..physics.spins import Magnet, SpinModel, curie_temperature, find
from . import claims, figures
from .claims import Claim, Control, over_seeds
from .trials import Trials


@dataclasses.dataclass(frozen=True)
class Plan:
    """The sizes of the test."""

    sizes: tuple[int, int]  # of the two lattices whose Binder cumulants cross
    measurements: int
    seeds: int


SHORT = Plan(sizes=(12, 24), measurements=400, seeds=3)
FULL = Plan(sizes=(24, 48), measurements=400, seeds=4)
CAPTION = "The magnetization of the larger lattice, and the Curie temperature of each seed."
CHANGED_RULES = (
    "The controls and the allowance for two couplings were added to known results. The lead of "
    'one layer at J / 1000 had counted as "shown" without a control.',
)

# By name: layers, the factor of the anisotropy, the interlayer exchange over J, and a guess in K.
FILMS = {
    "one layer": (1, 1.0, 0.0, 480.0),
    "one layer,\nK x 4": (1, 4.0, 0.0, 560.0),
    "two layers,\nJ / 10": (2, 1.0, 0.1, 520.0),
    "two layers,\nJ / 1000": (2, 1.0, 0.001, 470.0),
}
# Two layers that lose no anisotropy: they must not order worse than one.
CONTROLS = {"two whole layers": (2, 1.0, 0.001, 480.0)}
LEAST_KELVIN = 5.0  # a percent of the Curie temperature


def make_film(name: str, size: int) -> SpinModel:
    """Builds a film of VSe2 whose anisotropy is that of its surfaces, unless it is a control."""
    layers, factor, interlayer, _ = (FILMS | CONTROLS)[name]
    magnet = find("VSe2")
    changes = {"anisotropy": factor * magnet.anisotropy, "interlayer": interlayer * magnet.exchange}
    law = "constant" if name in CONTROLS else "surface"
    return dataclasses.replace(magnet, **changes).model(size, layers=layers, law=law)


def measure(plan: Plan, data: str | None, trials: Trials) -> dict[str, Any]:
    """Simulates each film: the Curie temperature of each seed, and a curve of the magnetization."""

    def simulate(name: str, seed: int) -> dict[str, Any]:
        # The cumulants must cross within this range around the guess.
        temperatures = (FILMS | CONTROLS)[name][-1] * np.linspace(0.88, 1.12, 7)
        curie = curie_temperature(
            make_film(name, plan.sizes[0]),
            key=jax.random.key(seed),
            sizes=plan.sizes,
            temperatures=temperatures,
            measurements=plan.measurements,
        )
        magnetization, _ = curie.scans[-1].values("magnetization")  # of the larger lattice
        return {"curie": curie.temperature, "kelvin": temperatures, "order": magnetization}

    study = trials.of("magnets", (plan.sizes, plan.measurements, FILMS))
    cases = itertools.product(FILMS | CONTROLS, study.seeds(plan.seeds))
    runs = iter(study.each("films", simulate, cases))
    films = {}
    for name in FILMS | CONTROLS:
        seeds = list(itertools.islice(runs, plan.seeds))
        # The figure shows the curve of the first seed alone.
        films[name] = seeds[0] | {"curie": [seed["curie"] for seed in seeds]}
    data = "Classical spins on a triangular lattice, with illustrative couplings"
    return {"data": data, "sizes": plan.sizes, "films": films}


def judge(results: dict[str, Any]) -> list[Claim]:
    """Judges the abstract's claims; only the mechanism of the last one can be simulated."""
    # K, [seeds] each. The films are compared seed by seed.
    single, anisotropic, coupled, loose = (np.array(results["films"][x]["curie"]) for x in FILMS)
    lead = over_seeds(single - results["films"]["two whole layers"]["curie"], comparisons=2)
    control = Control("Two layers that keep all their anisotropy, at J / 1000", lead)
    rule = claims.gain(LEAST_KELVIN)

    def thinnest_is_best(coupling: str, double: np.ndarray) -> Claim:
        return Claim(
            "c",
            "An anisotropy of the surfaces makes the thinnest film order best, if layers couple "
            f"by {coupling}.",
            Magnet,
            "Curie temperature of one layer, less that of two",
            over_seeds(single - double, comparisons=2),  # either coupling would count
            rule,
            " K",
            digits=0,
            control=control,
        )

    return [
        Claim(
            "a",
            "2H-VSe2 is a ferromagnetic semiconductor at room temperature.",
            None,
            "That is a measurement; our couplings are chosen to order at 472 K",
        ),
        Claim(
            "b",
            "It is ferromagnetic only in its two-dimensional form.",
            None,
            "That is a measurement, which a spin model can illustrate but not test",
        ),
        Claim(
            "c",
            "Anisotropy strengthens the order of a single layer.",
            curie_temperature,
            "Rise of the Curie temperature with four times the anisotropy",
            over_seeds(anisotropic - single),
            rule,
            " K",
            digits=0,
            control=Control("Half the anisotropy, in two loose layers", over_seeds(loose - single)),
        ),
        thinnest_is_best("J / 10", coupled),
        thinnest_is_best("J / 1000", loose),
    ]


def describe(results: dict[str, Any]) -> list[str]:
    """Says how the test was made."""
    small, large = results["sizes"]
    return [
        f"A Curie temperature is where the Binder cumulants of lattices of {small} x {small} and "
        f"{large} x {large} cells cross. Intervals leave out what larger lattices would change; "
        "these overestimate the temperature of a film with little anisotropy.",
        "A single layer has the anisotropy K = J / 10. Two layers share it, and have about half.",
        "Whether this is the mechanism in VSe2 is not tested: its couplings are unknown.",
    ]


def draw(results: dict[str, Any]) -> Any:
    """Draws the magnetization against temperature, and the Curie temperatures."""
    figure, (left, right) = figures.row_of_panels("Magnetization", "Curie temperature")
    films = {name: results["films"][name] for name in FILMS}
    for (name, film), color in zip(films.items(), figures.COLORS, strict=True):
        left.plot(film["kelvin"], film["order"], ".-", color=color, label=name.replace("\n", " "))
    left.set(xlabel="K", ylim=(0, 1))
    left.legend(frameon=False, ncols=2)
    figures.plot_estimates(right, {name: film["curie"] for name, film in films.items()}, "K")
    return figure
