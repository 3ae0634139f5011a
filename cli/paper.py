"""``gossamer paper``: list the ten papers, or test the claims of one."""

import dataclasses
import shlex
from pathlib import Path
from typing import Annotated, Literal

import tyro

from ..core import spellings
from ..core.files import own_files
from ..core.guards.texts import show
from ..papers import catalog
from ._parsing import parse

DESCRIPTION = """Test the claims of one of the ten implemented papers, and write a report with a
verdict on each claim.

Without an arXiv ID, lists the papers. By default, a quick version of the experiment runs on bundled
or generated data and takes a few minutes on two cores. Rerun the same command to resume an
interrupted experiment. Measurements are repeated if the code has changed.

examples:
  gossamer paper
  gossamer paper 2110.11199
  gossamer paper 2203.15176 --full --data an4.tsv
  gossamer paper 2110.11199 --scale medium --data recordings.tsv"""

_PAGE, _RECORD = "report.html", "result.json"
_SEEDS = range(1000)  # tests derive a key for each step from the seed, within 32 bits


@dataclasses.dataclass(frozen=True)
class _Arguments:
    number: tyro.conf.Positional[str | None] = None
    """The paper's arXiv ID."""
    full: bool = False
    """Run the full experiment, with more seeds and longer training runs. Takes up to a few
    hours."""
    scale: Literal["medium", "paper"] | None = None
    """Run a larger experiment, for a GPU or TPU, and first estimate its time. `paper` has the
    paper's network, batch size and workers. Not for the two physics papers."""
    pilot: bool = False
    """Run the pilot instead, which tunes the methods and estimates the full experiment's power on
    validation data."""
    data: str | None = None
    """Dataset to use instead of the bundled data. `gossamer paper` lists the kind of data that each
    paper accepts."""
    seed: int = 0
    """Random seed for the initial weights, batches and noise, from 0 to 999."""
    run: Annotated[Path, spellings.RUN_FOLDER] = Path("runs/papers")
    """Output folder for all papers' reports and their shared measurements."""
    overwrite: bool = False
    """Replace existing files even if gossamer did not write them, or if they were edited since."""


def main(words: list[str]) -> int:
    """Runs ``gossamer paper`` with the words after it; returns the exit status."""
    arguments = parse(_Arguments, words, "paper", DESCRIPTION)
    if arguments.number is None:
        if words:
            raise ValueError("name a paper by its number; `gossamer paper` lists them.")
        show(_list_papers())
        return 0
    paper = catalog.find(arguments.number)
    if arguments.run.exists() and not arguments.run.is_dir():
        raise ValueError(f"{arguments.run} is a file; give `--run` a folder for the pages.")
    if arguments.seed not in _SEEDS:
        raise ValueError(f"`--seed` must be from 0 to {_SEEDS[-1]}, got {arguments.seed}.")
    if arguments.full + arguments.pilot + bool(arguments.scale) > 1:
        raise ValueError("`--pilot`, `--full` and `--scale` are separate runs; pass one of them.")
    from ..papers import report  # after parsing, for quick help

    form = "pilot" if arguments.pilot else "full" if arguments.full else arguments.scale or ""
    plan = paper.load().FULL if arguments.full else paper.load().SHORT
    if arguments.scale:
        plan = report.find_scale(paper, arguments.scale)
    folder = folder_of(paper, arguments.run, form=form, seed=arguments.seed)
    outputs = [_RECORD] if arguments.pilot else [_PAGE, "figure.png", _RECORD]
    with own_files.protect([folder / name for name in outputs], overwrite=arguments.overwrite):
        show(f"arXiv:{paper.number}  {paper.subject}\n")
        if arguments.pilot:
            results = report.run_pilot(paper, arguments.data, folder, arguments.seed)
            summary = "\n".join(paper.load().describe_design(results))
        else:
            if arguments.scale:
                show(report.estimate_time(paper, plan))
            command = shlex.join(["gossamer", "paper", *words])
            results = report.run(paper, plan, arguments.data, folder, command, arguments.seed)
            summary = report.for_terminal(paper, plan, results)
    show(summary)
    show(f"Report: {folder / outputs[0]}")
    return 0


def folder_of(
    paper: catalog.Paper, run: Path = _Arguments.run, *, form: str = "", seed: int = 0
) -> Path:
    """Returns the folder of a paper's results; `form` is "full", "pilot", a scale, or empty."""
    name = f"{paper.number}-{form}" if form else paper.number
    return run / (f"{name}-seed-{seed}" if seed else name)


def _list_papers() -> str:
    """Returns the papers in groups that take the same kind of data."""
    groups = []
    for kind in dict.fromkeys(paper.data for paper in catalog.PAPERS):
        lines = [f"{x.number}  {x.subject}" for x in catalog.PAPERS if x.data == kind]
        groups.append("\n".join(lines + [f"{'':12}--data: {kind}"] * bool(kind)))
    return "\n\n".join([*groups, "`gossamer paper NUMBER` tests the claims of one."])
