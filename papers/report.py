"""Runs the test of a paper, and writes its page.

A folder of papers holds

    NUMBER/ or NUMBER-full/    report.html, figure.png, and result.json with results and verdicts
    NUMBER-medium/             the same of a `--scale`
    NUMBER-pilot/              result.json of the pilot, from which the full plan was chosen
    NUMBER-seed-3/             the same of a run with another seed than 0
    trials/                    every measurement made so far, see `trials`
"""

import json
import sys
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any

import jax

from ..core.files import page, whole_file
from ..core.guards.texts import show
from . import origin, wording
from .catalog import Paper
from .claims import Claim
from .trials import Trials

LONG_FORMS = Path(__file__).with_name("long_forms")  # the figures and verdicts that the manual has
COMPARISON = "The paper and our results"
CHANGED_RULES = "Criteria changed after seeing results"

_INTERVALS = (
    "Values in parentheses are 95% confidence intervals over seeds, unless noted. A claim is shown "
    "if its interval meets the criterion. If the interval rules out an effect of the claimed size, "
    "the effect is smaller than claimed, or not shown if it may be absent. If the interval allows "
    "both the claimed effect and none, the test is too small. A claim is undecided if its control "
    "(a case where it is false) meets the threshold too. We chose the criteria and thresholds "
    "where we know no published value."
)


def run(
    paper: Paper, plan: Any, data: str | None, folder: Path, command: str, seed: int = 0
) -> dict[str, Any]:
    """Runs a paper's test, writes its page, figure and JSON file, and returns its results.

    Only what the neighboring folder trials/ lacks is measured.
    """
    trials = _open_trials(paper, data, folder, seed)
    results = paper.load().measure(plan, data, trials)
    form = _name_plan(paper, plan)
    folder.mkdir(parents=True, exist_ok=True)
    _write_record(
        paper, {"full": "long", "quick": "short"}.get(form, form), data, trials, results, folder
    )
    _write_page(paper, plan, results, trials.origins(), folder, command)
    return results


def find_scale(paper: Paper, scale: str) -> Any:
    """Returns the plan of a scale."""
    if not hasattr(paper.load(), "SCALES"):
        raise ValueError(f"the test of {paper.number} has no `--scale`; its largest is `--full`.")
    return paper.load().SCALES[scale]


def estimate_time(paper: Paper, plan: Any) -> str:
    """Says how long a scale trains on this machine."""
    hours = paper.load().estimate_seconds(plan) / 3600
    return (
        f"Training takes about {hours:,.1f} hours on one {jax.devices()[0].device_kind}, by the "
        "time of one gradient. Compilation and scoring come on top."
    )


def run_pilot(paper: Paper, data: str | None, folder: Path, seed: int = 0) -> dict[str, Any]:
    """Runs a paper's pilot, writes its JSON file into `folder`, and returns its results."""
    if not hasattr(paper.load(), "pilot"):
        raise ValueError(f"the test of {paper.number} has no pilot; leave out `--pilot`.")
    trials = _open_trials(paper, data, folder, seed)
    results = paper.load().pilot(data, trials)
    folder.mkdir(parents=True, exist_ok=True)
    _write_record(paper, "pilot", data, trials, results, folder)
    return results


def _open_trials(paper: Paper, data: str | None, folder: Path, seed: int) -> Trials:
    """Checks that the test has a use for `data` and `seed`, and returns the run's trials."""
    if data is not None and not paper.data:
        raise ValueError(f"the test of {paper.number} is a simulation; leave out `--data`.")
    if seed and not paper.is_random:
        raise ValueError(f"the test of {paper.number} draws nothing at random; leave out `--seed`.")
    origin.of_this_process()  # now, since the checkout may change while the test runs
    trials = Trials(folder.parent / "trials", seed)
    if trials.are_outdated():
        show(f"Other code measured what is in {trials.folder}; measuring anew.", file=sys.stderr)
    return trials


def _write_record(
    paper: Paper, form: str, data: str | None, trials: Trials, results: dict[str, Any], folder: Path
) -> None:
    """Writes result.json, which names the data without its path, so that it can be published."""
    record = {
        "paper": paper.number,
        "form": form,
        "data": data and Path(data).absolute().name,
        "seed": trials.seed,
        "origins": trials.origins(),
        "results": results,
    }
    if form != "pilot":
        record["verdicts"] = wording.as_json(paper.load().judge(results))
    whole_file.write_text(folder / "result.json", json.dumps(record) + "\n")


def _write_page(
    paper: Paper,
    plan: Any,
    results: dict[str, Any],
    origins: Sequence[origin.Origin],
    folder: Path,
    command: str,
) -> None:
    """Judges results, and writes their page and figure."""
    test = paper.load()
    claims, name = test.judge(results), _name_plan(paper, plan)
    long_form = _read_long_form(paper)
    header, *rows = wording.beside_paper(test.compare(results), long_form["figures"])
    form = _describe_form(long_form, name)
    png = page.write_figure(test.draw(results), folder / "figure")
    cards = [_card(claim, long_form["verdicts"]) for claim in claims]
    tables = [
        [page.lead(caption), page.table(table[0], table[1:])]
        for caption, table in (sizes_of(paper, plan) | tables_of(paper, results)).items()
    ]
    figure = [page.image(png, test.CAPTION), page.lead(test.CAPTION)]
    notes = [*test.describe(results), origin.describe(origins)]
    sections = [
        page.section(COMPARISON, page.lead(page.with_code(form)), page.table(header, rows), figure),
        page.section("The claims", page.lead(_INTERVALS), cards),
        page.section("The test", tables, page.bullets(map(page.with_code, notes))),
    ]
    if changes := changed_rules_of(paper):
        sections.append(page.section(CHANGED_RULES, page.bullets(map(page.with_code, changes))))
    text = page.render(
        *sections,
        title=f"arXiv:{paper.number}",
        topic=f"arXiv:{paper.number}, the {name} experiment",
        heading=paper.subject,
        verdict=wording.summarize(claims),
        overview=page.facts({"Data": results["data"]}),
        footer=page.command_line(command),
        style=Path(__file__).with_name("report.css"),
    )
    whole_file.write_text(folder / "report.html", text)


def for_terminal(paper: Paper, plan: Any, results: dict[str, Any]) -> str:
    """Formats the main figures of a run, beside those of the paper and of the manual."""
    long_form = _read_long_form(paper)
    table = wording.beside_paper(paper.load().compare(results), long_form["figures"])
    form = _describe_form(long_form, _name_plan(paper, plan))
    return wording.as_text(table, form, paper.load().judge(results))


def tables_of(paper: Paper, results: dict[str, Any]) -> dict[str, list[list[str]]]:
    """Returns the tables of a paper's test by their captions, if it has any."""
    test = paper.load()
    return test.tabulate(results) if hasattr(test, "tabulate") else {}


def sizes_of(paper: Paper, plan: Any) -> dict[str, list[list[str]]]:
    """Returns the table of a plan's sizes and the paper's by its caption, if the test trains."""
    test = paper.load()
    if not hasattr(test, "compare_sizes"):
        return {}
    return {"The size of the experiment:": wording.beside_paper(test.compare_sizes(plan))}


def changed_rules_of(paper: Paper) -> Sequence[str]:
    """Returns a sentence for each rule that was changed after its results were seen."""
    return getattr(paper.load(), "CHANGED_RULES", ())


def _read_long_form(paper: Paper) -> dict[str, Any]:
    """Returns the "data", the "figures" and the "verdicts" of the manual's full experiment."""
    return json.loads((LONG_FORMS / f"{paper.number}.json").read_text(encoding="utf-8"))


def _name_plan(paper: Paper, plan: Any) -> str:
    """Returns "full", the name of a scale, or "quick" for any other plan."""
    plans = {"full": paper.load().FULL} | getattr(paper.load(), "SCALES", {})
    return next((name for name, known in plans.items() if known is plan), "quick")


def _describe_form(long_form: dict[str, Any], name: str) -> str:
    """Says which experiment was run, and which one the manual reports."""
    quick = "This is the quick experiment, which is less conclusive; `--full` runs the full one."
    forms = {"quick": quick, "full": "This is the full experiment."}
    form = forms.get(name, f"This is the experiment of `--scale {name}`.")
    return f'{form} "Our full experiment" is the run reported in the manual ({long_form["data"]}).'


def _name_of(function: Callable[..., Any]) -> str:
    """Returns the path by which a function is imported."""
    return f"{function.__module__}.{function.__name__}"


def _card(claim: Claim, long_form: Mapping[str, str]) -> page.Markup:
    details: list[page.Content] = []
    if claim.rule is not None:
        details.append(f"{claim.criterion} ")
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
