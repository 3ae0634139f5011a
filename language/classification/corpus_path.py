"""Where a classifier's table lies: its run knows that, and the model that is passed on does not."""

import os
from pathlib import Path

from ...core.runs import data_paths, run_folder
from ..texts.data import CORPORA


def anonymize(corpus: str) -> str:
    """Returns what a model's file says of its corpus: a public name, and nothing of a table."""
    return corpus if corpus in CORPORA else ""


def find(run: Path) -> str:
    """Finds the absolute path of a run's table; empty if the folder is no run on a table."""
    try:
        corpus = run_folder.read_config(run).get("corpus")
    except (OSError, ValueError):
        return ""
    if not isinstance(corpus, str) or corpus in CORPORA:
        return ""
    return os.path.realpath(data_paths.find(corpus, run))
