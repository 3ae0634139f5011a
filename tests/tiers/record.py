"""Runs tests, and records the processor time, the memory and the statements of each (on Linux).

    .venv/bin/python -m tests.tiers.record FOLDER [options of pytest]

A recording may be made in parts: each call adds to the folder, as long as the sources are the same.
"""

import json
import os
import subprocess
import sys
from pathlib import Path

from . import recorder, statements


def main(folder, *options):
    folder = Path(folder).absolute()
    bytecode = folder / "bytecode"
    flagged = statements.compile_package(bytecode)
    table = folder / "statements.json"
    if table.exists() and json.loads(table.read_text()) != flagged:
        sys.exit(f"{folder} holds a recording of other sources; name another folder.")
    table.write_text(json.dumps(flagged))
    (folder / "flags").write_bytes(bytes(len(flagged)))

    environment = os.environ | {
        "PYTHONPYCACHEPREFIX": str(bytecode),
        "PYTHONDONTWRITEBYTECODE": "",
        statements.FLAGS_VARIABLE: str(folder / "flags"),
        recorder.FOLDER_VARIABLE: str(folder),
    }
    command = [sys.executable, "-m", "pytest", "-p", recorder.__name__, *options]
    return subprocess.run(command, env=environment, cwd=statements.ROOT).returncode


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:]))
