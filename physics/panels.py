"""What figures of excitons and of spins share: panels with thin edges, colors, units of axes."""

from typing import Any, NamedTuple

import numpy as np

INK, GRAY, COOL, WARM = "#0a2a3c", "#8a979e", "#17647a", "#b04a12"


class Axes(NamedTuple):
    """Units in which figures of excitons show fields and photon energies."""

    field_unit: str = "V/\u03bcm"
    field_size: float = 1.0  # of one such unit, in V/um or T
    band_gap: float | None = None  # meV: shows photon energies in eV; None: energies from the gap

    def field(self, values: Any) -> Any:
        """Fields in V/um or T, in the unit of the axis."""
        return np.asarray(values) / self.field_size

    def energy(self, values: Any) -> Any:
        """Energies in meV from the band gap, in the unit of the axis."""
        values = np.asarray(values)
        return values if self.band_gap is None else (values + self.band_gap) / 1000

    @property
    def energy_label(self) -> str:
        """What the axis of energies shows."""
        return r"$\hbar\omega - E_g$ (meV)" if self.band_gap is None else "Photon energy (eV)"


def make_panels(size: tuple[float, float], rows: int, columns: int, **options: Any) -> Any:
    """A figure of `size` inches, and its panels."""
    from matplotlib.figure import Figure

    figure = Figure(figsize=size, layout="constrained")
    return figure, figure.subplots(rows, columns, **options)


def tidy(*panels: Any) -> None:
    """Keeps only the spines with tick labels, in gray."""
    for panel in panels:
        panel.spines[["top", "right"]].set_visible(False)
        panel.spines[["left", "bottom"]].set_color(GRAY)
        panel.tick_params(color=GRAY, labelsize=9)


def blend(shade: float) -> tuple[float, float, float]:
    """A color from `COOL` at 0 to `WARM` at 1."""
    from matplotlib.colors import to_rgb

    red, green, blue = (1 - shade) * np.array(to_rgb(COOL)) + shade * np.array(to_rgb(WARM))
    return float(red), float(green), float(blue)
