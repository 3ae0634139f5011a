"""Prints the path of a Python of the first given version that this machine has; else fails.

    python tools/find_python.py 3.14 3.13

It looks on the path and among the installations of pyenv, and downloads nothing.
"""

import os
import shutil
import subprocess
import sys
from pathlib import Path


def find(version: str) -> str | None:
    """Returns a Python of a version such as "3.13" that can make environments."""
    pyenv = Path(os.environ.get("PYENV_ROOT") or Path.home() / ".pyenv")
    of_pyenv = sorted(pyenv.glob(f"versions/{version}.*/bin/python"))
    for python in filter(None, [shutil.which(f"python{version}"), *of_pyenv]):
        # pyenv's shims are on the path also for versions that it then refuses to start.
        trial = subprocess.run([python, "-c", "import ensurepip, venv"], capture_output=True)
        if trial.returncode == 0:
            return os.fspath(python)
    return None


if __name__ == "__main__":
    found = next(filter(None, map(find, sys.argv[1:])), None)
    if found is None:
        sys.exit(f"This machine has no Python {' or '.join(sys.argv[1:])}.")
    print(found)
