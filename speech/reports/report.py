"""The HTML report of a training run.

Style, script, figures and audio are embedded, so the file can be mailed or kept with a paper. The
page adapts to light or dark mode and to the screen width. The functions here fill the template
`report.html`. All external text (transcripts, names, configuration) passes through `html.escape`.
"""

import html
import itertools
import json
import os
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

from ...core.files import page, whole_file
from . import figures, prompt_card, summary

VALIDATED = " Beneath it the word error rate on the validation prompts."
# What the second figure shows, by the metrics that a run has.
RATES = {
    "consensus_distance": "How far the learners' weights lie from their mean.",
    "learning_rate": "The learning rate.",
    "effective_learning_rate": "The effective one is how far the mean moves along the gradient.",
}


def write_report(
    path: str | os.PathLike[str],
    run: summary.RunSummary,
    prompts: Sequence[summary.PromptResult],
    log: Sequence[Mapping[str, Any]],
    remarks: summary.Remarks = summary.NO_REMARKS,
) -> None:
    """Atomically writes the report of a run as one self-contained HTML file.

    Args:
        path: Where to write; an earlier report there is replaced.
        run: The run's summary.
        prompts: Prompts to show and play, usually five.
        log: Lines of `metrics.jsonl`: mappings with `step` and any of `loss`, `validation/loss`,
            `validation/wer`, `consensus_distance`, `learning_rate`, `effective_learning_rate` and
            diagnostics of the learners; other keys are ignored.
        remarks: On the run and its prompts.
    """
    text = render_report(run, prompts, log, remarks)
    path = Path(path)
    path.parent.mkdir(parents=True, exist_ok=True)
    whole_file.write_text(path, text)


def render_report(
    run: summary.RunSummary,
    prompts: Sequence[summary.PromptResult],
    log: Sequence[Mapping[str, Any]],
    remarks: summary.Remarks = summary.NO_REMARKS,
) -> str:
    """Renders the page that `write_report` writes; see there for the arguments."""
    config = json.dumps(run.config, indent=2, default=str, ensure_ascii=False)
    return page.fill(
        Path(__file__).with_name("report.html"),
        title=html.escape(run.title),
        verdict=html.escape(summary.state_verdict(run, remarks.change)),
        interval=_render_interval(run),
        tiles=_render_tiles(run),
        corpus=html.escape(run.corpus),
        rows=_render_rows(summary.list_facts(run, remarks.change)),
        curves=_render_curves(log, remarks.loss),
        prompts=_render_prompts(prompts, remarks.before),
        command=html.escape(run.command),
        config=html.escape(config),
        versions=_render_rows(list(run.versions.items())),
        attribution=f"<p>{html.escape(run.attribution)}</p>\n" if run.attribution else "",
    )


def _render_interval(run: summary.RunSummary) -> str:
    errors = run.errors
    scale = max(1.0, errors.high)
    low, rate, high = (100.0 * value / scale for value in (errors.low, errors.rate, errors.high))
    return (
        '<figure class="interval"><div class="rail" aria-hidden="true">'
        f'<span class="range" style="left:{low:.2f}%;width:{high - low:.2f}%"></span>'
        f'<span class="rate" style="left:{rate:.2f}%"></span></div>'
        "<figcaption><span>0%, every word right</span><span>word error rate and its 95% interval"
        f"</span><span>{100.0 * scale:.0f}%</span></figcaption></figure>"
    )


def _render_tiles(run: summary.RunSummary) -> str:
    errors = run.errors
    interval = f"{summary.format_percent(errors.low)} to {summary.format_percent(errors.high)}"
    bits = 8.0 * run.num_bytes / max(run.num_parameters, 1)
    tiles = [
        ("Word error rate", summary.format_percent(errors.rate), interval),
        (
            "Character error rate",
            summary.format_percent(errors.character_error_rate),
            "letters and spaces",
        ),
        (
            "Size on disk",
            summary.format_bytes(run.num_bytes),
            f"{run.num_parameters:,} parameters, {bits:.1f} bits each",
        ),
    ]
    if run.real_time_factor is not None:
        speed = f"{1.0 / max(run.real_time_factor, 1e-9):.3g} times as fast as speech"
        tiles.append(("Real-time factor", f"{run.real_time_factor:.3g}", speed))
    if (before := run.errors_before) is not None:
        interval = f"{summary.format_percent(before.low)} to {summary.format_percent(before.high)}"
        tiles.insert(0, ("Before adaptation", summary.format_percent(before.rate), interval))
    cells = "".join(
        f"<div><dt>{label}</dt><dd>{value}<small>{note}</small></dd></div>"
        for label, value, note in tiles
    )
    return f'<dl class="tiles">{cells}</dl>'


def _render_rows(facts: Sequence[tuple[str, str]]) -> str:
    return "\n".join(
        f'<tr><th scope="row">{html.escape(label)}</th><td>{html.escape(str(value))}</td></tr>'
        for label, value in facts
    )


def _render_curves(log: Sequence[Mapping[str, Any]], loss: str) -> str:
    captions = (
        (
            figures.draw_loss(log),
            html.escape(loss or "The training loss includes its auxiliary parts.")
            + " It is drawn as logged, faint, and as its running mean."
            + (VALIDATED if any("validation/wer" in line for line in log) else ""),
        ),
        (
            figures.draw_consensus(log),
            " ".join(note for name, note in RATES.items() if any(line.get(name) for line in log)),
        ),
        (
            figures.draw_diagnostics(log),
            "Training diagnostics, explained in docs/landscape.md and docs/compression.md.",
        ),
    )
    cards = "".join(
        f'<figure class="card">{figure}<figcaption>{caption}</figcaption></figure>'
        for figure, caption in captions
        if figure
    )
    if not cards:
        return ""
    return (
        '<section aria-labelledby="training"><h2 id="training">Training</h2>'
        '<p class="lead">From the metrics logged during training.</p>'
        f'<div class="figures">{cards}</div></section>'
    )


def _render_prompts(prompts: Sequence[summary.PromptResult], before: Sequence[str]) -> str:
    if not prompts:
        return ""
    which = ", first those whose transcript changed" if before else ""
    cards = itertools.starmap(prompt_card.render_prompt, itertools.zip_longest(prompts, before))
    legend = "".join(
        f'<li><span class="mark {style}"><b>{sign}</b>{name}</span></li>'
        for style, sign, name in prompt_card.ERROR_MARKS.values()
    )
    return (
        '<section aria-labelledby="prompts"><h2 id="prompts">Listen and compare</h2>'
        f'<p class="lead">Held-out recordings, drawn at random{which}. Each vertical line is a '
        "word, each tick a character, at the moment the recognizer emitted it; mel bands rise from "
        "low to high pitch.</p>"
        f'<ul class="legend" aria-label="Marks of errors">{legend}</ul>'
        f'<div class="prompts">{"".join(cards)}</div></section>'
    )
