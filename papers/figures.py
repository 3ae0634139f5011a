"""What the figures of the papers share."""

from collections.abc import Mapping
from typing import Any

import numpy as np
from numpy.typing import ArrayLike

from ..physics.panels import COOL, GRAY, INK, WARM, make_panels, tidy
from .claims import over_seeds

COLORS = (INK, COOL, WARM, "#7a9a2e")  # the baseline comes first


def row_of_panels(*titles: str, **options: Any) -> tuple[Any, list[Any]]:
    """Makes a figure with a panel for each title, side by side."""
    figure, panels = make_panels((10.0, 3.8), 1, len(titles), squeeze=False, **options)
    for panel, title in zip(panels[0], titles, strict=True):
        panel.set_title(title, loc="left", fontsize=11)
        tidy(panel)
    return figure, list(panels[0])


def plot_estimates(panel: Any, values: Mapping[str, ArrayLike], label: str) -> None:
    """Plots, for each name, a gray dot for each seed, and their mean with its interval."""
    for place, of_seeds in enumerate(values.values()):
        estimate = over_seeds(of_seeds)
        panel.plot(np.full(np.shape(of_seeds), place - 0.15), of_seeds, ".", color=GRAY)
        panel.errorbar(place, estimate.value, estimate.high - estimate.value, fmt="o", color=COOL)
    panel.set_xticks(range(len(values)), list(values))
    panel.set(xlim=(-0.6, len(values) - 0.4), ylabel=label)


def plot_differences(panel: Any, values: Mapping[str, ArrayLike], label: str) -> None:
    """Plots differences from a baseline as `plot_estimates` does, with a line at zero."""
    panel.axhline(0.0, color=INK, linewidth=0.8)
    plot_estimates(panel, values, label)
