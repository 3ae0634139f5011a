"""Figures of a layered magnet: Curie temperatures, Binder cumulants, order, loops, textures.

matplotlib is loaded on first use and through `matplotlib.figure.Figure` alone: nothing here touches
the global state of `pyplot`.  Each function takes the parts of a study.
"""

from typing import TYPE_CHECKING, Any

import numpy as np

from ...panels import COOL, GRAY, INK, WARM, blend, make_panels, tidy
from ...units import BOLTZMANN
from . import textures
from .study import Part, name_transition

if TYPE_CHECKING:
    from matplotlib.figure import Figure

_LAWS = ("constant", "surface")
_COLORS = {"constant": COOL, "surface": WARM, "axis": COOL, "plane": WARM}
_LABELS = {
    "constant": "constant anisotropy",
    "surface": "anisotropy of surfaces, K(N)",
    "axis": "easy axis",
    "plane": "easy plane",
}


def draw_curie(parts: dict[str, Part]) -> "Figure":
    """The Curie temperature against the number of layers under both laws, K(N), and mu(N).

    The third panel, and dashed what a constant moment would give, appear where the moment varies.
    """
    varies = any(part.get("weight", 1) != 1 for part in parts.values())
    figure, panels = make_panels((9.5, 4.2), 1, 2 + varies, width_ratios=(2.2, 1, 1)[: 2 + varies])
    for law in _LAWS:
        films = _curie(parts, law)
        if not films:
            continue
        layers = [part["layers"] for part in films]
        style = {"color": _COLORS[law], "marker": "o"}
        panels[0].errorbar(
            layers, [part["temperature"] for part in films],
            yerr=[part["error"] for part in films], capsize=3, label=_LABELS[law], **style,
        )  # fmt: skip
        panels[1].plot(layers, [part["anisotropy"] for part in films], **style)
        if varies:
            constant = [part["temperature"] / part["weight"] for part in films]
            panels[0].plot(layers, constant, color=_COLORS[law], linestyle="--", linewidth=1)
            panels[2].plot(layers, [part["moment"] for part in films], color=INK, marker="o")
    counts = sorted({part["layers"] for law in _LAWS for part in _curie(parts, law)})
    if varies:
        panels[0].plot([], color=GRAY, linestyle="--", linewidth=1, label="with a constant moment")
    panels[0].set_ylabel(f"{name_transition(parts)} temperature (K)")
    _legend(panels[0])
    labels = ("K(N) (meV)", r"Moment ($\mu_B$)")
    for panel, label in zip(panels[1:], labels, strict=False):
        panel.set_ylabel(label)
        panel.set_ylim(bottom=0)
    for panel in panels:
        panel.set(xlabel="Layers N", xticks=counts)
    tidy(*panels)
    return figure


def draw_binder(parts: dict[str, Part]) -> "Figure":
    """Binder cumulants of two sizes, for the thinnest and the thickest film."""
    films = _curie(parts, "constant")
    shown = films[:1] + (films[-1:] if len(films) > 1 else [])
    figure, grid = make_panels((9.5, 4.0), 1, max(len(shown), 1))
    for panel, part in zip(np.atleast_1d(grid), shown, strict=False):
        temperatures = part["temperatures"]
        for place, size in enumerate(part["sizes"]):
            shade = place / max(len(part["sizes"]) - 1, 1)
            panel.errorbar(
                temperatures, part["binder"][place], yerr=part["binder_error"][place],
                color=blend(shade), marker="o", markersize=4, capsize=2, label=f"{size} x {size}",
            )  # fmt: skip
        panel.axvspan(
            part["temperature"] - part["error"], part["temperature"] + part["error"],
            color=GRAY, alpha=0.35, lw=0,
        )  # fmt: skip
        count = part["layers"]
        panel.set_title(
            f"{count} layer{'s' if count > 1 else ''}: "
            f"{part['temperature']:.1f} ± {part['error']:.1f} K", fontsize=10, color=INK,
        )  # fmt: skip
        panel.set(xlabel="Temperature (K)", ylabel="Binder cumulant U")
        _legend(panel)
        tidy(panel)
    return figure


def draw_order(parts: dict[str, Part]) -> "Figure":
    """Magnetization, specific heat and helicity modulus of easy axis and easy plane."""
    figure, panels = make_panels((9.5, 3.8), 1, 3)
    for kind in ("axis", "plane"):
        part = parts.get(f"order-{kind}")
        if part is None:
            continue
        for panel, name in zip(panels, ("magnetization", "specific_heat", "helicity"), strict=True):
            if name == "helicity" and kind == "axis":
                continue
            panel.errorbar(
                part["temperatures"], part[name], yerr=part[f"{name}_error"], capsize=2,
                color=_COLORS[kind], marker="o", markersize=4, label=_LABELS[kind],
            )  # fmt: skip
    part = parts.get("order-plane")
    if part is not None:
        temperatures = np.asarray(part["temperatures"])
        panels[2].plot(
            temperatures, 2 / np.pi * BOLTZMANN * temperatures, color=GRAY, linestyle="--",
            label=r"$2 k T / \pi$",
        )  # fmt: skip
        top = max(*part["helicity"], 1e-9)
        panels[2].set_ylim(-0.05 * top, 1.1 * top)
    labels = ("Magnetization", "Specific heat (k)", "Helicity modulus (meV)")
    for panel, label in zip(panels, labels, strict=True):
        panel.set(xlabel="Temperature (K)", ylabel=label)
        _legend(panel)
    panels[0].set_ylim(0, 1.02)
    tidy(*panels)
    return figure


def draw_loops(parts: dict[str, Part]) -> "Figure":
    """Hysteresis loops by layers, temperature and sweep rate."""
    figure, panels = make_panels((9.5, 3.8), 1, 3, sharey=True)
    loops = {name: part for name, part in parts.items() if name.startswith("loop-")}
    groups = {"layers": "loop-layers-", "temperature": "loop-temperature-", "rate": "loop-rate-"}
    # The first film's loop is the one whose temperature and rate the other two panels vary.
    base = next((name for name in loops if name.startswith("loop-layers-")), None)
    for panel, (what, prefix) in zip(panels, groups.items(), strict=True):
        shown = [part for name, part in loops.items() if name.startswith(prefix)]
        if what != "layers" and base is not None:
            shown.append(loops[base])
        shown.sort(key=lambda part: part[what])
        for place, part in enumerate(shown):
            plural = "s" if part["layers"] > 1 else ""
            text = {
                "layers": f"{part['layers']} layer{plural}, {part['temperature']:g} K",
                "temperature": f"{part['temperature']:g} K",
                "rate": f"{part['rate']:.3g} T per sweep",
            }[what]
            panel.plot(
                part["field"], part["magnetization"], linewidth=1.5, label=text,
                color=blend(place / max(len(shown) - 1, 1)),
            )  # fmt: skip
        panel.set(xlabel="Field (T)")
        panel.axhline(0, color=GRAY, linewidth=0.6)
        _legend(panel, fontsize=8, loc="lower left", bbox_to_anchor=(0, 1), ncols=2)
        tidy(panel)
    panels[0].set_ylabel("Magnetization")
    return figure


def draw_textures(parts: dict[str, Part]) -> "Figure":
    """Spins after a quench: of an easy axis, an easy plane, and each layer of a film."""
    return textures.draw_pictures(list(textures.list_pictures(parts).values()))


def _curie(parts: dict[str, Part], law: str) -> list[Part]:
    """The parts with Curie temperatures under a law, by layers; a monolayer serves both laws."""
    films = [
        part for name, part in parts.items()
        if name.startswith("curie-") and (part["law"] == law or part["layers"] == 1)
    ]  # fmt: skip
    alone = law != "constant" and not any(part["law"] == law for part in films)
    return [] if alone else sorted(films, key=lambda part: part["layers"])


def _legend(panel: Any, fontsize: int = 9, **place: Any) -> None:
    if panel.get_legend_handles_labels()[0]:
        panel.legend(frameon=False, fontsize=fontsize, **place)
