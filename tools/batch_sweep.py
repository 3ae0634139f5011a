"""Continues the gossip papers' sweep over batch sizes, whose trials are stored in the manual.

    python tools/batch_sweep.py an4.tsv                 makes all missing trials
    python tools/batch_sweep.py an4.tsv --minutes 30    begins none after 30 CPU minutes

An interruption loses only the trial in progress. The design is in
papers/learners/batch_sweep_trials.py.
"""

import argparse
import math
import time
from pathlib import Path

from gossamer.papers import origin
from gossamer.papers.learners import batch_sweep_trials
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


def main() -> None:
    """Continues the sweep."""
    parser = argparse.ArgumentParser(description="Continues the sweep over batch sizes.")
    parser.add_argument("data", help="the manifest of AN4")
    parser.add_argument("--minutes", type=float, default=math.inf, help="of CPU time to spend")
    arguments = parser.parse_args()
    continue_sweep(arguments.data, arguments.minutes)


if __name__ == "__main__":
    main()
