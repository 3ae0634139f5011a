"""Finding a trained transducer by name (bundled ones), packed file or run folder."""

from collections.abc import Sequence
from pathlib import Path

from ...config import hybrid_folder, packed_recognizer
from ...config.packed_recognizer import PACKED as PACKED
from . import recognizer
from .recognizer import Recognizer


def find_recognizer(name: str, *, others: Sequence[str] = ()) -> Recognizer:
    """Loads a recognizer by bundled name, run folder or file.

    Args:
        name: of any of them.
        others: further bundled names that the caller handles, to list in the error message.

    Raises:
        ValueError: if there is none.
    """
    path = Path(name)
    if hybrid_folder.find(name) is not None:
        raise ValueError(
            f"{name}: a hybrid, where a transducer is needed, such as `prompts`; `gossamer "
            "evaluate`, `transcribe` and `align` take hybrids."
        )
    if path.is_dir():
        return read_run(path)
    if path.is_file():
        return recognizer.load(path)
    if name in recognizer.shipped():
        return recognizer.pretrained(name)
    raise ValueError(
        f"{name}: there is no such folder or file, and it is none of the bundled models "
        f"({', '.join([*recognizer.shipped(), *others])}); `gossamer train transducer PRESET --run "
        f"{name}` makes it."
    )


def read_run(folder: str | Path) -> Recognizer:
    """Loads the packed recognizer of a finished run; raises `ValueError` if there is none."""
    return recognizer.load(packed_recognizer.run_file(folder))
