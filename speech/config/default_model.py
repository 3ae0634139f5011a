"""The recognizer that the commands take if none is named; without NumPy, for quick help."""

import os
from pathlib import Path

from ...core.files import whole_file
from .hybrid_folder import ENGLISH


def find_file() -> Path:
    """Finds the file with the user's choice: in ``$XDG_CONFIG_HOME``, else in ``~/.config``."""
    of_all_programs = os.path.expanduser(os.environ.get("XDG_CONFIG_HOME", ""))
    is_valid = os.path.isabs(of_all_programs)  # the XDG specification ignores a relative path
    folder = Path(of_all_programs if is_valid else os.path.expanduser("~/.config"))
    return folder / "gossamer" / "default-model.txt"


def is_chosen() -> bool:
    """Tells whether the user has chosen a default, be it the bundled one."""
    return bool(os.environ.get("GOSSAMER_MODEL")) or os.path.isfile(find_file())


def read() -> str | None:
    """Reads ``$GOSSAMER_MODEL``, or else the stored choice; None stands for the bundled models.

    Raises:
        ValueError: if the stored model is a path that is gone.
    """
    if named := os.environ.get("GOSSAMER_MODEL"):
        return named
    if not os.path.isfile(path := find_file()):
        return None
    stored = os.fsdecode(path.read_bytes().removeprefix(b"\xef\xbb\xbf")).strip()
    if os.path.isabs(stored) and not os.path.exists(stored):
        raise ValueError(
            f"your default model {stored} is gone; choose another, as by `gossamer transcribe "
            "--model english --set-default`."
        )
    # With `english` the options choose among the bundled models, as if nothing were stored.
    return None if stored in ("", ENGLISH.name) else stored


def write(model: str | Path) -> Path:
    """Stores a model as the default, and returns the file that holds it."""
    path = find_file()
    path.parent.mkdir(parents=True, exist_ok=True)
    stored = os.path.abspath(model) if os.path.exists(model) else model  # for any working folder
    whole_file.write_bytes(path, os.fsencode(stored) + b"\n")
    return path
