"""The HTML report of a training run.

Style, script, figures and audio are embedded, so the file can be mailed or kept with a paper. The
page adapts to light or dark mode and to the screen width.
"""

import itertools
import json
import os
from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path
from typing import Any

from ....core.files import page, whole_file
from . import figures, prompt_card, summary

VALIDATED = " Beneath it the word error rate on the validation prompts."
# What the second figure shows, by the metrics that a run has.
RATES = {
    "consensus_distance": "How far the learners' weights lie from their mean.",
    "learning_rate": "The learning rate.",
    "effective_learning_rate": "The effective one is how far the mean moves along the gradient.",
}
_RUN_AGAIN = """The command writes a run folder with this page, the metrics and the checkpoints. The
guide is in the folder docs of the repository."""
# While a recording plays, a line moves over its spectrogram, which scrolls along.
_MOVE_PLAYHEADS = """
for (const card of document.querySelectorAll(".prompt")) {
  const audio = card.querySelector("audio"), head = card.querySelector(".playhead");
  const track = card.querySelector(".track"), canvas = card.querySelector(".canvas");
  const draw = () => {
    const part = audio.currentTime / Number(card.dataset.seconds);
    head.style.left = 100 * part + "%";
    track.scrollLeft = part * canvas.offsetWidth - track.clientWidth / 2;
    head.style.opacity = audio.currentTime > 0 && !audio.ended ? 1 : 0;
    if (!audio.paused) requestAnimationFrame(draw);
  };
  for (const event of ["play", "seeked", "ended"]) audio.addEventListener(event, draw);
}
"""


def write_report(
    path: str | os.PathLike[str],
    run: summary.RunSummary,
    prompts: Sequence[summary.PromptResult],
    log: Sequence[Mapping[str, Any]],
    remarks: summary.Remarks = summary.NO_REMARKS,
) -> None:
    """Writes the report of a run as one self-contained HTML file, atomically.

    Args:
        path: Where to write; an earlier report there is replaced.
        run: The run's summary.
        prompts: Prompts to show and play, usually five.
        log: Lines of `metrics.jsonl`: mappings with `step` and any of `loss`, `validation/loss`,
            `validation/wer`, `consensus_distance`, `learning_rate`, `effective_learning_rate` and
            diagnostics of the learners; other keys are ignored.
        remarks: What the loss means, and what an adaptation changed.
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
    return page.render(
        page.section(
            "Result",
            page.lead(f"Corpus: {run.corpus}. Intervals are 95% bootstrap intervals over prompts."),
            _render_columns("Result, model and run", summary.list_facts(run, remarks.change)),
        ),
        _render_curves(log, remarks.loss),
        _render_prompts(prompts, remarks.before),
        _render_recipe(run) if run.command or run.config else "",
        title=run.title,
        topic="speech",
        heading=run.title,
        verdict=summary.state_verdict(run, remarks.change),
        overview=[_render_interval(run), _render_tiles(run)],
        footer=page.markup("<p>{}</p>", run.attribution) if run.attribution else "",
        style=Path(__file__).with_name("report.css"),
        script=_MOVE_PLAYHEADS,
    )


def _render_interval(run: summary.RunSummary) -> page.Markup:
    """Renders a bar from 0 to 100% (or more) that marks the word error rate and its interval."""
    errors = run.errors
    scale = max(1.0, errors.high)
    low, rate, high = (100.0 * value / scale for value in (errors.low, errors.rate, errors.high))
    return page.Markup(
        '<figure class="interval"><div class="rail" aria-hidden="true">'
        f'<span class="range" style="left:{low:.2f}%;width:{high - low:.2f}%"></span>'
        f'<span class="rate" style="left:{rate:.2f}%"></span></div>'
        "<figcaption><span>0%, every word right</span><span>word error rate and its 95% interval"
        f"</span><span>{100.0 * scale:.0f}%</span></figcaption></figure>"
    )


def _render_tiles(run: summary.RunSummary) -> page.Markup:
    """Renders the tiles at the top of a report: error rates, size and speed in large figures."""
    errors = run.errors
    interval = f"{summary.format_percent(errors.low)} to {summary.format_percent(errors.high)}"
    bits = 8.0 * run.num_bytes / max(run.num_parameters, 1)
    # Each tile is a label, a value, and a note in small print.
    tiles = [
        ("Word error rate", summary.format_percent(errors.rate), interval),
        (
            "Character error rate",
            summary.format_percent(errors.character_error_rate),
            "letters and spaces",
        ),
    ]
    if run.num_bytes:
        parameters = f"{run.num_parameters:,} parameters, {bits:.1f} bits each"
        tiles.append(("Size on disk", summary.format_bytes(run.num_bytes), parameters))
    if run.real_time_factor is not None:
        speed = f"{1.0 / max(run.real_time_factor, 1e-9):.3g} times as fast as speech"
        tiles.append(("Real-time factor", f"{run.real_time_factor:.3g}", speed))
    if (before := run.errors_before) is not None:
        interval = f"{summary.format_percent(before.low)} to {summary.format_percent(before.high)}"
        tiles.insert(0, ("Before adaptation", summary.format_percent(before.rate), interval))
    return page.facts(
        {label: page.markup("{}<small>{}</small>", value, note) for label, value, note in tiles}
    )


def _render_columns(caption: str, facts: Iterable[tuple[str, object]]) -> page.Markup:
    """Renders labels and values in columns side by side; only screen readers show the `caption`."""
    rows = [
        page.markup('<tr><th scope="row">{}</th><td>{}</td></tr>\n', label, str(value))
        for label, value in facts
    ]
    return page.markup(
        '<div class="columns"><table><caption class="unseen">{}</caption><tbody>\n{}</tbody>'
        "</table></div>",
        caption,
        rows,
    )


def _render_curves(log: Sequence[Mapping[str, Any]], loss: str) -> str:
    """Renders the section with the curves of `log`, or ""; `loss` says what the loss is."""
    # A figure is SVG text, or "" if the log has none of its metrics.
    captioned_figures = (
        (
            figures.draw_loss(log),
            (loss or "The training loss includes its auxiliary parts.")
            + " It is drawn as logged, faint, and as its running mean."
            + (VALIDATED if any("validation/wer" in line for line in log) else ""),
        ),
        (
            figures.draw_consensus(log),
            " ".join(note for name, note in RATES.items() if any(line.get(name) for line in log)),
        ),
        (
            figures.draw_diagnostics(log),
            "Training diagnostics, explained in docs/gossip.md and docs/compression.md.",
        ),
    )
    cards = [
        page.markup(
            '<figure class="card">{}<figcaption>{}</figcaption></figure>', page.Markup(svg), caption
        )
        for svg, caption in captioned_figures
        if svg
    ]
    if not cards:
        return ""
    return page.section(
        "Training",
        page.lead("From the metrics logged during training."),
        page.markup('<div class="figures">{}</div>', cards),
    )


def _render_prompts(prompts: Sequence[summary.PromptResult], before: Sequence[str]) -> str:
    """Renders the section that plays the prompts, or "".

    `before` are their hypotheses before adapting.
    """
    if not prompts:
        return ""
    order = ", first those whose transcript changed" if before else ""
    cards = itertools.starmap(prompt_card.render_prompt, itertools.zip_longest(prompts, before))
    legend = [
        page.markup('<li><span class="mark {}"><b>{}</b>{}</span></li>', *mark)
        for mark in prompt_card.ERROR_MARKS.values()
    ]
    return page.section(
        "Listen and compare",
        page.lead(
            f"Held-out recordings, drawn at random{order}. Each vertical line is a word, each tick "
            "a character, at the moment the recognizer emitted it; mel bands rise from low to high "
            "pitch."
        ),
        page.markup('<ul class="legend" aria-label="Marks of errors">{}</ul>', legend),
        page.markup('<div class="prompts">{}</div>', cards),
    )


def _render_recipe(run: summary.RunSummary) -> page.Markup:
    """Renders the section with the command, configuration and versions that repeat the run."""
    return page.section(
        "Run it again",
        page.lead(_RUN_AGAIN),
        page.markup(
            '<pre class="command" tabindex="0" aria-label="Command line"><code>{}</code></pre>\n'
            "<details><summary>Configuration</summary>\n"
            '<pre tabindex="0" aria-label="Configuration"><code>{}</code></pre></details>\n'
            "<details><summary>Versions</summary>\n{}</details>",
            run.command,
            json.dumps(run.config, indent=2, default=str, ensure_ascii=False),
            _render_columns("Versions", run.versions.items()),
        ),
    )
