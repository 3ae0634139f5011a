"""Runs the test of a paper, and writes its page.

A folder of papers holds

    NUMBER/ or NUMBER-full/    report.html, figure.png, and result.json with results and verdicts
    trials/                    every measurement made so far, see `trials`
"""

import collections
import json
import textwrap
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

from ..core.files import page, whole_file
from .catalog import Paper
from .claims import Claim, Verdict
from .trials import Trials

_WIDTH = 96  # of a line in the terminal
_INTERVALS = (
    "Parentheses hold a 95% interval over seeds, unless the text says otherwise. A claim is shown "
    "if the whole interval meets its rule, and not shown if the interval rules out an effect of "
    "the claimed size. Otherwise the test is too small. Rules and bars are ours, where the "
    "abstract has no figure."
)


def run(paper: Paper, plan: Any, data: str | None, folder: Path, command: str) -> list[Claim]:
    """Runs a paper's test, and writes the results into `folder`.

    Only what the neighboring folder trials/ lacks is measured.
    """
    if data is not None and not paper.data:
        raise ValueError(f"the test of {paper.number} is a simulation; leave out `--data`.")
    results = paper.load().measure(plan, data, Trials(folder.parent / "trials"))
    return write(paper, results, folder, command)


def write(paper: Paper, results: dict[str, Any], folder: Path, command: str) -> list[Claim]:
    """Judges results, and writes their page, figure and JSON file."""
    test = paper.load()
    claims = test.judge(results)
    folder.mkdir(parents=True, exist_ok=True)
    png = page.write_figure(test.draw(results), folder / "figure")
    text = page.render(
        page.section("The figure", page.lead(test.CAPTION), page.image(png, test.CAPTION)),
        page.section("The claims", page.lead(_INTERVALS), [*map(_card, claims)]),
        page.section("The test", page.bullets(map(page.with_code, test.describe(results)))),
        title=f"arXiv:{paper.number}",
        topic=f"arXiv:{paper.number}",
        heading=paper.subject,
        verdict=summarize(claims),
        overview=page.facts({"Data": results["data"]}),
        footer=page.command_line(command),
        style=Path(__file__).with_name("report.css"),
    )
    whole_file.write_text(folder / "report.html", text)
    verdicts = [{"claim": x.text, "result": x.result, "verdict": x.verdict} for x in claims]
    record = {"paper": paper.number, "verdicts": verdicts, "results": results}
    whole_file.write_text(folder / "result.json", json.dumps(record) + "\n")
    return claims


def summarize(claims: Sequence[Claim]) -> str:
    """Says how many parts of the claims got each verdict."""
    counts = collections.Counter(claim.verdict for claim in claims)
    return " ".join(f"{x.capitalize()}: {counts[x]}." for x in Verdict if counts[x])


def as_text(claims: Sequence[Claim]) -> str:
    """Formats the verdicts for a terminal."""
    paragraphs = []
    for claim in claims:
        parts = f"({claim.letter}) {claim.text}", claim.result, f"-> {claim.verdict}"
        indents = "", "    ", "    "
        lines = (
            textwrap.fill(part, _WIDTH, initial_indent=indent, subsequent_indent="    ")
            for part, indent in zip(parts, indents, strict=True)
        )
        paragraphs.append("\n".join(lines))
    return "\n\n".join(paragraphs)


def as_markdown(claims: Sequence[Claim]) -> str:
    """Formats the verdicts as a table, for the manual."""
    lines = ["| Claim | Result | Shown if | Verdict |", "|---|---|---|---|"]
    for claim in claims:
        rule = claim.rule.describe() if claim.rule else ""
        cells = f"({claim.letter}) {claim.text}", claim.result, rule, f"**{claim.verdict}**"
        lines.append(f"| {' | '.join(cells)} |")
    return "\n".join(lines)


def _name_of(function: Callable[..., Any]) -> str:
    """Returns the path by which a function is imported."""
    return f"{function.__module__}.{function.__name__}"


def _card(claim: Claim) -> page.Markup:
    details: list[page.Content] = []
    if claim.rule is not None:
        details.append(f"Shown {claim.rule.describe()}. ")
    if claim.function is not None:
        details.append(page.with_code(f"Implemented by `{_name_of(claim.function)}`."))
    return page.markup(
        '<article class="claim"><p class="mark {}">{}</p><div><h3>({}) {}</h3><p>{}.</p>'
        '<p class="details">{}</p></div></article>\n',
        claim.verdict.name.lower(),
        claim.verdict,
        claim.letter,
        claim.text,
        claim.result,
        details,
    )
