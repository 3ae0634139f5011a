"""The HTML report of an exciton in a field."""

import os
from pathlib import Path

import jax
import numpy as np

from ...core.files import page, whole_file
from . import figures
from .materials import Material
from .study import Study

FIGURES = {
    "maps": figures.draw_maps,
    "levels": figures.draw_levels,
    "spectra": figures.draw_spectra,
    "waves": figures.draw_waves,
}

_MAPS = page.Markup("""Absorption on the left. On the right the part of it that becomes current:
each state counts by &Gamma; / (&Gamma; + &hbar;/&tau;), the share that the field ionizes before it
is lost. This conversion is a model, not a measurement. Dashed: the followed states. """)
_AVERAGE = """Spectra are averages over the spot of light on the junction, where the field falls
from its peak to zero; levels and wave functions are those at the peak."""
_LEVELS = """2s and 2p repel each other and broaden as the field ionizes them; shaded is the full
width at half maximum. Dashed: the two of them alone, without the other states. The weights of the
field-free 2s add up to 1 with that in all other states and the continuum (gray). Ionized states are
not orthogonal: their weights are the real parts of complex numbers, and may leave the range from 0
to 1 where states overlap."""
_WAVES = """Real part over the distance of electron and hole. What the field ionizes runs out to the
left."""
_STATES = """Energies from the band gap and widths in meV, strengths over that of 1s without a
field. All fields are in `states.csv`, all spectra in `spectra.csv`."""
_MODEL = """One conduction and one valence band of effective mass, Rytova-Keldysh attraction,
uniform field. No exchange, Berry curvature, phonons or relaxation."""


def write_figures(
    study: Study, folder: str | os.PathLike[str], command: str, vector: str | None = None
) -> Path:
    """Writes all figures into a folder, and the page that holds them; returns its path.

    Figures are PNG, and also ``pdf`` or ``svg`` if `vector` names one.
    """
    images = {
        name: page.write_figure(draw(study), Path(folder) / name, vector)
        for name, draw in FIGURES.items()
    }
    path = Path(folder) / "exciton.html"
    whole_file.write_text(path, render_page(study, images, command))
    return path


def render_page(study: Study, images: dict[str, bytes], command: str) -> str:
    """Renders the page as text; `images` holds a PNG for each name in `FIGURES`."""
    name = study.material.name or "Exciton"
    notes = study.notes or ["All followed states are converged to 0.1 meV."]
    return page.render(
        page.section(
            "Photon energy against field",
            page.lead(_MAPS, _AVERAGE if study.spot else ""),
            page.image(
                images["maps"], "Maps of absorption and photocurrent over photon energy and field"
            ),
        ),
        page.section(
            "Levels",
            page.lead(_LEVELS),
            page.image(
                images["levels"], "Fan of levels, widths, strengths and mixing against field"
            ),
        ),
        page.section(
            "Spectra",
            page.lead("The excited states and the edge at some fields, one above the other."),
            page.image(images["spectra"], "Absorption and photocurrent spectra at several fields"),
        ),
        page.section(
            "Wave functions",
            page.lead(_WAVES),
            page.image(images["waves"], "Wave functions of 1s, 2p and 2s at three fields"),
        ),
        page.section("States", page.lead(page.with_code(_STATES)), _table(study)),
        page.section("Notes", page.bullets([*notes, _MODEL])),
        title=f"{name} in a field",
        topic="exciton in a field",
        heading=name,
        verdict=_verdict(study),
        overview=page.facts(_describe_study(study)),
        footer=page.command_line(command),
    )


def _verdict(study: Study) -> page.Markup:
    """Sums up the page: the binding energy, and what the field does to the 2p and 2s lines."""
    states, first, last = study.spectrum, study.fields[0], study.fields[-1]
    verdict = f"1s is bound by <strong>{-float(states.ground_energy[0]):.1f} meV</strong>."
    if last > first:
        dark, bright = jax.device_get((states["2p"], states["2s"]))
        axes = study.axes
        verdict += (
            f" From {axes.field(first):g} to {axes.field(last):g} {page.escape(axes.field_unit)} "
            f"the 2p line moves by <strong>{dark.energy[-1] - dark.energy[0]:+.1f} meV</strong> "
            f"and goes from {dark.oscillator_strength[0]:.1%} to "
            f"<strong>{dark.oscillator_strength[-1]:.1%}</strong> of the strength of 1s, while 2s "
            f"goes from {bright.oscillator_strength[0]:.1%} to "
            f"{bright.oscillator_strength[-1]:.1%}."
        )
    return page.Markup(verdict)


def describe_material(material: Material) -> dict[str, str]:
    """Returns the parameters of a material and their source, by their titles; values are HTML."""
    rows = {
        "Reduced mass": f"{float(material.reduced_mass):g} electron masses",
        "Screening length r0": f"{float(material.screening_length):g} nm",
        "Dielectric constant": f"{float(material.dielectric):g}",
        "Band gap": f"{float(material.band_gap):g} meV"
        if material.band_gap
        else "origin of energy",
        "Source": page.escape(f"{material.source or 'user'} ({material.tag})"),
    }
    if material.p_shift:
        rows["Shift of p states"] = f"{float(material.p_shift):g} meV"
    return rows


def _describe_study(study: Study) -> dict[str, str]:
    """Returns the material and the settings of a study, by their titles."""
    rows = describe_material(study.material) | {
        "Polarizability of 1s": page.markup(
            "{:.4g} eV (m/V)<sup>2</sup>", float(study.polarizability) * 1e-15
        ),
        "Broadening": f"{study.broadening:g} meV half width",
        "Life time": f"{study.lifetime:g} ps without ionization",
    }
    if study.disorder:
        rows["Disorder"] = f"{study.disorder:g} meV standard deviation"
    if study.spot:
        rows["Junction"] = f"{study.spot.width:g} nm from the peak of the field to zero"
        radius = page.markup("{:g} nm radius (1/e<sup>2</sup>)", float(study.spot.radius))
        rows["Spot of light"] = radius if study.spot.radius < np.inf else "uniform over the field"
    return rows


def _table(study: Study) -> page.Markup:
    """Renders a table of each state's energy, width and strength at up to nine of the fields."""
    states = {name: jax.device_get(study.spectrum[name]) for name in study.spectrum.states}
    rows = []
    for index in np.unique(np.linspace(0, len(study.fields) - 1, 9).round().astype(int)):
        row = [f"{study.axes.field(study.fields[index]):g}"]
        for state in states.values():
            width = state.width[index]
            row += [
                f"{state.energy[index]:.2f}",
                f"{width:.3f}" if width >= 1e-3 else "< 0.001",
                f"{state.oscillator_strength[index]:.4f}",
            ]
        rows.append(row)
    header = [study.field_label, *["energy", "width", "strength"] * len(states)]
    return page.table(header, rows, groups=dict.fromkeys(states, 3))
