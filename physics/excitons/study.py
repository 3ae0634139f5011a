"""The exciton of a material over a range of fields: what ``gossamer exciton`` computes.

Followed states, maps of absorption and photocurrent over photon energy and field, and wave
functions at three fields.
"""

import os
import warnings
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any, NamedTuple

import jax
import numpy as np

from ...core.files import whole_file
from ..panels import Axes
from ..units import scales
from .line_shapes import Spot, abrupt_junction, average_over_junction
from .materials import Material
from .solver import Basis, Spectrum, solve_exciton
from .spectra import absorption, free_step, photocurrent
from .stark import TwoLevels, polarizability, two_level

FOLLOWED = ("1s", "2p", "2s")
PICTURED = ("1s", "2p", "2s")
_FIELDS_OF_JUNCTION = 33  # solved from 0 to the largest; a spline goes between them


class Wave(NamedTuple):
    """One wave function on a square grid."""

    state: str
    field: float  # V/um
    extent: float  # half the side, nm
    values: np.ndarray  # [num_y, num_x]: Re psi, nm^-1


class Study(NamedTuple):
    """Everything that the figures, tables and page show."""

    material: Material
    fields: np.ndarray  # [num_fields], V/um, ascending
    spectrum: Spectrum  # of shape [num_fields]
    photon_energy: np.ndarray  # [num], meV
    absorption: np.ndarray  # [num_fields, num], in units of `free_step`
    photocurrent: np.ndarray  # [num_fields, num], in units of `free_step`
    two_levels: TwoLevels  # each [num_fields]
    polarizability: float  # of 1s, meV / (V/um)^2
    waves: tuple[Wave, ...]
    notes: tuple[str, ...]  # what the solver warned about
    broadening: float  # half width at half maximum, meV
    disorder: float  # standard deviation, meV
    lifetime: float  # ps
    spot: Spot | None = None  # what the spectra are averages over; then `fields` are peaks
    axes: Axes = Axes()

    @property
    def field_label(self) -> str:
        """What the axis of fields shows."""
        return f"{'Peak field' if self.spot else 'Field'} ({self.axes.field_unit})"


def run_study(
    material: Material,
    fields: np.ndarray,
    *,
    broadening: float = 2.0,
    disorder: float = 0.0,
    lifetime: float = 1.0,
    basis: Basis | None = None,
    spot: Spot | None = None,
) -> Study:
    """Solves a material over ascending fields in V/um; float64 must be on.

    `broadening` is a half width and `disorder` a standard deviation, both in meV; `lifetime` is in
    ps.  With a `spot` of light on a junction, `fields` are peak fields and spectra are averages.
    """
    fields = asked = np.asarray(fields, np.float64)
    if spot:
        abrupt_junction(1.0, *spot)  # validates before solving
        fields = np.union1d(fields, np.linspace(0, fields[-1], _FIELDS_OF_JUNCTION))
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        spectrum = solve_exciton(material, fields, states=FOLLOWED, basis=basis)
    notes = tuple(
        str(warning.message) for warning in caught if issubclass(warning.category, UserWarning)
    )
    energies = _window(material, spectrum)
    lines = {"broadening": broadening, "disorder": disorder}
    absorbed, current = [], []
    for place in range(len(fields)):  # One field at a time keeps [num, num_poles] small.
        at_field = _take(spectrum, place)
        absorbed.append(absorption(at_field, energies, **lines))
        current.append(photocurrent(at_field, energies, lifetime=lifetime, **lines))
    step = float(free_step(material))
    spectra = np.stack([absorbed, current], 1) / step  # [num_fields, 2, num]
    if spot:
        spectra = average_over_junction(spot, asked, fields, spectra)
        spectrum = _take(spectrum, np.searchsorted(fields, asked))
        fields = asked
    return Study(
        material=material,
        fields=fields,
        spectrum=spectrum,
        photon_energy=energies,
        absorption=spectra[:, 0],
        photocurrent=spectra[:, 1],
        two_levels=two_level(material, fields),
        polarizability=float(polarizability(material)),
        waves=tuple(_picture(material, fields, Basis() if basis is None else basis)),
        notes=notes,
        broadening=broadening,
        disorder=disorder,
        lifetime=lifetime,
        spot=spot,
    )


def write_tables(study: Study, folder: str | os.PathLike[str]) -> None:
    """Writes ``states.csv`` and ``spectra.csv``; units stand in their headers."""
    states, gap = study.spectrum, float(study.material.band_gap)
    header = "field_V_per_um state energy_meV photon_energy_meV width_meV lifetime_ps"
    header += " strength_of_1s weight_s weight_p weight_d convergence_meV continuity"
    rows: list[Sequence[Any]] = [header.split()]
    for name in states.states:
        state = jax.device_get(states[name])
        lifetime = np.asarray(state.lifetime)
        for place, field in enumerate(study.fields):
            # The error of the basis can leave a bound state a width slightly below zero.
            width = max(float(state.width[place]), 0.0)
            values = [
                state.energy[place],
                state.energy[place] + gap,
                width,
                lifetime[place] if width > 1e-3 else np.inf,
                state.oscillator_strength[place],
                *[*state.character[place], 0.0][:3],  # A small basis has no d.
                state.convergence[place],
                state.continuity[place],
            ]
            rows.append([f"{field:g}", name, *map(float, values)])
    whole_file.write_table(Path(folder) / "states.csv", rows)
    rows = [["field_V_per_um", "photon_energy_meV", "absorption", "photocurrent"]]
    for place, field in enumerate(study.fields):
        columns = study.photon_energy, study.absorption[place], study.photocurrent[place]
        rows += [[f"{field:g}", *row] for row in np.stack(columns, -1).tolist()]
    whole_file.write_table(Path(folder) / "spectra.csv", rows)


def _take(spectrum: Spectrum, places: int | np.ndarray) -> Spectrum:
    """The spectrum at some of its fields, indexed by NumPy: JAX would compile for each leaf."""
    return jax.device_put(jax.tree.map(lambda leaf: np.asarray(leaf)[places], spectrum))


def _window(material: Material, spectrum: Spectrum) -> np.ndarray:
    """Photon energies from below 1s to where the default basis still serves."""
    bottom = float(np.min(jax.device_get(spectrum["1s"].energy)))
    top = 0.1 * float(scales(material).energy)
    low = 1.08 * bottom
    return float(material.band_gap) + np.linspace(low, top, round((top - low) / 0.4) + 1)


def _picture(material: Material, fields: np.ndarray, basis: Basis) -> Iterator[Wave]:
    """Wave functions at the lowest, a middle and the largest field."""
    length = float(scales(material).length)
    chosen = [*dict.fromkeys((fields[0], fields[len(fields) // 3], fields[-1]))]
    with warnings.catch_warnings():
        warnings.simplefilter("ignore")  # The study has warned of the same states.
        solved = solve_exciton(
            material, chosen, states=PICTURED, basis=basis._replace(rotation=0.2)
        )
    for index, field in enumerate(chosen):
        spectrum = _take(solved, index)
        for state in PICTURED:
            extent = (4.0 if state == "1s" else 16.0) * length
            x = np.linspace(-extent, extent, 121)
            psi = np.asarray(spectrum.wavefunction(state, *np.meshgrid(x, x)))
            place = np.unravel_index(np.argmax(np.abs(psi)), psi.shape)
            phase = psi[place] / np.abs(psi[place])
            yield Wave(state, float(field), extent, np.real(psi / phase))
