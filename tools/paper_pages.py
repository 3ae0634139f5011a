"""Brings the results of the papers' full experiments into the manual.

    python tools/paper_pages.py 2110.11199 --run runs/papers    takes a new full run, and its pilot
    python tools/paper_pages.py 2110.11199                      judges the stored results anew

It rewrites two sections of the paper's page, its figure, the results in docs/papers/results, and
the figures and verdicts in papers/long_forms that a quick experiment prints beside its own.
The other sections and the table of docs/papers/index.md are not generated; a test holds that table
to these. After a change of what is measured, run the experiment again: judging anew is not enough.
"""

import argparse
import io
import json
import re
import textwrap
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Any

import PIL.Image

from gossamer.cli.paper import folder_of
from gossamer.core.files import page
from gossamer.papers import catalog, origin, report, wording

DOCS = Path(__file__).parents[1] / "docs"
WIDTH = 120  # of a line of the manual
COLORS = 64  # of a figure, which then takes a quarter of the room


def sections(paper: catalog.Paper) -> dict[str, str]:
    """Returns the generated sections of a paper's page by their headings, from stored results."""
    test, full = paper.load(), _read(_stored_path(paper, "full"))
    results = full["results"]
    comparison = [
        wording.markdown_table(wording.beside_paper(test.compare(results))),
        f"![Our results for arXiv:{paper.number}](../figures/{paper.number}.png)",
        textwrap.fill(test.CAPTION, WIDTH),
        *captioned(report.sizes_of(paper, test.FULL)),
    ]
    verdicts = [
        f"    {full['command']}",
        wording.as_markdown(test.judge(results)),
        _bullets(
            [f"{results['data']}.", *test.describe(results), origin.describe(full["origins"])]
        ),
        *captioned(report.tables_of(paper, results)),
    ]
    if (path := _stored_path(paper, "pilot")).exists():
        pilot = _read(path)
        design = [*test.describe_design(pilot["results"]), origin.describe(pilot["origins"])]
        verdicts += ["### Design", f"    {pilot['command']}", _bullets(design)]
    if changes := report.changed_rules_of(paper):
        verdicts += [f"### {report.CHANGED_RULES}", _bullets(changes)]
    parts = {report.COMPARISON: comparison, "Verdicts": verdicts}
    return {name: "\n\n".join([f"## {name}", *part, ""]) for name, part in parts.items()}


def long_form(paper: catalog.Paper, results: dict[str, Any]) -> str:
    """Returns the text of a paper's file in papers/long_forms."""
    stored = {
        "data": results["data"],
        "figures": {row.quantity: row.ours for row in paper.load().compare(results)},
        "verdicts": {claim.text: claim.verdict for claim in paper.load().judge(results)},
    }
    return json.dumps(stored, indent=1) + "\n"


def store(paper: catalog.Paper, run: Path, seed: int) -> None:
    """Copies the results of a folder's full run and pilot, or of one of them, into the manual."""
    forms = "full", "pilot"
    sources = {form: folder_of(paper, run, form=form, seed=seed) / "result.json" for form in forms}
    records = {form: _read(path) for form, path in sources.items() if path.exists()}
    if not records:
        raise SystemExit(f"{run} has no full run or pilot of {paper.number}; run one first.")
    for record in records.values():
        commits = [made_by["commit"] for made_by in record["origins"]]
        if not all(commit and not commit.endswith("-dirty") for commit in commits):
            raise SystemExit(f"no commit has the code behind {run}; run from a clean checkout.")
    for form, record in records.items():
        options = "".join(f" --{name} {record[name]}" for name in ("data", "seed") if record[name])
        stored = {
            "paper": paper.number,
            "command": f"gossamer paper {paper.number} --{form}{options}",
            "origins": record["origins"],
            "results": record["results"],
        }
        _stored_path(paper, form).write_text(json.dumps(stored) + "\n", encoding="utf-8")


def update(paper: catalog.Paper) -> None:
    """Judges the stored results, and writes all that shows them."""
    results = _read(_stored_path(paper, "full"))["results"]
    manual = DOCS / f"papers/{paper.number}.md"
    text = manual.read_text(encoding="utf-8")
    for heading, section in sections(paper).items():
        text = replace_section(text, heading, section)
    texts = {manual: text, report.LONG_FORMS / f"{paper.number}.json": long_form(paper, results)}
    save_figure(paper.load().draw(results), DOCS / f"figures/{paper.number}.png")
    for path, text in texts.items():
        path.write_text(text, encoding="utf-8")


def replace_section(text: str, heading: str, section: str) -> str:
    """Replaces a section of a page, with its heading; another section must follow it."""
    before, after = re.split(rf"(?ms)^## {heading}\n.*?(?=^## )", text)
    return before + section + after


def save_figure(figure: Any, path: Path) -> None:
    """Writes a figure of matplotlib as a small PNG file."""
    image = PIL.Image.open(io.BytesIO(page.to_png(figure))).convert("RGB")
    image.quantize(COLORS).save(path, optimize=True)


def _stored_path(paper: catalog.Paper, form: str) -> Path:
    name = paper.number if form == "full" else f"{paper.number}-{form}"
    return DOCS / f"papers/results/{name}.json"


def _read(path: Path) -> dict[str, Any]:
    return json.loads(path.read_text(encoding="utf-8"))


def captioned(tables: dict[str, list[list[str]]]) -> Iterator[str]:
    """Yields each caption and then its table, as paragraphs."""
    for caption, rows in tables.items():
        yield textwrap.fill(caption, WIDTH)
        yield wording.markdown_table(rows)


def _bullets(notes: Iterable[str]) -> str:
    options: dict[str, Any] = {"subsequent_indent": "  ", "break_on_hyphens": False}
    return "\n".join(textwrap.fill(f"- {note}", WIDTH, **options) for note in notes)


def main() -> None:
    """Updates the pages of the papers that the command line names."""
    parser = argparse.ArgumentParser(description="Writes the papers' verdicts into the manual.")
    parser.add_argument("papers", nargs="+", type=catalog.find, help="numbers on arXiv")
    parser.add_argument("--run", type=Path, help="the folder of `gossamer paper --full`")
    parser.add_argument("--seed", type=int, default=0, help="the seed of that run")
    arguments = parser.parse_args()
    for paper in arguments.papers:
        if arguments.run is not None:
            store(paper, arguments.run, arguments.seed)
        update(paper)


if __name__ == "__main__":
    main()
