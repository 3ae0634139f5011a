"""Brings the results of the papers' long forms into the manual.

    python tools/paper_pages.py runs/papers

Of each page in docs/papers it rewrites the section "Verdicts", the figure and the stored results.
The other sections and the README's table are written by hand; a test holds that table to these.
"""

import argparse
import io
import json
import re
import textwrap
from pathlib import Path

import PIL.Image

from gossamer.cli.paper import folder_of
from gossamer.core.files import page
from gossamer.papers import catalog, report

DOCS = Path(__file__).parents[1] / "docs"
WIDTH = 120  # of a line of the manual
COLORS = 64  # of a figure, which then takes a quarter of the room


def update(paper: catalog.Paper, results_file: Path) -> None:
    """Judges a paper's results anew, and writes its part of the manual."""
    test, results = paper.load(), json.loads(results_file.read_text(encoding="utf-8"))["results"]
    stored = json.dumps({"paper": paper.number, "results": results})
    (DOCS / f"papers/results/{paper.number}.json").write_text(stored + "\n", encoding="utf-8")
    figure = PIL.Image.open(io.BytesIO(page.to_png(test.draw(results)))).convert("RGB")
    figure.quantize(COLORS).save(DOCS / f"figures/{paper.number}.png", optimize=True)

    notes = [f"{results['data']}.", *test.describe(results)]
    bullets = (textwrap.fill(f"- {note}", WIDTH, subsequent_indent="  ") for note in notes)
    parts = (
        "## Verdicts",
        f"![{test.CAPTION}](../figures/{paper.number}.png)",
        report.as_markdown(test.judge(results)),
        "\n".join(bullets),
    )
    path = DOCS / f"papers/{paper.number}.md"
    before, after = re.split(r"(?ms)^## Verdicts\n.*?(?=^## )", path.read_text(encoding="utf-8"))
    path.write_text(before + "\n\n".join([*parts, after]), encoding="utf-8")


def main() -> None:
    """Updates the pages of all papers whose long form is in the folder."""
    parser = argparse.ArgumentParser(description="Writes the papers' verdicts into the manual.")
    parser.add_argument("run", type=Path, help="the folder of `gossamer paper`")
    run = parser.parse_args().run
    for paper in catalog.PAPERS:
        if (path := folder_of(paper, run, is_full=True) / "result.json").exists():
            update(paper, path)
            print(paper.number)


if __name__ == "__main__":
    main()
