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

_HEADER = "method", "test accuracy", "bytes sent per step", "of dense", "model size in bytes"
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


def render(results: Sequence[Result], transcript: str | None, command: str) -> str:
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
            "Validation curves",
            page.lead("Evaluated on the validation set, with the average of the nodes' weights."),
            page.image(curves, "Validation loss and accuracy against steps and bytes sent"),
        ),
        "" if transcript is None else _show_transcript(transcript),
        page.section("Training script", page.markup("<pre>{}</pre>", program)),
        title="Quickstart",
        topic="quickstart",
        heading=f"An image classifier on {training.NODES} nodes",
        verdict=page.markup(
            "{} sends <strong>{:.0f} times fewer bytes</strong> than dense training, and its model "
            "is <strong>{:.1f} times smaller</strong>. Its test accuracy is {:.1%}, against "
            "{:.1%} for dense training.",
            small.name,
            dense.sent_bytes / small.sent_bytes,
            dense.file_bytes / small.file_bytes,
            small.accuracy,
            dense.accuracy,
        ),
        overview=page.facts(
            {
                "Model": f"an MLP with {training.HIDDEN_UNITS} hidden units",
                "Images": f"{train:,} training, {development:,} validation, {held_out:,} test",
                "Training": f"{training.STEPS} steps, batch size {training.BATCH}",
            }
        ),
        footer=[page.command_line(command), page.markup("<p>Images: {}.</p>", ATTRIBUTION)],
    )


def _show_transcript(transcript: str) -> page.Markup:
    return page.section(
        "Speech-to-text",
        page.lead("The bundled 4-bit RNN-T's transcript of a telephone prompt:"),
        page.markup("<p>“{}”</p>", transcript),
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
        f"Accuracy is measured on the saved model, for one seed. With {num_images:,} test images, "
        f"its 95% margin of error is {100 * margin:.1f} points. Nothing was tuned on the test set.",
        "Bytes sent are per node, counted in the compiled training step. DiLoCo also sends one "
        "dense step at the end, to average the model. The nodes are simulated on this machine, so "
        "time on a real network is not measured.",
        "Gossip saves little bandwidth, since each node sends all its weights to one neighbor. It "
        f"saves latency: one round of messages, where a ring all-reduce needs {ring_rounds}. "
        "Averaging all nodes' weights, every 100 steps, costs one more all-reduce each time.",
        "The last row combines two methods. gossamer.diloco reduces the traffic: it takes local "
        "Muon steps (the other rows use AdamW) and sends 4-bit updates. gossamer.quantize shrinks "
        "the model, by quantization-aware training (QAT) with 4-bit weights and 8-bit activations.",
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

    loss_by_step.set(xlabel="step", ylabel="validation loss")
    accuracy_by_step.set(xlabel="step", ylabel="validation accuracy")
    accuracy_by_bytes.set(xlabel="MB sent per node", ylabel="validation accuracy", xscale="log")
    for panel in (accuracy_by_step, accuracy_by_bytes):
        panel.yaxis.set_major_locator(MaxNLocator(steps=[1, 2, 5]))  # at whole percents
        panel.yaxis.set_major_formatter(PercentFormatter(1.0, decimals=0))
    for panel in figure.axes:
        panel.spines[["top", "right"]].set_visible(False)
        panel.grid(alpha=0.25)
    figure.legend(loc="outside upper center", ncols=len(results), frameon=False)
    return figure
