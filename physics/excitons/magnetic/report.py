"""The figure and the HTML page of an exciton in a magnetic field."""

import os
from pathlib import Path
from typing import TYPE_CHECKING

import numpy as np

from ....core.files import page, whole_file
from ...panels import COOL, GRAY, INK, WARM, blend, make_panels, tidy
from ...units import BOHR_MAGNETON
from ..report import describe_material
from .study import Study

if TYPE_CHECKING:
    from matplotlib.figure import Figure

_LEVELS = """The field is perpendicular to the layer. Weakly bound states shift with B² first and
follow the Landau levels of free pairs in high fields."""
_FAN = "Fan of levels of both polarizations, and radii, against magnetic field"
_STATES = """Energies from the band gap in meV, root mean square radii in nm, strengths over that of
1s without a field. The coefficient holds in weak fields. All fields are in `levels.csv`."""
_MODEL = """One conduction and one valence band of effective mass, Rytova-Keldysh attraction. All
states have the same g factor."""
_SIGMA_PLUS = page.Markup("&sigma;<sup>+</sup>")
_SIGMA_MINUS = page.Markup("&sigma;<sup>&minus;</sup>")


def write_report(
    study: Study, folder: str | os.PathLike[str], command: str, vector: str | None = None
) -> Path:
    """Writes the figure as a PNG, and as `vector` if given, and the page; returns its path."""
    image = page.write_figure(draw_fan(study), Path(folder) / "fan", vector)
    path = Path(folder) / "exciton.html"
    whole_file.write_text(path, render_page(study, image, command))
    return path


def draw_fan(study: Study) -> "Figure":
    """Draws the levels of both polarizations over the field, and the radii.

    On the left are the s states, with the Landau levels of free pairs, and 1s below them. On the
    right are the states with angular momentum, and below them the radii of all.
    """
    figure, grid = make_panels((9.5, 6.8), 2, 2, height_ratios=(2.4, 1), sharex=True)
    fields, axes = study.axes.field(study.fields), study.axes
    marker = "o" if len(fields) == 1 else ""  # a line needs two
    # hbar e B / mu in meV; the Bohr magneton is hbar e / 2 for the mass of an electron.
    cyclotron_energy = 2 * BOHR_MAGNETON * study.fields / float(study.material.reduced_mass)
    excited = [name for name in study.levels if name.endswith("s") and name != "1s"]
    rotating = [name for name in study.levels if name[-1] in "+-"]
    for number in range(len(excited) + 1):
        label = "Landau levels of free pairs" if number == 0 else None
        landau = axes.energy((number + 0.5) * cyclotron_energy)
        grid[0, 0].plot(fields, landau, ":", color=GRAY, linewidth=1, marker=marker, label=label)
    for panel, names in ((grid[0, 0], excited), (grid[0, 1], rotating), (grid[1, 0], ["1s"])):
        for name in names:
            level = study.levels[name]
            for color, energy, label in (
                (WARM, level.sigma_plus, r"$\sigma^+$"),
                (COOL, level.sigma_minus, r"$\sigma^-$"),
            ):
                style = "--" if name.endswith("-") else "-"
                panel.plot(
                    fields, axes.energy(energy), style, color=color, linewidth=1.4, marker=marker,
                    label=label if name == names[0] else None,
                )  # fmt: skip
            # States of opposite m that coincide share one label.
            other = study.levels.get(f"{name[:-1]}{'-' if name[-1] == '+' else '+'}")
            is_double = other is not None and np.allclose(other.energy, level.energy)
            label = f"{name[:-1]}\u00b1" if is_double else name
            _name_line(panel, label, fields[-1], axes.energy(level.energy[-1]))
        panel.set_ylabel(axes.energy_label)
    top = max(float(study.levels[name].energy.max()) for name in excited)
    bottom = min(float(study.levels[name].energy.min()) for name in excited)
    margin = 0.08 * (top - bottom) + 1
    grid[0, 0].set_ylim(axes.energy([bottom - margin, top + margin]))
    radii = [name for name in study.levels if not name.endswith("-")]
    radii.sort(key=lambda name: float(study.levels[name].radius[-1]))
    for rank, name in enumerate(radii):
        radius = study.levels[name].radius
        color = blend(rank / max(len(radii) - 1, 1))
        grid[1, 1].plot(fields, radius, color=color, linewidth=1.4, marker=marker)
        # Labels of neighboring curves are staggered, so that they do not overlap.
        _name_line(grid[1, 1], name.rstrip("+"), fields[-1], float(radius[-1]), 4 + rank % 2 * 14)
    grid[1, 1].set(ylim=0, ylabel="Radius (nm)")
    grid[0, 0].legend(frameon=False, fontsize=9, loc="upper left")
    grid[0, 1].set_title("p and d states: m > 0 solid, m < 0 dashed", fontsize=9)
    grid[0, 0].set_title("s states", fontsize=9)
    for panel in grid[1]:
        panel.set_xlabel(f"Magnetic field ({axes.field_unit})")
    tidy(*grid.flat)
    return figure


def _name_line(panel, name: str, x: float, y: float, offset: int = 4) -> None:
    panel.annotate(
        name, (x, y), (offset, 0), textcoords="offset points", color=INK, fontsize=9, va="center"
    )


def render_page(study: Study, image: bytes, command: str) -> str:
    """Renders the HTML report of a study, with the PNG `image` of its levels and its `command`."""
    mass = study.options["electron_mass"]
    rows = describe_material(study.material) | {
        "Mass of the electron": f"{mass:g} electron masses" if mass else "that of the hole",
        "g factor": f"{study.options['g_factor']:g}",
        "2p+ above 2p- without a field": f"{study.options['p_splitting']:g} meV",
    }
    name = study.material.name or "Exciton"
    strongest = f"{study.axes.field(study.fields[-1]):g} {study.axes.field_unit}"
    return page.render(
        page.section("Levels", page.lead(_LEVELS), page.image(image, _FAN)),
        page.section("States", page.lead(page.with_code(_STATES)), _table(study, strongest)),
        page.section("Notes", page.bullets([*study.notes, _MODEL])),
        title=f"{name} in a magnetic field",
        topic="exciton in a magnetic field",
        heading=name,
        verdict=_verdict(study, strongest),
        overview=page.facts(rows),
        footer=page.command_line(command),
    )


def _verdict(study: Study, strongest: str) -> page.Markup:
    """States the radius, shift and Zeeman splitting of 1s; `strongest` names the last field."""
    ground, free = study.levels["1s"], study.field_free["1s"]
    return page.markup(
        "1s has a radius of <strong>{:.2f} nm</strong> and shifts by <strong>{:.3g} &mu;eV/T&sup2;"
        "</strong>, {:.2f} meV at {}, where its line of {} is {:+.2f} meV from that of {}.",
        float(free.radius),
        float(study.coefficient("1s")),
        float(ground.energy[-1] - free.energy),
        strongest,
        _SIGMA_PLUS,
        float(ground.sigma_plus[-1] - ground.sigma_minus[-1]),
        _SIGMA_MINUS,
    )


def _table(study: Study, strongest: str) -> page.Markup:
    """Renders a table of each state without a field, and at the last field, named `strongest`."""
    rows = []
    for name, level in study.levels.items():
        free = study.field_free[name]
        row = [
            name,
            f"{free.energy:.2f}",
            f"{free.radius:.2f}",
            f"{study.coefficient(name):.3g}",
            f"{level.energy[-1] - free.energy:+.2f}",
            f"{level.sigma_plus[-1]:.2f}",
            f"{level.sigma_minus[-1]:.2f}",
            f"{level.radius[-1]:.2f}",
            f"{level.oscillator_strength[-1]:.3f}",
        ]
        rows.append(row)
    without_field = ["energy", "radius", "\u03bceV/T²"]
    in_field = ["shift", _SIGMA_PLUS, _SIGMA_MINUS, "radius", "strength"]
    groups = {"without a field": len(without_field), f"at {strongest}": len(in_field)}
    return page.table(["", *without_field, *in_field], rows, groups)
