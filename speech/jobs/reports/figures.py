"""Figures of the run report: curves as SVG that follows the page's colors, spectrograms as PNG.

A curve is drawn with placeholder colors, which become CSS variables in the SVG text, so that one
figure serves the light and the dark page. Its labels stay text, which the page sets in its own
typeface. A spectrogram has no labels; the page overlays words and time marks.

matplotlib is loaded on first use and through `matplotlib.figure.Figure` alone: nothing here touches
the global state of `pyplot`.
"""

import html
import io
import math
import re
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import Any, NamedTuple

import numpy as np

# Placeholder color -> CSS variable of the page.  The values only need to be distinct and unusual.
_INK, _MUTED, _GRID, _FIRST, _SECOND = "#010203", "#010204", "#010205", "#010206", "#010207"
_VARIABLES = {
    _INK: "var(--ink)",
    _MUTED: "var(--muted)",
    _GRID: "var(--line)",
    _FIRST: "var(--first)",
    _SECOND: "var(--second)",
}
_LIGHT_RAMP = ("#ffffff", "#c9dfe2", "#5fa6b3", "#17647a", "#0a2a3c")  # white to dark blue
_DARK_RAMP = ("#131d23", "#143a4a", "#1f7c90", "#7fcfcb", "#fdf3cf")  # dark blue to pale yellow

_STYLE: dict[Any, Any] = {
    "svg.fonttype": "none",  # keep text as text, not paths
    "font.size": 12,
    "text.color": _INK,
    "axes.edgecolor": _GRID,
    "axes.labelcolor": _MUTED,
    "axes.grid": True,
    "axes.grid.axis": "y",
    "axes.axisbelow": True,
    "axes.spines.top": False,
    "axes.spines.right": False,
    "axes.spines.left": False,
    "axes.titlesize": 12,
    "axes.titlelocation": "left",
    "axes.titlecolor": _MUTED,
    "grid.color": _GRID,
    "grid.linewidth": 0.8,
    "xtick.color": _GRID,
    "xtick.labelcolor": _MUTED,
    "ytick.color": _GRID,
    "ytick.labelcolor": _MUTED,
    "xtick.minor.size": 0,
    "ytick.major.size": 0,
    "ytick.minor.size": 0,
    "lines.linewidth": 1.8,
    "lines.solid_capstyle": "round",
    "legend.frameon": False,
    "legend.labelcolor": _INK,
    "figure.facecolor": "none",
    "axes.facecolor": "none",
    "figure.constrained_layout.use": True,
}


def read_series(log: Sequence[Mapping[str, Any]], key: str) -> tuple[np.ndarray, np.ndarray]:
    """Steps and values of `key`, both [points] float64, from the lines of `metrics.jsonl`.

    Lines without `"step"` or without a finite number for `key` are skipped.
    """
    points = [
        (float(line["step"]), float(line[key]))
        for line in log
        if isinstance(line.get("step"), (int, float))
        and isinstance(line.get(key), (int, float))
        and math.isfinite(line[key])
    ]
    pairs = np.asarray(points, np.float64).reshape(-1, 2)
    return pairs[:, 0], pairs[:, 1]


def smooth(values: np.ndarray, *, window: int) -> np.ndarray:
    """Averages each value [points] with up to `window - 1` values before it."""
    sums = np.concatenate([[0.0], np.cumsum(values)])
    ends = np.arange(1, len(values) + 1)
    starts = np.maximum(ends - window, 0)
    return (sums[ends] - sums[starts]) / (ends - starts)


def draw_loss(log: Sequence[Mapping[str, Any]]) -> str:
    """Draws training and validation loss, and beneath them the validation word error rate.

    Args:
        log: Lines of `metrics.jsonl` with any of `loss`, `validation/loss` and `validation/wer`.

    Returns:
        An `<svg>` element, or "" where the log holds none of the three.
    """
    loss, validation, errors = (
        read_series(log, key) for key in ("loss", "validation/loss", "validation/wer")
    )

    def plot_losses(panel) -> None:
        if len(loss[0]):
            panel.plot(*loss, color=_FIRST, alpha=0.3, linewidth=0.8)
            window = max(1, len(loss[0]) // 40)
            panel.plot(loss[0], smooth(loss[1], window=window), color=_FIRST, label="training")
        if len(validation[0]):
            panel.plot(*validation, "o-", color=_SECOND, markersize=3.5, label="validation")
        panel.legend(loc="upper right")
        _scale_loss(panel, np.concatenate([loss[1], validation[1]]))

    def plot_errors(panel) -> None:
        panel.plot(errors[0], 100.0 * errors[1], "o-", color=_SECOND, markersize=3.5)
        panel.set_ylim(bottom=0.0)

    panels = []
    if len(loss[0]) or len(validation[0]):
        panels.append(_Panel("Loss", 2.0, plot_losses))
    if len(errors[0]):
        panels.append(_Panel("Validation word error rate, %", 1.0, plot_errors))
    return _draw("loss", "Loss and validation word error rate over training steps", panels)


def draw_consensus(log: Sequence[Mapping[str, Any]]) -> str:
    """Draws the consensus distance on a logarithmic scale, and beneath it the learning rate.

    Args:
        log: Lines of `metrics.jsonl` with any of `consensus_distance`, `learning_rate` and
            `effective_learning_rate`, which shares a panel with the learning rate. Distances of
            zero, as with a single learner, are left out.

    Returns:
        An `<svg>` element, or "" where there is nothing to draw.
    """
    distance, rate, effective = (
        read_series(log, key)
        for key in ("consensus_distance", "learning_rate", "effective_learning_rate")
    )
    positive = distance[1] > 0.0
    distance = (distance[0][positive], distance[1][positive])

    def plot_distance(panel) -> None:
        # Asynchronous runs log it only at checkpoints; a single point needs a marker.
        marker = "o" if len(distance[0]) < 20 else ""
        panel.plot(*distance, color=_FIRST, linewidth=1.4, marker=marker, markersize=3.5)
        _use_log_scale(panel)

    def plot_rates(panel) -> None:
        panel.plot(*rate, color=_MUTED, linewidth=1.4, label="set")
        panel.fill_between(*rate, color=_MUTED, alpha=0.12, linewidth=0)
        if len(effective[0]):
            panel.plot(*effective, color=_SECOND, linewidth=1.4, label="effective")
            panel.legend(loc="upper right")
        else:
            panel.set_ylim(bottom=0.0)

    panels = []
    if len(distance[0]):
        panels.append(_Panel("Consensus distance", 2.0, plot_distance))
    if len(rate[0]) or len(effective[0]):
        panels.append(_Panel("Learning rate", 1.0, plot_rates))
    return _draw("consensus", "Consensus distance and learning rate over training steps", panels)


_DIAGNOSTICS = (
    ("Noise of the mean's step", {"minibatch_noise": "minibatch", "landscape_noise": "landscape"}),
    ("Sharpness along the spread of the learners", {"sharpness": "sharpness"}),
    (
        "Similarity of the learners' gradients",
        {
            "hamming_distance": "leader's choice off the best",
            "residual_cosine": "cosine of residuals",
        },
    ),
    ("Residual over gradient", {"residual_ratio": "ratio"}),
)


def draw_diagnostics(log: Sequence[Mapping[str, Any]]) -> str:
    """Draws the diagnostics in the lines of `metrics.jsonl` as `<svg>`; "" if there are none.

    Each entry of `_DIAGNOSTICS` is a panel's title and its one or two metrics, with their legends.
    Metrics that the run did not log are left out, and so are empty panels.
    """

    def plot(series, panel) -> None:
        for color, (label, points) in zip((_FIRST, _SECOND), series.items(), strict=False):
            panel.plot(*points, color=color, linewidth=1.4, label=label)
        if len(series) > 1:
            panel.legend(loc="upper right")

    panels = []
    for title, names in _DIAGNOSTICS:
        series = {label: read_series(log, name) for name, label in names.items()}
        series = {label: points for label, points in series.items() if len(points[0])}
        if series:
            panels.append(_Panel(title, 1.3, partial(plot, series)))
    return _draw("diagnostics", "Diagnostics of the learners over training steps", panels)


def draw_spectrogram(log_mel: np.ndarray, *, dark: bool = False) -> bytes:
    """Draws a log-mel spectrogram, one pixel per frame and band, low frequencies at the bottom.

    Args:
        log_mel: [frames, bands], finite; any scale.
        dark: Draw for a dark page.

    Returns:
        A PNG image of `frames` x `bands` pixels.
    """
    log_mel = np.asarray(log_mel, np.float32)
    if log_mel.ndim != 2 or log_mel.size == 0 or not np.isfinite(log_mel).all():
        raise ValueError(
            f"`log_mel` must be a finite, non-empty array [frames, bands]; got {log_mel.shape}"
            + (" with non-finite values." if log_mel.size else ".")
        )
    import matplotlib.colors
    import matplotlib.image

    ramp = _DARK_RAMP if dark else _LIGHT_RAMP
    low, high = np.quantile(log_mel, [0.05, 0.995])
    buffer = io.BytesIO()
    matplotlib.image.imsave(
        buffer,
        log_mel.T,
        vmin=float(low),
        vmax=float(max(high, low + 1e-3)),  # avoids a zero range for silence
        cmap=matplotlib.colors.LinearSegmentedColormap.from_list("page", ramp),
        origin="lower",
        format="png",
    )
    return buffer.getvalue()


def _use_log_scale(panel) -> None:
    """Makes the y axis of a matplotlib panel logarithmic, with plain numbers as labels.

    Call it after plotting: the ticks are at 1, 2 and 5 times each power of ten, or only at the
    powers if the data span more than three decades.
    """
    from matplotlib.ticker import FuncFormatter, LogLocator, NullFormatter

    panel.set_yscale("log")
    low, high = panel.get_ylim()
    decades = math.log10(high / low)
    steps = (1.0,) if decades > 3 else (1.0, 2.0, 5.0)
    panel.yaxis.set_major_locator(LogLocator(subs=steps))
    panel.yaxis.set_major_formatter(FuncFormatter(lambda value, _: f"{value:g}"))
    panel.yaxis.set_minor_formatter(NullFormatter())


def _scale_loss(panel, values: np.ndarray) -> None:
    """Logarithmic where the loss is positive and spans a decade, linear from zero otherwise."""
    if values.min() > 0.0 and values.max() / values.min() > 10.0:
        _use_log_scale(panel)
    elif values.min() >= 0.0:
        panel.set_ylim(bottom=0.0)


class _Panel(NamedTuple):
    title: str
    height: float
    plot: Callable[[Any], None]  # of the curves, on its axes


def _draw(name: str, label: str, panels: Sequence[_Panel]) -> str:
    """Panels beneath each other over the same steps, as SVG; "" where there is none."""
    if not panels:
        return ""
    import matplotlib
    from matplotlib.figure import Figure
    from matplotlib.ticker import MaxNLocator

    heights = [panel.height for panel in panels]
    buffer = io.StringIO()
    # The salt makes ids repeat from run to run and differ from figure to figure.
    with matplotlib.rc_context({**_STYLE, "svg.hashsalt": name}):
        figure = Figure(figsize=(6.1, 1.0 + 1.15 * sum(heights)))
        grid = figure.subplots(len(panels), 1, sharex=True, squeeze=False, height_ratios=heights)
        for panel, axes in zip(panels, grid[:, 0], strict=True):
            axes.set_title(panel.title)
            panel.plot(axes)
            axes.margins(x=0.01)
        axes = grid[-1, 0]
        axes.set_xlabel("step")
        axes.xaxis.set_major_locator(MaxNLocator(6, integer=True))
        metadata = dict.fromkeys(("Creator", "Date", "Format", "Type"))
        figure.savefig(buffer, format="svg", metadata=metadata)
    svg = buffer.getvalue()
    svg = svg[svg.index("<svg") :]  # an inline element has neither XML declaration nor doctype
    svg = re.sub(r"<defs>\s*<style.*?</defs>", "", svg, count=1, flags=re.DOTALL)  # is page-wide
    svg = re.sub(r'<g id="[^"]*"', "<g", svg)  # two figures on a page must not share ids
    for color, variable in _VARIABLES.items():
        svg = svg.replace(color, variable)
    return svg.replace("<svg", f'<svg role="img" aria-label="{html.escape(label)}"', 1)
