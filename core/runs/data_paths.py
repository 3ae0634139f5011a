"""Where the data of a run lie, whatever the working folder.

A configuration holds paths as they were typed, so that the same command continues its run. What
they meant is noted beside it:

    data_paths.json    {"pairs.tsv": "/home/me/project/pairs.tsv"}

Runs up to release 0.5.0 have no such note, and that of a moved project is outdated. Their paths
are tried from the working folder, and then from each folder above the run. `data_digest` tells
whether what is found there are the run's data. A run that was copied together with its data takes
the copy of them.
"""

import filecmp
import json
import os
from pathlib import Path

from .. import processes
from ..files import whole_file

FILE = "data_paths.json"


def note(run: Path, *names: str | os.PathLike[str] | None) -> None:
    """Records in an open run folder where those of `names` lie that are files or folders."""
    paths = {os.fspath(x): os.path.realpath(x) for x in names if x and os.path.exists(x)}
    if paths and processes.is_first():
        whole_file.write_text(run / FILE, json.dumps(paths, indent=2) + "\n")


def find(
    name: str, run: str | os.PathLike[str], noted: str | None = None, *, is_model: bool = False
) -> str:
    """Finds a path of a run's configuration; `name` stays if it is right here, or nowhere.

    Args:
        name: the path as it was typed.
        run: the run folder, or the file of its model.
        noted: the absolute path, if the model has kept it; by default what `note` recorded.
        is_model: whether it names a model, which unlike data may be another run.
    """
    exists = os.path.exists if is_model else may_be_data
    above_run = [str(folder / name) for folder in Path(run).resolve().parents]
    noted = noted or _read_note(Path(run)).get(name)
    copied = _list_copies(Path(noted), Path(run).resolve()) if noted else []
    candidates = [*copied, noted, name, *above_run]
    found = next((os.path.realpath(x) for x in candidates if x and exists(x)), name)
    return name if found == os.path.realpath(name) else found


def tell_apart(name: str, run: str | os.PathLike[str], found: str) -> str | None:
    """Words a remark if the data that `find` has `found` are not those of that name by the run."""
    if Path(name).name in ("", ".."):  # which every folder has
        return None
    above_run = (folder / name for folder in Path(run).resolve().parents)
    nearby = [os.path.realpath(path) for path in above_run if may_be_data(str(path))]
    if not nearby or os.path.realpath(found) in nearby:
        return None
    return f"The data of the run are {os.path.realpath(found)}, and not {nearby[0]}."


def may_be_data(path: str) -> bool:
    """Tells whether a path exists and is no run; runs/pets is often trained on pets."""
    return os.path.exists(path) and not os.path.exists(os.path.join(path, "versions.json"))


def _list_copies(noted: Path, run: Path) -> list[str]:
    """Lists where the `noted` data would be, if `run` was copied from a project that holds them."""
    config = (run if run.is_dir() else run.parent) / "config.json"
    mark = config if config.exists() else run  # the file by which the original is known
    return [
        str(project / noted.relative_to(original))
        for project in run.parents
        for original in noted.parents
        if _is_copy(mark, original / mark.relative_to(project))
    ]


def _is_copy(file: Path, original: Path) -> bool:
    try:
        is_other = file.resolve() != original.resolve()
        return is_other and filecmp.cmp(file, original, shallow=False)
    except OSError:
        return False


def _read_note(run: Path) -> dict[str, str]:
    try:
        return dict(json.loads((run / FILE).read_text(encoding="utf-8")))
    except (OSError, TypeError, ValueError):  # The other places are still tried.
        return {}
