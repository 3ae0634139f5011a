"""Draws estimates over splits of the speakers."""

from collections.abc import Mapping
from typing import Any

import numpy as np

from .. import figures
from .speaker_intervals import over_splits


def plot_splits(panel: Any, ratios: Mapping[str, tuple[Any, Any]], label: str) -> None:
    """Plots, for each name's arguments of `over_splits`, the splits' values and the estimate."""
    panel.axhline(0.0, color=figures.INK, linewidth=0.8)
    for place, (amounts, totals) in enumerate(ratios.values()):
        of_splits = 100 * np.sum(amounts, axis=1) / np.sum(totals, axis=1)
        panel.plot(np.full(len(of_splits), place - 0.15), of_splits, ".", color=figures.GRAY)
        estimate = over_splits(amounts, totals)
        half_width = estimate.high - estimate.value
        panel.errorbar(place, estimate.value, half_width, fmt="o", color=figures.COOL)
    panel.set_xticks(range(len(ratios)), list(ratios))
    panel.set(xlim=(-0.6, len(ratios) - 0.4), ylabel=label)


def mark_published(panel: Any, values: Mapping[int, float]) -> None:
    """Adds the paper's figures to `plot_splits`, by the positions of their names."""
    places = np.add(list(values), 0.15)
    panel.plot(places, list(values.values()), "D", color=figures.WARM, label="the paper")
    # Above the panel, where it hides no result; framed, or its marker would look like one.
    panel.legend(loc="lower right", bbox_to_anchor=(1, 1), borderaxespad=0.1)
