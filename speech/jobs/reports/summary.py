"""The result of a run in plain values, and its printing in the terminal.

`RunSummary` and `PromptResult` hold all that is reported at the end of a run; `print_summary` shows
it in the terminal, `report.write_report` in a page. Both use the text made here, so they agree.

The terminal shows a prompt as NIST's sclite does: reference over hypothesis, column by column, a
gap as `***`, and S, D or I beneath each substituted, deleted or inserted word.
"""

import dataclasses
import itertools
import math
from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

import numpy as np
from rich.cells import cell_len
from rich.console import Console
from rich.table import Table
from rich.text import Text

from ....core.guards.texts import one_line, visible
from ...scoring import word_error

_STYLES = {"": "", "S": "bold yellow", "D": "bold red", "I": "bold magenta"}
_GAP = "***"


class PromptResult(NamedTuple):
    """The recognition result of one prompt."""

    name: str  # as the corpus names the recording
    reference: str
    hypothesis: str
    waveform: np.ndarray  # [samples] float, in [-1, 1]
    sample_rate: int  # Hz
    log_mel: np.ndarray  # [frames, bands], one frame each 10 ms
    labels: Sequence[tuple[str, float]]  # emitted characters and their times in seconds, in order


class RunSummary(NamedTuple):
    """A run's settings and results; a value that is None is not reported."""

    title: str
    corpus: str
    num_prompts: int  # held-out prompts behind `errors`
    errors: word_error.WordErrorRate
    num_parameters: int
    num_bytes: int  # of the model file on disk; 0 if it is not known
    search: str | None = None  # how it was decoded, if not greedily
    real_time_factor: float | None = None  # seconds of computing per second of speech
    training_seconds: float | None = None
    num_learners: int | None = 1
    topology: str | None = None
    num_steps: int | None = None
    seed: int | None = None
    command: str = ""
    config: Mapping[str, Any] = {}
    versions: Mapping[str, str] = {}
    attribution: str = ""  # the credit that the corpus requires
    errors_before: word_error.WordErrorRate | None = None  # of the recognizer that was adapted


@dataclasses.dataclass(frozen=True)
class Remarks:
    """What helps to read a result: the meaning of the loss, and what an adaptation changed."""

    loss: str = ""  # what the logged loss is, in a sentence
    change: word_error.Difference | None = None  # from `RunSummary.errors_before`
    before: Sequence[str] = ()  # the adapted recognizer's hypothesis of each prompt, or of none


NO_REMARKS = Remarks()


def classify(reference: str | None, hypothesis: str | None) -> str:
    """Names a column of an alignment: "" where it is right, else "S", "D" or "I"."""
    if reference is None:
        return "I"
    if hypothesis is None:
        return "D"
    return "" if reference == hypothesis else "S"


def count_errors(columns: Sequence[word_error.Column]) -> tuple[int, int]:
    """Counts the errors of an alignment and the words of its reference."""
    errors = sum(classify(*column) != "" for column in columns)
    return errors, sum(reference is not None for reference, _ in columns)


def describe_errors(columns: Sequence[word_error.Column]) -> str:
    """Describes an alignment's error count and word count."""
    errors, words = count_errors(columns)
    count = {0: "no error", 1: "1 error"}.get(errors, f"{errors} errors")
    return f"{count} in {words} {'word' if words == 1 else 'words'}"


def format_percent(rate: float) -> str:
    """Writes a rate in percent: 0.1234 as "12.3%"."""
    return f"{100.0 * rate:.1f}%"


def format_bytes(num_bytes: int) -> str:
    """Writes a size in decimal units: 1,234,567 bytes as "1.23 MB"."""
    for unit, factor in (("GB", 1e9), ("MB", 1e6), ("kB", 1e3)):
        if num_bytes >= factor:
            size = num_bytes / factor
            return f"{size:.{max(0, 2 - int(math.log10(size)))}f} {unit}"
    return f"{num_bytes} B"


def format_seconds(seconds: float) -> str:
    """Writes a duration in its two largest units: 125.4 as "2 min 5 s"."""
    if seconds < 60.0:
        return f"{seconds:.1f} s"
    minutes, rest = divmod(round(seconds), 60)
    if minutes < 60:
        return f"{minutes} min {rest} s"
    return f"{minutes // 60} h {minutes % 60} min"


def state_verdict(summary: RunSummary, change: word_error.Difference | None = None) -> str:
    """States the result in a sentence or two."""
    errors, before = summary.errors, summary.errors_before
    return (
        f"Word error rate {format_percent(errors.rate)}, with a 95% interval from "
        f"{format_percent(errors.low)} to {format_percent(errors.high)}, on "
        f"{summary.num_prompts:,} held-out prompts with {errors.words:,} words."
        + ("" if before is None else f" Before adaptation: {format_percent(before.rate)}.")
        + ("" if change is None else f" {_judge(change)}")
    )


def _judge(difference: word_error.Difference) -> str:
    is_chance = difference.low <= 0 <= difference.high
    kind = "within chance" if is_chance else "more than chance"
    return f"The change, {_format_change(difference)}, is {kind}."


def _format_change(difference: word_error.Difference) -> str:
    change, low, high = (f"{100 * rate:+.1f}" for rate in difference)
    return f"{change} points ({low} to {high})"


def list_facts(
    summary: RunSummary, change: word_error.Difference | None = None
) -> list[tuple[str, str]]:
    """A run's facts as (label, value) rows in display order; values that are None have no row.

    `change` is the paired difference in word errors that an adaptation made, if there was one.
    """
    errors = summary.errors
    rates = {"Word error rate": errors, "Before adaptation": summary.errors_before}
    facts = [
        *((label, _format_rate(rate)) for label, rate in rates.items() if rate is not None),
        *([("Change, paired", _format_change(change))] if change else []),
        ("Character error rate", format_percent(errors.character_error_rate)),
        ("Substitutions", f"{errors.substitutions:,}"),
        ("Deletions", f"{errors.deletions:,}"),
        ("Insertions", f"{errors.insertions:,}"),
        ("Words in the references", f"{errors.words:,}"),
    ]
    optional_facts = [
        ("Parameters", summary.num_parameters or None, "{:,}".format),
        ("Size on disk", summary.num_bytes or None, format_bytes),
        ("Search", summary.search, str),
        ("Real-time factor", summary.real_time_factor, "{:.3g}".format),
        ("Training time", summary.training_seconds, format_seconds),
        ("Learners", summary.num_learners, str),
        ("Topology", summary.topology, str),
        ("Steps", summary.num_steps, "{:,}".format),
        ("Seed", summary.seed, str),
    ]
    return facts + [
        (label, format_value(value))
        for label, value, format_value in optional_facts
        if value is not None
    ]


def _format_rate(errors: word_error.WordErrorRate) -> str:
    rate, low, high = map(format_percent, (errors.rate, errors.low, errors.high))
    return f"{rate} ({low} to {high})"


def print_summary(
    summary: RunSummary,
    prompts: Sequence[PromptResult],
    *,
    console: Console | None = None,
    remarks: Remarks = NO_REMARKS,
) -> None:
    """Prints the table of a run and its prompts, reference over hypothesis.

    Args:
        summary: The run.
        prompts: Any number of prompts with their hypotheses.
        console: Where to print; None prints to the standard output.
        remarks: What the loss means, and what an adaptation changed.
    """
    console = console or Console()
    table = Table(title=Text(visible(summary.title)), show_header=False, title_justify="left")
    table.add_column(style="dim")
    table.add_column(justify="right", overflow="fold")
    for label, value in list_facts(summary, remarks.change):
        table.add_row(label, Text(visible(value)))
    console.print(table)
    for prompt, before in itertools.zip_longest(prompts, remarks.before):
        columns = word_error.align(prompt.reference, prompt.hypothesis)
        console.print()
        console.print(Text(f"{one_line(prompt.name)}: {describe_errors(columns)}", style="dim"))
        for line in layout_alignment(columns, width=console.width):
            console.print(line)
        if before is not None:
            console.print(Text(f"was {one_line(before)}", style="dim"))
    if remarks.change is not None:
        console.print()
        console.print(Text(state_verdict(summary, remarks.change)))


def layout_alignment(columns: Sequence[word_error.Column], *, width: int) -> list[Text]:
    """Wraps an alignment into lines of at most `width` characters (but at least one column).

    Args:
        columns: Pairs of a reference and a hypothesis word, None for a gap.
        width: Characters in a line.

    Returns:
        Reference, hypothesis and marks, line under line; marks only where there is an error.
    """
    heads = ("ref ", "hyp ", "    ")
    lines = [Text().append(head, style="dim") for head in heads]
    for reference, hypothesis in columns:
        mark = classify(reference, hypothesis)
        cells = (visible(reference or _GAP), visible(hypothesis or _GAP), mark)
        cell_width = max(map(cell_len, cells))
        if lines[-1].cell_len > len(heads[0]) and lines[-1].cell_len + cell_width > width:
            lines += [Text().append(head, style="dim") for head in heads]
        for line, cell in zip(lines[-3:], cells, strict=True):
            padding = " " * (cell_width - cell_len(cell) + 1)
            line.append(cell, style=_STYLES[mark]).append(padding)
    for line in lines:
        line.rstrip()
    return [line for line in lines if line]
