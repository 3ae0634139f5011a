"""One prompt in the report: spectrogram, audio and recognized text.

Over the spectrogram the page shows when the transducer emitted its labels: label y_u is placed at
the frame t at which the path through the alignment lattice steps from u - 1 to u (Graves, Sequence
Transduction with Recurrent Neural Networks, 2012, arXiv:1211.3711). Words are laid out in lanes so
that none overlap. Beneath, reference and hypothesis are aligned word by word; errors are marked by
color, a symbol, strike-through or underline, and text for screen readers.
"""

import io
import math
from collections.abc import Sequence

import numpy as np

from ....core.files import page
from ....core.guards import extras
from ...scoring import word_error
from ...transcript import join_characters
from . import figures, summary

with extras.needed("speech"):
    import soundfile

_FRAMES_PER_SECOND = 100
_PIXELS_PER_SECOND = 150  # least width of a spectrogram; a narrower screen scrolls
_LETTER_PIXELS = 7.3  # width of a letter in the 12 px monospaced face of the words
_LANE_PIXELS = 18
_MAX_LANES = 5

# Kind of error -> style class of the page, sign, and name.
ERROR_MARKS = {
    "S": ("sub", "≠", "substituted"),
    "D": ("del", "\N{MINUS SIGN}", "deleted"),
    "I": ("ins", "+", "inserted"),
}


def render_prompt(prompt: summary.PromptResult, before: str | None = None) -> str:
    """Renders one recording of the report as a self-contained HTML `<article>`.

    It has the error count, the spectrogram, an audio player, and the hypothesis aligned with its
    reference. `before`, the hypothesis before an adaptation, is aligned above that if given.
    """
    columns = word_error.align(prompt.reference, prompt.hypothesis)
    errors, words = summary.count_errors(columns)
    rate = f", word error rate {summary.format_percent(errors / words)}" if words else ""
    seconds = len(prompt.log_mel) / _FRAMES_PER_SECOND
    if before is None:
        texts = _render_alignment(columns, "recognized")
    else:
        earlier = word_error.align(prompt.reference, before)
        texts = [_render_alignment(earlier, "before"), _render_alignment(columns, "after")]
    head = page.markup(
        '<div class="prompt-head"><h3>{}</h3><p><strong>{}</strong>{}</p></div>',
        prompt.name,
        summary.describe_errors(columns),
        rate,
    )
    player = page.markup(
        '<audio controls preload="metadata" aria-label="Recording {}" src="{}"></audio>',
        prompt.name,
        page.to_url(_encode_wav(prompt), "audio/wav"),
    )
    return page.markup(
        '<article class="card prompt" data-seconds="{:.2f}">{}</article>',
        seconds,
        [head, _render_spectrogram(prompt, seconds), player, texts],
    )


def place_words(
    labels: Sequence[tuple[str, float]], *, seconds: float, width: float
) -> list[tuple[str, float, int]]:
    """Finds for each emitted word a lane in which it covers none of its neighbors.

    Args:
        labels: Characters with their times in seconds, in order; a space ends a word.
        seconds: Duration of the recording.
        width: Pixels from its beginning to its end.

    Returns:
        Triples of a word, the time of its first character in seconds, and its lane, 0 the lowest.
        A word that finds no free lane takes the one that frees first.
    """
    ends = [-math.inf] * _MAX_LANES  # the pixel up to which each lane is taken
    placed = []
    for word, time, _ in join_characters(labels):
        extent = (len(word) + 1.5) * _LETTER_PIXELS
        start = min(time / seconds * width, width - extent)
        free = [lane for lane, end in enumerate(ends) if end <= start]
        lane = free[0] if free else int(np.argmin(ends))
        ends[lane] = start + extent
        placed.append((word, time, lane))
    return placed


def _render_spectrogram(prompt: summary.PromptResult, seconds: float) -> page.Markup:
    """Renders the spectrogram, with the words above it and the characters and a time axis beneath.

    Returns HTML with the image embedded in a light and a dark version. `seconds` is the recording's
    duration; everything is placed in percent of it, so it stretches with the page.
    """
    light, dark = (
        page.to_url(figures.draw_spectrogram(prompt.log_mel, dark=dark)) for dark in (False, True)
    )
    width = max(280.0, seconds * _PIXELS_PER_SECOND)
    # Words that would overlap are stacked in lanes; a stem leads from each down to its time.
    words = place_words(prompt.labels, seconds=seconds, width=width)
    num_lanes = 1 + max((lane for _, _, lane in words), default=0)

    def percent(time: float) -> str:
        return f"{100.0 * min(max(time / seconds, 0.0), 1.0):.2f}%"

    # CSS's min() keeps a late word from running over the right edge.
    word_labels = "".join(
        f'<span style="left:min({percent(time)},calc(100% - {len(word) + 1}ch));'
        f'bottom:{lane * _LANE_PIXELS}px">{page.escape(word)}</span>'
        for word, time, lane in words
    )
    stems = "".join(
        f'<i style="left:{percent(time)};height:{(lane + 1) * _LANE_PIXELS}px"></i>'
        for _, time, lane in words
    )
    word_lines = "".join(f'<i style="left:{percent(time)}"></i>' for _, time, _ in words)
    character_ticks = "".join(
        f'<i style="left:{percent(time)}" title="{page.escape(label)} at {time:.2f} s"></i>'
        for label, time in prompt.labels
    )
    spacing = next(step for step in (0.5, 1.0, 2.0, 5.0, 10.0, math.inf) if seconds / step <= 20)
    axis_seconds = np.arange(0.0, seconds - 0.1, spacing) if math.isfinite(spacing) else [0.0]
    axis = "".join(f'<span style="left:{percent(mark)}">{mark:g} s</span>' for mark in axis_seconds)
    # Screen readers get the words and their times as the image's label.
    spoken = ", ".join(f"{word} at {time:.2f} seconds" for word, time, _ in words) or "none"
    label = page.escape(
        f"Log-mel spectrogram of {prompt.name}, {seconds:.1f} seconds. Emitted words: {spoken}."
    )
    return page.Markup(
        f'<div class="track" tabindex="0" role="group" aria-label="Spectrogram">'
        f'<div class="canvas" role="img" aria-label="{label}" style="min-width:{width:.0f}px">'
        f'<div class="words" style="height:{num_lanes * _LANE_PIXELS}px">{word_labels}{stems}</div>'
        '<div class="mel"><picture>'
        f'<source media="(prefers-color-scheme: dark)" srcset="{dark}">'
        f'<img src="{light}" alt=""></picture>{word_lines}</div>'
        f'<div class="marks">{character_ticks}</div><div class="axis">{axis}</div>'
        '<div class="playhead"></div></div></div>'
    )


def _render_alignment(columns: Sequence[word_error.Column], title: str) -> page.Markup:
    """Renders reference over hypothesis, word by word; `title` names the row of the hypothesis."""
    items = []
    for reference, hypothesis in columns:
        kind = summary.classify(reference, hypothesis)
        above = _render_word("ref", reference, kind if kind == "D" else "")
        below = _render_word("hyp", hypothesis, kind)
        items.append(page.markup("<li>{}{}</li>", above, below))
    return page.markup(
        '<ol class="alignment"><li class="row-names"><span>reference</span><span>{}</span></li>{}'
        "</ol>",
        title,
        items,
    )


def _render_word(row: str, word: str | None, kind: str) -> page.Markup:
    """Renders a word with the mark of its kind of error, if any, or the gap in place of one."""
    if word is None:
        return page.Markup('<span class="gap"><span class="unseen">nothing</span></span>')
    if not kind:
        return page.markup('<span class="{}">{}</span>', row, word)
    return page.markup(
        '<span class="{} mark {}"><b aria-hidden="true">{}</b><span class="unseen">{}: </span>{}'
        "</span>",
        row,
        *ERROR_MARKS[kind],
        word,
    )


def _encode_wav(prompt: summary.PromptResult) -> bytes:
    """Encodes the prompt's audio as the bytes of a 16-bit WAV file, clipped to full scale."""
    buffer = io.BytesIO()
    waveform = np.clip(np.asarray(prompt.waveform, np.float32), -1.0, 1.0)
    soundfile.write(buffer, waveform, prompt.sample_rate, format="WAV", subtype="PCM_16")
    return buffer.getvalue()
