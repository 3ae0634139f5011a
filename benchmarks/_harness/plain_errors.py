"""The end of a script that was given what is not there: one line with the remedy, no traceback."""

import os
from collections.abc import Callable


def run(main: Callable[[], object]) -> None:
    """Calls a script; GOSSAMER_DEBUG=1 shows the traceback behind an error.

    Raises:
        SystemExit: with the message of a ValueError, or the name of a missing file.
    """
    try:
        main()
    except (ValueError, FileNotFoundError) as error:
        if os.environ.get("GOSSAMER_DEBUG"):
            raise
        if isinstance(error, FileNotFoundError) and error.filename:
            raise SystemExit(f"{error.filename}: no such file; check the path.") from error
        raise SystemExit(str(error)) from error
