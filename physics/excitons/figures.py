"""Figures of an exciton in a field: maps, level fan, spectra, wave functions.

matplotlib is loaded on first use and through `matplotlib.figure.Figure` alone: nothing here touches
the global state of `pyplot`.
"""

from typing import TYPE_CHECKING, Any

import numpy as np

from ..panels import COOL, GRAY, INK, WARM, blend, make_panels, tidy
from .study import Study

if TYPE_CHECKING:
    from matplotlib.figure import Figure

_COLORS = {"1s": INK, "2p": WARM, "2s": COOL}


def draw_maps(study: Study) -> "Figure":
    """Absorption and photocurrent over photon energy and field; 1s below, the rest above.

    A study of a single field gets curves against the photon energy instead.
    """
    if len(study.fields) == 1:
        return _draw_curves(study)
    figure, grid = make_panels((9.5, 6.2), 2, 2, height_ratios=(4, 1), sharex=True)
    energy, axes = study.photon_energy - float(study.material.band_gap), study.axes
    fields = axes.field(study.fields)
    split = 0.62 * float(study.spectrum.ground_energy[0])
    for column, (title, values) in enumerate(
        (("Absorption", study.absorption), ("Photocurrent", study.photocurrent))
    ):
        for row, rows in enumerate((energy > split, energy <= split)):
            panel = grid[row, column]
            part = np.maximum(values[:, rows], 0.0)
            top = float(np.percentile(part, 99.6)) if row == 0 else float(part.max())
            image = panel.pcolormesh(
                fields, axes.energy(energy[rows]), part.T, shading="gouraud", cmap="magma",
                vmin=0, vmax=max(top, 0.5), rasterized=True,
            )  # fmt: skip
            figure.colorbar(image, ax=panel, pad=0.02, aspect=24 if row == 0 else 6)
            for name in ("2p", "2s") if row == 0 else ("1s",):
                place = axes.energy(study.spectrum[name].energy)
                panel.plot(fields, place, color="white", linewidth=0.8, linestyle=(0, (2, 3)))
                if row == 0:
                    panel.annotate(
                        name, (fields[-1], place[-1]), (-5, 7), textcoords="offset points",
                        color="white", fontsize=9, ha="right",
                    )  # fmt: skip
            panel.set_ylim(axes.energy(energy[rows][[0, -1]]))
            if column == 0:
                panel.set_ylabel(axes.energy_label)
        grid[0, column].set_title(f"{title}, over the step of free pairs", color=INK, fontsize=10)
        grid[1, column].set_xlabel(study.field_label)
    return figure


def _draw_curves(study: Study) -> "Figure":
    """Absorption and photocurrent over energy at the first field, with the states' names."""
    figure, panel = make_panels((9.5, 4.2), 1, 1)
    energy = study.axes.energy(study.photon_energy - float(study.material.band_gap))
    panel.plot(energy, study.absorption[0], color=COOL, label="Absorption")
    panel.plot(energy, study.photocurrent[0], color=WARM, label="Photocurrent")
    top = panel.get_ylim()[1]
    for name in study.spectrum.states:
        place = float(study.axes.energy(study.spectrum[name].energy[0]))
        panel.annotate(name, (place, top), ha="center", fontsize=9, color=INK)
    panel.set(xlabel=study.axes.energy_label, ylabel="Over the step of free pairs")
    panel.set(xlim=(energy[0], energy[-1]), ylim=(0, top))
    panel.legend(frameon=False, fontsize=9)
    tidy(panel)
    return figure


def draw_levels(study: Study) -> "Figure":
    """The fan of levels with the anticrossing of 2s and 2p, their widths, strengths and mixing."""
    from matplotlib.figure import Figure

    figure = Figure(figsize=(9.5, 6.0), layout="constrained")
    # Panel a is the fan; b, c and d, stacked on its right, are widths, strengths and mixing.
    axes = figure.subplot_mosaic("ab\nac\nad", width_ratios=(1.5, 1))
    fan, states, shown = axes["a"], study.spectrum, study.axes
    fields = shown.field(study.fields)
    marker = "o" if len(fields) == 1 else ""  # a line needs two
    ends = (
        (fields[0], fields[-1])
        if len(fields) > 1
        else (0.9 * fields[0] - 0.5, 1.1 * fields[0] + 0.5)
    )
    _draw_poles(fan, study)
    for name in ("2p", "2s"):
        state = states[name]
        energy, half_width = np.asarray(state.energy), np.maximum(np.asarray(state.width), 0) / 2
        fan.fill_between(
            fields,
            shown.energy(energy - half_width),
            shown.energy(energy + half_width),
            color=_COLORS[name],
            alpha=0.16,
            lw=0,
        )
        label = rf"{name}, $\pm\Gamma/2$"
        fan.plot(fields, shown.energy(energy), color=_COLORS[name], marker=marker, label=label)
    # Dashed for comparison: the model of 2s and 2p alone, with one entry in the legend.
    for energy in (study.two_levels.lower, study.two_levels.upper):
        label = "2s and 2p alone" if energy is study.two_levels.lower else None
        lines = {"color": GRAY, "linewidth": 1, "marker": marker, "label": label}
        fan.plot(fields, shown.energy(energy), "--", **lines)
    bottom = min(float(states["2p"].energy.min()), float(states["2s"].energy.min()))
    fan.set(xlabel=study.field_label, ylabel=shown.energy_label)
    fan.set(xlim=ends, ylim=shown.energy([1.12 * bottom, -0.25 * bottom]))
    fan.legend(frameon=False, fontsize=9, loc="lower left")
    index_of_2s = states.states.index("2s")
    rows = {
        "b": ("Width (meV)", lambda s: np.maximum(np.asarray(s.width), 1e-3)),
        "c": ("Strength over 1s", lambda s: s.oscillator_strength),
        "d": ("Weight of 2s, real part", lambda s: s.composition[:, index_of_2s]),
    }
    for key, (label, read) in rows.items():
        for name in ("2p", "2s"):
            axes[key].plot(fields, read(states[name]), color=_COLORS[name], marker=marker)
        axes[key].set_ylabel(label)
        axes[key].set_xlim(ends)
    axes["b"].set_yscale("log")
    axes["b"].set_ylim(bottom=1e-3)
    axes["c"].set_ylim(bottom=0)
    rest = 1 - sum(np.asarray(states[name].composition)[:, index_of_2s] for name in ("2p", "2s"))
    axes["d"].plot(fields, rest, color=GRAY, marker=marker, label="all other states: the sum is 1")
    axes["d"].axhline(0, color=GRAY, linewidth=0.5)
    axes["d"].legend(frameon=False, fontsize=8, loc="lower right", bbox_to_anchor=(1, 0.88))
    axes["d"].set_xlabel(study.field_label)
    tidy(*axes.values())
    return figure


def draw_spectra(study: Study) -> "Figure":
    """Absorption and photocurrent of the excited states at some fields, one above the other."""
    figure, (left, right) = make_panels((9.5, 5.4), 1, 2, sharex=True)
    energy = study.photon_energy - float(study.material.band_gap)
    # Energies count from the gap, so this cuts off 1s, which would dwarf the excited states.
    shown, axes = energy > 0.62 * float(study.spectrum.ground_energy[0]), study.axes
    across = axes.energy(energy[shown])
    # Up to seven fields, evenly spread.
    places = np.unique(np.linspace(0, len(study.fields) - 1, min(7, len(study.fields))).round())
    for panel, title, values in (
        (left, "Absorption", study.absorption),
        (right, "Photocurrent", study.photocurrent),
    ):
        vertical_offset = 0.45 * max(float(np.max(values[:, shown])), 1e-12)
        for rank, place in enumerate(places.astype(int)):
            shade = 0.25 + 0.7 * rank / max(len(places) - 1, 1)
            base = rank * vertical_offset
            color = blend(shade)
            panel.fill_between(
                across, base, base + values[place, shown], color=color, alpha=0.12, lw=0
            )
            panel.plot(across, base + values[place, shown], color=color, linewidth=1.4)
            panel.annotate(
                f"{axes.field(study.fields[place]):g} {axes.field_unit}", (across[0], base), (2, 3),
                textcoords="offset points", fontsize=8.5, color=color,
            )  # fmt: skip
        panel.axvline(axes.energy(0.0), color=GRAY, linewidth=0.8, linestyle=":")
        panel.set_title(f"{title}, over the step of free pairs", fontsize=10, color=INK)
        panel.set(xlabel=axes.energy_label, xlim=across[[0, -1]])
        tidy(panel)
    return figure


def draw_waves(study: Study) -> "Figure":
    """Re psi of the followed states at up to three fields; ionized, they run out to the left."""
    states = list(dict.fromkeys(wave.state for wave in study.waves))
    fields = list(dict.fromkeys(wave.field for wave in study.waves))
    figure, grid = make_panels(
        (3.1 * len(fields) + 0.6, 3.0 * len(states)), len(states), len(fields)
    )
    grid = np.reshape(grid, (len(states), len(fields)))
    for wave in study.waves:
        row, column = states.index(wave.state), fields.index(wave.field)
        panel = grid[row, column]
        top = np.abs(wave.values).max()
        panel.imshow(
            wave.values / top, cmap="RdBu_r", vmin=-1, vmax=1, origin="lower",
            extent=(-wave.extent, wave.extent) * 2, interpolation="bicubic",
        )  # fmt: skip
        if row == 0:
            field = f"{study.axes.field(wave.field):g} {study.axes.field_unit}"
            panel.set_title(field, fontsize=10, color=INK)
        if column == 0:
            panel.set_ylabel(f"{wave.state}\ny (nm)")
        if row == len(states) - 1:
            panel.set_xlabel("x (nm), along the field")
        panel.tick_params(labelsize=8)
        panel.spines[:].set_color(GRAY)
    return figure


def _draw_poles(panel: Any, study: Study) -> None:
    """All narrow poles as dots whose area is their strength."""
    energies = np.real(study.spectrum.poles)
    widths = -2 * np.imag(study.spectrum.poles)
    strengths = np.abs(study.spectrum.strengths) / float(study.spectrum.ground_density[0])
    narrow = (np.abs(widths) < 25) & (strengths < 0.5) & (energies < 0)
    fields = np.broadcast_to(study.axes.field(study.fields)[:, None], energies.shape)[narrow]
    panel.scatter(
        fields, study.axes.energy(energies[narrow]), s=3 + 350 * strengths[narrow], color=GRAY,
        alpha=0.35, lw=0, label="all poles, area as strength",
    )  # fmt: skip
