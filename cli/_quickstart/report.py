"""The results of `training` as a table for the terminal, and as a page with their curves."""

import math
import textwrap
from collections.abc import Sequence
from pathlib import Path

import numpy as np
from matplotlib.figure import Figure
from matplotlib.ticker import MaxNLocator, PercentFormatter

from ...core.files import page, text_table
from ...vision.data import ATTRIBUTION
from . import training
from .training import Result

_HEADER = "method", "held-out accuracy", "bytes sent in a step", "of dense", "bytes of the file"
_COLORS = "#14212b", "#2a9bc4", "#7a9a2e", "#c2561a"  # dense training comes first
_TERMINAL_COLUMNS = 96


def for_terminal(results: Sequence[Result]) -> str:
    """Returns the table, and how to read it; the first result is that of dense training."""
    table = text_table.align([_HEADER, *_tabulate(results)], right=range(1, len(_HEADER)))
    notes = [
        textwrap.fill(note, _TERMINAL_COLUMNS, initial_indent="- ", subsequent_indent="  ")
        for note in _list_notes(results)
    ]
    return "\n".join([table, "", *notes])


def render(results: Sequence[Result], transcript: str, command: str) -> str:
    """Returns the page; the first result is that of dense training, the last is in four bits."""
    dense, small = results[0], results[-1]
    train, development, held_out = (len(split.labels) for split in training.read_splits())
    curves = page.to_png(_draw_curves(results))
    program = Path(training.__file__).read_text(encoding="utf-8")
    return page.render(
        page.section(
            "Results",
            page.table(_HEADER, _tabulate(results)),
            page.bullets(_list_notes(results)),
        ),
        page.section(
            "Curves",
            page.lead("On the development images, with the mean of the nodes' weights."),
            page.image(curves, "Loss and accuracy by step, and accuracy by the bytes sent"),
        ),
        page.section(
            "A recording to text",
            page.lead("What the bundled four-bit transducer hears in a telephone prompt:"),
            page.markup("<p>“{}”</p>", transcript),
        ),
        page.section("The program", page.markup("<pre>{}</pre>", program)),
        title="Quickstart",
        topic="quickstart",
        heading=f"One network on {training.NODES} nodes",
        verdict=page.markup(
            "{} sends <strong>{:.0f} times fewer bytes</strong> than dense training, and its file "
            "is <strong>{:.1f} times smaller</strong>. It gets {:.1%} of the held-out images "
            "right, and dense training {:.1%}.",
            small.name,
            dense.sent_bytes / small.sent_bytes,
            dense.file_bytes / small.file_bytes,
            small.accuracy,
            dense.accuracy,
        ),
        overview=page.facts(
            {
                "Network": f"a perceptron with {training.HIDDEN_UNITS} hidden units",
                "Images": f"{train:,} to train, {development:,} to develop, {held_out:,} held out",
                "Training": f"{training.STEPS} steps of {training.BATCH} images",
            }
        ),
        footer=[page.command_line(command), page.markup("<p>Images: {}.</p>", ATTRIBUTION)],
    )


def _tabulate(results: Sequence[Result]) -> list[list[str]]:
    return [
        [
            result.name,
            f"{result.accuracy:.1%}",
            f"{result.sent_bytes:,.0f}",
            f"{result.sent_bytes / results[0].sent_bytes:.1%}",
            f"{result.file_bytes:,}",
        ]
        for result in results
    ]


def _list_notes(results: Sequence[Result]) -> list[str]:
    """Says what the table shows, and what it does not."""
    *_, held_out = training.read_splits()
    num_images, accuracy = len(held_out.labels), results[0].accuracy
    margin = 1.96 * math.sqrt(accuracy * (1 - accuracy) / num_images)  # of a binomial share
    ring_rounds = 2 * (training.NODES - 1)  # of an all-reduce around a ring
    return [
        f"Accuracy is that of the written file, from one seed. With {num_images:,} images it is "
        f"uncertain by {100 * margin:.1f} points (95%). No setting was chosen on these images.",
        "Bytes are those that one node sends, counted in the compiled step. The nodes are "
        "simulated on this machine, so no time on a real link is measured.",
        "Gossip saves few bytes: a node sends all its weights, to one neighbor. It saves waiting, "
        f"with one round of messages where an all-reduce around a ring has {ring_rounds}. Each "
        "mean of the nodes' weights, as in every 100th step, costs a dense step more.",
        "MuLoCo is gossamer.diloco with its defaults: local steps of Muon, where the others have "
        "AdamW, and a 4-bit exchange. Its 4-bit weights shrink the file, not the messages.",
    ]


def _draw_curves(results: Sequence[Result]) -> Figure:
    figure = Figure(figsize=(10.0, 3.6), layout="constrained")
    loss_by_step, accuracy_by_step, accuracy_by_bytes = figure.subplots(1, 3)
    for result, color in zip(results, _COLORS, strict=False):
        steps = np.array([score.step for score in result.curve])
        accuracies = [score.accuracy for score in result.curve]
        losses = [score.loss for score in result.curve]
        loss_by_step.plot(steps, losses, color=color, label=result.name)
        accuracy_by_step.plot(steps, accuracies, color=color)
        accuracy_by_bytes.plot(steps * result.sent_bytes / 1e6, accuracies, color=color)

    loss_by_step.set(xlabel="step", ylabel="cross-entropy")
    accuracy_by_step.set(xlabel="step", ylabel="accuracy")
    accuracy_by_bytes.set(xlabel="megabytes that a node has sent", ylabel="accuracy", xscale="log")
    for panel in (accuracy_by_step, accuracy_by_bytes):
        panel.yaxis.set_major_locator(MaxNLocator(steps=[1, 2, 5]))  # at whole percents
        panel.yaxis.set_major_formatter(PercentFormatter(1.0, decimals=0))
    for panel in figure.axes:
        panel.spines[["top", "right"]].set_visible(False)
        panel.grid(alpha=0.25)
    figure.legend(loc="outside upper center", ncols=len(results), frameon=False)
    return figure
