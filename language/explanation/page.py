"""Explanations as highlighted terminal output and as an HTML page.

The template is `explanation.html` beside this file.  All external text passes `html.escape`.
"""

import html
import itertools
import os
from collections.abc import Sequence
from pathlib import Path

from ...core.files import page, whole_file
from ...core.guards.texts import visible
from ..texts.tokens import split_words
from .evidence import Evidence, Scored
from .prediction import Explanation

CONTEXT = 3  # further spans of a training text to show
UNREAD = "Words that are struck out exceed the maximum input length: the model does not see them."
_BY_VARIANTS = (
    "over the length of that step (averaged over parameters near the final ones). The span that is "
    "marked in it is the one that speaks most for the text's own class and that the model ties "
    "most to the test span."
)
_BY_INDEX = (
    "over the length of that step; both are measured under the curvature of the training loss, "
    "from sketches of gradients. The span that is marked in it has the largest part of that score."
)


def show(explanation: Explanation, console) -> None:
    """Prints an explanation to a `rich.console.Console`."""
    from rich.text import Text

    def line(text: str, span: Scored, read: int | None, style: str) -> Text:
        def place(index: int) -> int:
            return len(visible(text[:index]))

        shown = Text(visible(text))
        shown.stylize(style, place(span.start), place(span.end))
        if read is not None:
            shown.stylize("dim strike", place(read))
        return shown

    classes = [visible(name) for name in explanation.classes]
    label = classes[explanation.label]
    share = 100 * explanation.probabilities[explanation.label]
    console.print(Text(f"{label} ({share:.1f}%)", style="bold"))
    console.print(line(explanation.text, explanation.span, explanation.read, "bold reverse"))
    console.out(
        f"Without the marked span the logit of {label} is {explanation.span.score:.2f} lower.",
        highlight=False,
    )
    for title, style, evidence in (
        ("Supporting training texts", "bold green", explanation.supporting),
        ("Opposing training texts", "bold red", explanation.opposing),
    ):
        console.print(Text(f"\n{title}", style="bold"))
        if not evidence:
            console.print("  none")
        for each in evidence:
            head = f"  {each.score:+9.3g}  {classes[each.text.label]:<12} "
            console.print(Text(head) + line(each.text.text, each.span, each.read, style))
    evidence = explanation.supporting + explanation.opposing
    if any(each.read is not None for each in (explanation, *evidence)):
        console.print(f"\n{UNREAD}")


def write_page(
    explanation: Explanation,
    path: str | os.PathLike[str],
    *,
    command: str,
    corpus: str,
    indexed: bool = False,
) -> None:
    """Writes the page atomically; see `render_page`."""
    text = render_page(explanation, command=command, corpus=corpus, indexed=indexed)
    whole_file.write_text(path, text)


def render_page(
    explanation: Explanation, *, command: str, corpus: str, indexed: bool = False
) -> str:
    """The page as text, with the command that made it; `indexed` if an `Explainer` did."""
    evidence = explanation.supporting + explanation.opposing
    strongest = max([abs(each.score) for each in evidence], default=1.0)
    label = explanation.classes[explanation.label]
    words = explanation.text[explanation.span.start : explanation.span.end]
    best = int(explanation.probabilities.argmax())
    return page.fill(
        Path(__file__).with_name("explanation.html"),
        label=html.escape(label),
        text=_mark(explanation.text, explanation.span, explanation.read, "test"),
        verdict=(
            f"The model says <strong>{html.escape(explanation.classes[best])}</strong> with "
            f"{100 * explanation.probabilities[best]:.1f}%. What speaks for "
            f"<strong>{html.escape(label)}</strong> most is "
            f"<q>{html.escape(words)}</q>: without it the logit changes by "
            f"{_signed(-explanation.span.score)}."
        ),
        probabilities=_probabilities(explanation),
        importances=_importances(explanation),
        supporting=_cards(explanation.supporting, explanation, strongest, "for"),
        opposing=_cards(explanation.opposing, explanation, strongest, "against"),
        unread=f"<li>{UNREAD}</li>"
        if any(each.read is not None for each in (explanation, *evidence))
        else "",
        method=_BY_INDEX if indexed else _BY_VARIANTS,
        total=f"{len(explanation.scores):,}",
        corpus=html.escape(corpus),
        command=html.escape(command),
    )


def _probabilities(explanation: Explanation) -> str:
    order = explanation.probabilities.argsort()[::-1]
    return page.definitions(
        {
            html.escape(
                explanation.classes[number]
            ): f"{100 * explanation.probabilities[number]:.1f}%"
            for number in order[:6]
        }
    )


def _importances(explanation: Explanation) -> str:
    rows = []
    for each in explanation.importances[:8]:
        words = html.escape(explanation.text[each.start : each.end])
        rows.append(f"<tr><td>{words}</td><td>{_signed(each.score)}</td></tr>")
    return "".join(rows)


def _cards(
    evidence: Sequence[Evidence], explanation: Explanation, strongest: float, side: str
) -> str:
    if not evidence:
        return '<p class="lead">None.</p>'
    cards, words = [], split_words(explanation.text)
    for each in evidence:
        share = round(100 * abs(each.score) / strongest)
        same = " &middot; word for word the same" if split_words(each.text.text) == words else ""
        others = ", ".join(
            f"<q>{html.escape(each.text.text[span.start : span.end])}</q> {_signed(span.score)}"
            for span in _apart(each)
        )
        cards.append(
            f'<article class="{side}"><p class="text">'
            f"{_mark(each.text.text, each.span, each.read, side)}</p>"
            f'<div class="bar"><span style="width:{share}%"></span></div><p class="why">'
            f'<span class="label">{html.escape(explanation.classes[each.text.label])}</span> '
            f"{_signed(each.score)}{same} &middot; marked span {_signed(each.span.score)}"
            f"{' &middot; also ' + others if others else ''}</p></article>"
        )
    return "".join(cards)


def _apart(evidence: Evidence) -> list[Scored]:
    """The next spans of a training text that matter and overlap none before them."""
    kept = [evidence.span]
    for span in evidence.spans:
        if span.score and all(span.end <= other.start or span.start >= other.end for other in kept):
            kept.append(span)
        if len(kept) > CONTEXT:
            break
    return kept[1:]


def _mark(text: str, span: Scored, read: int | None, side: str) -> str:
    """A text with its span marked, and its truncated end struck out."""
    read = len(text) if read is None else read
    ends = (0, span.start, span.end, read, len(text))
    before, inside, after, rest = (
        html.escape(text[start:end]) for start, end in itertools.pairwise(ends)
    )
    unread = f"<s>{rest}</s>" if rest else ""
    return f'{before}<mark class="{side}">{inside}</mark>{after}{unread}'


def _signed(value: float) -> str:
    """A signed number, as text for HTML."""
    return f"{value:+.3g}".replace("-", "&minus;")
