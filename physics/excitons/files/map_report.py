"""The table and the figure of a fitted map."""

from pathlib import Path
from typing import TYPE_CHECKING, Any

import numpy as np

from ....core.files import page, whole_file
from ...panels import GRAY, INK, blend, tidy
from ..calibration import PhotocurrentFit
from ..stark import two_level

if TYPE_CHECKING:
    from matplotlib.figure import Figure

_UNITS = {
    "field_per_volt": "V/um per V",
    "splitting": "meV",
    "zero_field_bias": "V",
    "band_gap": "meV",
    "dielectric": "",
    "broadening": "meV",
    "disorder": "meV",
    "lifetime": "ps",
}


def tabulate(fit: PhotocurrentFit) -> list[tuple[str, str, str, str]]:
    """Makes a header, and a row for each parameter: value, error to two digits, and unit."""
    rows = [("parameter", "value", "error", "unit")]
    for name, unit in _UNITS.items():
        value, error = _value(fit, name), fit.errors.get(name)
        if error is None or not 0 < error < np.inf:
            rows.append((name, f"{value:.5g}", "held" if error is None else "unknown", unit))
        else:
            digits = max(1 - int(np.floor(np.log10(error))), 0)
            rows.append((name, f"{value:z.{digits}f}", f"{error:.{digits}f}", unit))
    return rows


def write(fit: PhotocurrentFit, folder: Path, vector: str | None = None) -> Path:
    """Writes ``parameters.csv``, ``map.csv`` and ``fit.png``; returns the path of the last."""
    header, *named = tabulate(fit)
    rows = [(name, _value(fit, name), fit.errors.get(name, ""), unit) for name, *_, unit in named]
    whole_file.write_table(folder / "parameters.csv", [header, *rows])
    bias, energy = np.meshgrid(fit.bias, fit.photon_energy, indexing="ij")
    columns = np.stack([bias, energy, fit.current, fit.fitted], axis=-1).reshape(-1, 4)
    header = "bias (V)", "photon energy (meV)", "photocurrent", "fitted"
    whole_file.write_table(folder / "map.csv", [header, *columns.tolist()])
    page.write_figure(draw(fit), folder / "fit", vector)
    return folder / "fit.png"


def draw(fit: PhotocurrentFit) -> "Figure":
    """Draws the map, the fit and their difference; below, some spectra one above the other."""
    from matplotlib.figure import Figure

    figure = Figure(figsize=(10.5, 8.2), layout="constrained")
    panels = figure.subplot_mosaic("abc\nddd")
    residual = fit.current - fit.fitted
    noise = np.maximum(np.nanstd(residual, axis=1, keepdims=True), np.finfo(float).tiny)
    # Each spectrum is scaled to its own height, but no less than five times its noise.
    base = fit.fitted[:, :1]
    height = np.maximum(np.ptp(fit.fitted, axis=1, keepdims=True), 5 * noise)
    # The sign turns the lines of a negative current upward.
    height = np.copysign(height, fit.fitted.mean(axis=1, keepdims=True) - base)
    measured, fitted = (fit.current - base) / height, (fit.fitted - base) / height
    bright = {"cmap": "magma", "vmin": 0, "vmax": 1}
    _draw_map(panels["a"], fit, measured, "Measured, each spectrum to its height", **bright)
    _draw_map(panels["b"], fit, fitted, "Fitted", **bright)
    image = _draw_map(
        panels["c"],
        fit,
        residual / noise,
        "Residual over its scatter",
        cmap="RdBu_r",
        vmin=-4,
        vmax=4,
    )
    figure.colorbar(image, ax=panels["c"], pad=0.02, aspect=28)
    panels["a"].set_ylabel("Photon energy (eV)")
    for key in "bc":
        panels[key].tick_params(labelleft=False)
    _draw_spectra(panels["d"], fit, measured, fitted)
    # Value, error and unit of the first two parameters, rounded as in the table.
    (_, *slope), (_, *splitting) = tabulate(fit)[1:3]
    title = "Field {} ± {} {},  2s-2p splitting {} ± {} {}".format(*slope, *splitting)
    figure.suptitle(title.replace("um", "\u03bcm"), color=INK, fontsize=12)
    return figure


def _value(fit: PhotocurrentFit, name: str) -> float:
    """Returns a parameter of the fit or of its material."""
    return float(getattr(fit if name in fit._fields else fit.material, name))


def _draw_map(
    panel: Any, fit: PhotocurrentFit, values: np.ndarray, title: str, **colors: Any
) -> Any:
    """Draws `values` over bias and photon energy, with the field above; returns the mesh."""
    image = panel.pcolormesh(
        fit.bias, fit.photon_energy / 1000, values.T, shading="nearest", rasterized=True, **colors
    )
    slope, zero = fit.field_per_volt, fit.zero_field_bias
    functions = (lambda bias: slope * (bias - zero), lambda field: field / slope + zero)
    above = panel.secondary_xaxis("top", functions=functions)
    above.set_xlabel("Field (V/\u03bcm)", fontsize=9)
    for axes in (panel, above):
        axes.tick_params(labelsize=9)
    panel.set_title(title, color=INK, fontsize=10)
    panel.set_xlabel("Bias (V)")
    return image


def _draw_spectra(
    panel: Any, fit: PhotocurrentFit, measured: np.ndarray, fitted: np.ndarray
) -> None:
    """Draws up to six spectra, from the weakest field to the strongest."""
    energy, fields = (
        fit.photon_energy / 1000,
        fit.field_per_volt * abs(fit.bias - fit.zero_field_bias),
    )
    wanted = np.linspace(fields.min(), fields.max(), 6)
    # The spectrum nearest to each of six even steps of the field, each only once.
    places = dict.fromkeys(np.abs(fields - wanted[:, None]).argmin(axis=1))
    for rank, place in enumerate(places):
        color, base = blend(rank / 5), 0.6 * rank
        panel.plot(energy, base + measured[place], ".", color=color, markersize=2.5, alpha=0.6)
        panel.plot(energy, base + fitted[place], color=color, linewidth=1.2)
        panel.annotate(
            f"{fit.bias[place]:.3g} V, {fields[place]:.2f} V/\u03bcm", (energy[0], base), (4, 7),
            textcoords="offset points", fontsize=9, color=color,
        )  # fmt: skip
    levels = two_level(fit.material, 0.0)
    for name, level, side in (("2p", levels.lower, "right"), ("2s", levels.upper, "left")):
        place = (float(level) + float(fit.material.band_gap)) / 1000
        panel.axvline(place, color=GRAY, linewidth=0.8, linestyle=":")
        panel.annotate(
            f" {name} without a field ", (place, 1), xycoords=("data", "axes fraction"),
            ha=side, va="bottom", fontsize=9, color=INK,
        )  # fmt: skip
    panel.set(xlabel="Photon energy (eV)", xlim=energy[[0, -1]], yticks=[])
    panel.set_ylabel("Photocurrent, scaled and shifted")
    tidy(panel)
