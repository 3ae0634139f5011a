"""The recognizer that is used if none is named; without NumPy, for quick help."""

import contextlib
import os
from collections.abc import Iterator
from pathlib import Path

from ...core.files import whole_file
from .hybrid_folder import ENGLISH

PARAKEET = "parakeet"


def find_file() -> Path:
    """Finds the file with the user's choice: in ``$XDG_CONFIG_HOME``, else in ``~/.config``."""
    config_home = os.path.expanduser(os.environ.get("XDG_CONFIG_HOME", ""))
    is_valid = os.path.isabs(config_home)  # the XDG specification ignores a relative path
    folder = Path(config_home if is_valid else os.path.expanduser("~/.config"))
    return folder / "gossamer" / "default-model.txt"


def read() -> str | None:
    """Reads ``$GOSSAMER_MODEL``, or else the stored choice; None if the user has chosen none.

    Raises:
        ValueError: if the stored model is a path that is gone.
    """
    if named := os.environ.get("GOSSAMER_MODEL"):
        return named
    if not os.path.isfile(path := find_file()):
        return None
    # An editor may have added UTF-8's byte order mark.
    stored = os.fsdecode(path.read_bytes().removeprefix(b"\xef\xbb\xbf")).strip()
    if os.path.isabs(stored) and not os.path.exists(stored):
        raise ValueError(
            f"your default model {stored} is gone; choose another, as by `gossamer transcribe "
            "--model english --set-default`."
        )
    return stored or None


def write(model: str | Path) -> Path:
    """Stores a model as the default, and returns the file that holds it."""
    path = find_file()
    path.parent.mkdir(parents=True, exist_ok=True)
    stored = os.path.abspath(model) if os.path.exists(model) else model  # for any working folder
    whole_file.write_bytes(path, os.fsencode(stored) + b"\n")
    return path


@contextlib.contextmanager
def naming_alternative(model: str | Path) -> Iterator[None]:
    """Adds to a failure to load Parakeet the suggestion to use the bundled English model.

    There is no automatic fallback, since that model turns other languages into English nonsense.
    """
    try:
        yield
    except ValueError as error:
        if model != PARAKEET:
            raise
        raise ValueError(
            f"Parakeet is not available. {error} For English speech, `--model {ENGLISH.name}` or "
            f'`load("{ENGLISH.name}")` needs no download, but makes many times more errors.'
        ) from None
