"""Continues the gossip papers' sweep over batch sizes, whose trials are stored in the manual.

    python tools/batch_sweep.py an4.tsv                 makes all missing trials
    python tools/batch_sweep.py an4.tsv --minutes 30    begins none after 30 CPU minutes
    python tools/batch_sweep.py                         makes none

Each form then rewrites the results in docs/papers/batch_sweep.md, and their figure. An interruption
loses only the trial in progress. The design is in papers/learners/batch_sweep_trials.py.
"""

import argparse
import math
import textwrap
import time
from pathlib import Path

import paper_pages

from gossamer.papers import origin
from gossamer.papers.learners import batch_sweep, batch_sweep_trials
from gossamer.papers.recognizers import dblstm

DOCS = Path(__file__).parents[1] / "docs"
TRIALS = DOCS / "papers/results/batch_sweep"


def continue_sweep(manifest: str, minutes: float) -> None:
    """Makes missing trials, until none is left or the CPU time is spent."""
    commit = origin.of_this_process()["commit"]
    if not commit or commit.endswith("-dirty"):
        raise SystemExit("no commit has this code; commit your changes, and run this again.")
    deadline = time.process_time() + 60 * minutes
    while missing := batch_sweep_trials.list_missing(batch_sweep_trials.read(TRIALS)):
        if time.process_time() >= deadline:
            break
        print(f"{len(missing)} trials are missing; making {missing[0].file_name}", flush=True)
        batch_sweep_trials.measure(missing[0], dblstm.load(manifest), TRIALS)


def section(records: batch_sweep_trials.Records) -> str:
    """Returns the generated section of the page."""
    paragraphs = [
        "## Results",
        textwrap.fill(batch_sweep.describe(records), paper_pages.WIDTH),
        *paper_pages.captioned(batch_sweep.tabulate(records)),
        "![Held-out loss against batch size for each method](../figures/batch_sweep.png)",
        textwrap.fill(batch_sweep.CAPTION, paper_pages.WIDTH),
    ]
    return "\n\n".join([*paragraphs, ""])


def update_page() -> None:
    """Writes the stored trials into the page and its figure."""
    records, page = batch_sweep_trials.read(TRIALS), DOCS / "papers/batch_sweep.md"
    paper_pages.save_figure(batch_sweep.draw(records), DOCS / "figures/batch_sweep.png")
    text = page.read_text(encoding="utf-8")
    text = paper_pages.replace_section(text, "Results", section(records))
    page.write_text(text, encoding="utf-8")


def main() -> None:
    """Continues the sweep if the command line names its data, and updates its page."""
    parser = argparse.ArgumentParser(description="Continues the sweep over batch sizes.")
    parser.add_argument("data", nargs="?", help="the manifest of AN4")
    parser.add_argument("--minutes", type=float, default=math.inf, help="of CPU time to spend")
    arguments = parser.parse_args()
    if arguments.data is not None:
        try:
            continue_sweep(arguments.data, arguments.minutes)
        except (ValueError, FileNotFoundError) as error:
            raise SystemExit(str(error)) from error
    update_page()


if __name__ == "__main__":
    main()
