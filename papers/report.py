"""Runs the test of a paper, and writes its page.

A folder of papers holds

    NUMBER/ or NUMBER-full/    report.html, figure.png, and result.json with results and verdicts
    NUMBER-seed-3/             the same of a run with another seed than 0
    trials/                    every measurement made so far, see `trials`
"""

import json
import sys
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any

from ..core.files import page, whole_file
from ..core.guards.texts import show
from . import wording
from .catalog import Paper
from .claims import Claim
from .trials import Trials

LONG_FORMS = Path(__file__).with_name("long_forms")  # the verdicts that the manual has
CHANGED_RULES = "Criteria changed after seeing results"

_INTERVALS = (
    "Values in parentheses are 95% confidence intervals over seeds, unless noted. A claim is shown "
    "if its entire interval meets the threshold, and a control (where the claim is false) does "
    "not. It is not shown if the interval rules out an effect of the claimed size. Otherwise the "
    "test is too small. We chose the criteria and thresholds where we know no published value."
)


def run(
    paper: Paper, plan: Any, data: str | None, folder: Path, command: str, seed: int = 0
) -> list[Claim]:
    """Runs a paper's test, and writes the results into `folder`.

    Only what the neighboring folder trials/ lacks is measured.
    """
    if data is not None and not paper.data:
        raise ValueError(f"the test of {paper.number} is a simulation; leave out `--data`.")
    if seed and not paper.is_random:
        raise ValueError(f"the test of {paper.number} draws nothing at random; leave out `--seed`.")
    trials = Trials(folder.parent / "trials", seed)
    if trials.are_outdated():
        show(f"Other code measured what is in {trials.folder}; measuring anew.", file=sys.stderr)
    results = paper.load().measure(plan, data, trials)
    return write(paper, results, folder, command, is_full=plan is paper.load().FULL, seed=seed)


def write(
    paper: Paper,
    results: dict[str, Any],
    folder: Path,
    command: str,
    *,
    is_full: bool = False,
    seed: int = 0,
) -> list[Claim]:
    """Judges results, and writes their page, figure and JSON file."""
    test = paper.load()
    claims = test.judge(results)
    form, long_form = _beside_long_form(paper, is_full)
    folder.mkdir(parents=True, exist_ok=True)
    png = page.write_figure(test.draw(results), folder / "figure")
    cards = [_card(claim, long_form) for claim in claims]
    tables = [
        [page.lead(caption), page.table(rows[0], rows[1:])]
        for caption, rows in tables_of(paper, results).items()
    ]
    sections = [
        page.section("The figure", page.lead(test.CAPTION), page.image(png, test.CAPTION)),
        page.section("The claims", page.lead(page.with_code(form)), page.lead(_INTERVALS), cards),
        page.section("The test", tables, page.bullets(map(page.with_code, test.describe(results)))),
    ]
    if changes := changed_rules_of(paper):
        sections.append(page.section(CHANGED_RULES, page.bullets(map(page.with_code, changes))))
    length = "long" if is_full else "short"
    text = page.render(
        *sections,
        title=f"arXiv:{paper.number}",
        topic=f"arXiv:{paper.number}, the {'full' if is_full else 'quick'} experiment",
        heading=paper.subject,
        verdict=wording.summarize(claims),
        overview=page.facts({"Data": results["data"]}),
        footer=page.command_line(command),
        style=Path(__file__).with_name("report.css"),
    )
    whole_file.write_text(folder / "report.html", text)
    record = {
        "paper": paper.number,
        "form": length,
        "seed": seed,
        "verdicts": wording.as_json(claims),
        "results": results,
    }
    whole_file.write_text(folder / "result.json", json.dumps(record) + "\n")
    return claims


def for_terminal(paper: Paper, claims: Sequence[Claim], *, is_full: bool) -> str:
    """Formats the verdicts of a run, beside those of the manual's long form."""
    form, long_form = _beside_long_form(paper, is_full)
    return wording.as_text(form, claims, long_form)


def tables_of(paper: Paper, results: dict[str, Any]) -> dict[str, list[list[str]]]:
    """Returns the tables of a paper's test by their captions, if it has any."""
    test = paper.load()
    return test.tabulate(results) if hasattr(test, "tabulate") else {}


def changed_rules_of(paper: Paper) -> Sequence[str]:
    """Returns a sentence for each rule that was changed after its results were seen."""
    return getattr(paper.load(), "CHANGED_RULES", ())


def _beside_long_form(paper: Paper, is_full: bool) -> tuple[str, dict[str, str]]:
    """Returns words on which form was run, and the manual's verdict for each claim's text."""
    stored = json.loads((LONG_FORMS / f"{paper.number}.json").read_text(encoding="utf-8"))
    form = "This is the quick experiment, which is less conclusive; `--full` runs the full one."
    if is_full:
        form = "This is the full experiment."
    origin = f'"Our full experiment" is the run reported in the manual ({stored["data"]}).'
    return f"{form} {origin}", stored["verdicts"]


def _name_of(function: Callable[..., Any]) -> str:
    """Returns the path by which a function is imported."""
    return f"{function.__module__}.{function.__name__}"


def _card(claim: Claim, long_form: Mapping[str, str]) -> page.Markup:
    details: list[page.Content] = []
    if claim.rule is not None:
        details.append(f"Shown if the interval is {claim.rule.describe()}. ")
    if claim.function is not None:
        details.append(page.with_code(f"Implemented by `{_name_of(claim.function)}`."))
    return page.markup(
        '<article class="claim"><p class="mark {}">{}</p><div><h3>({}) {}</h3>{}'
        '<p class="details">{}</p></div></article>\n',
        claim.verdict.name.lower(),
        claim.verdict,
        claim.letter,
        claim.text,
        [page.markup("<p>{}.</p>", x) for x in (claim.result, *wording.remarks(claim, long_form))],
        details,
    )
