"""Levels over a range of magnetic fields: what ``gossamer exciton --magnetic-field`` computes."""

import os
import warnings
from pathlib import Path
from typing import Any, NamedTuple

import jax
import numpy as np

from ....core.files import whole_file
from ...panels import Axes
from ..materials import Material
from .levels import Level, diamagnetic_coefficient, solve_magnetoexciton


class Study(NamedTuple):
    """What the figure, the table and the page show."""

    material: Material
    fields: np.ndarray  # [num_fields], T, ascending
    levels: dict[str, Level]  # each [num_fields]
    field_free: dict[str, Level]  # scalars
    options: dict[str, float | None]  # g_factor, electron_mass, p_splitting
    notes: tuple[str, ...]  # what the solver warned about
    axes: Axes = Axes(field_unit="T")

    def coefficient(self, name: str) -> float:
        """The shift of a state in weak fields, ueV / T^2."""
        radius = self.field_free[name].radius
        return 1e3 * float(diamagnetic_coefficient(self.material, radius))


def run_study(material: Material, fields: np.ndarray, **options: Any) -> Study:
    """Solves a material over ascending fields in T; `options` go to `solve_magnetoexciton`."""
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        levels = solve_magnetoexciton(material, np.append([0.0], fields), **options)
    options.pop("basis", None)
    return Study(
        material=material,
        fields=fields,
        levels={name: jax.tree.map(lambda leaf: leaf[1:], level) for name, level in levels.items()},
        field_free={
            name: jax.tree.map(lambda leaf: leaf[0], level) for name, level in levels.items()
        },
        options=options,
        notes=tuple(str(note.message) for note in caught if issubclass(note.category, UserWarning)),
    )


def write_table(study: Study, folder: str | os.PathLike[str]) -> None:
    """Writes ``levels.csv``; units stand in its header, energies count from the band gap."""
    header = "magnetic_field_T state energy_sigma_plus_meV energy_sigma_minus_meV"
    header += " photon_energy_sigma_plus_meV photon_energy_sigma_minus_meV shift_meV radius_nm"
    header += " strength_of_1s convergence_meV"
    rows: list[list[Any]] = [header.split()]
    gap = float(study.material.band_gap)
    for name, level in study.levels.items():
        shift = level.energy - study.field_free[name].energy
        plus, minus = level.sigma_plus, level.sigma_minus
        columns = (plus, minus, plus + gap, minus + gap, shift, *level[2:])
        for field, row in zip(study.fields, np.stack(columns, -1).tolist(), strict=True):
            rows.append([f"{field:g}", name, *row])
    whole_file.write_table(Path(folder) / "levels.csv", rows)
