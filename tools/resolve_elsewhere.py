"""Checks that the dependencies have wheels for systems on which CI does not run.

    .venv/bin/python tools/resolve_elsewhere.py

uv resolves them from the index that pip is configured to use, and installs nothing.
"""

import os
import subprocess
import sys
from pathlib import Path

import install

PYPROJECT = Path(__file__).parents[1] / "pyproject.toml"
SYSTEMS = [  # uv's name of a platform, and a version of Python
    ("aarch64-apple-darwin", "3.14"),
    ("aarch64-manylinux_2_28", "3.14"),
    ("x86_64-pc-windows-msvc", "3.14"),
    ("x86_64-manylinux_2_28", "3.15"),
]
# The two exceptions are pure Python, and published as sources only.
WHEELS_ONLY = ["--only-binary=:all:", "--no-binary=docopt", "--no-binary=promise"]


def main() -> int:
    """Resolves for each system; returns 1 if any has no solution, which uv then explains."""
    command = [sys.executable, "-m", "uv", "pip", "compile", "--quiet", "--no-python-downloads"]
    command += [os.fspath(PYPROJECT), "--extra=all", *WHEELS_ONLY]
    command += install.configured(install.find_pip())
    environment = os.environ | {"MACOSX_DEPLOYMENT_TARGET": "15.0"}
    status = 0
    for platform, python in SYSTEMS:
        system = [f"--python-platform={platform}", f"--python-version={python}"]
        resolves = install.run(*command, *system, env=environment, stdout=subprocess.DEVNULL)
        print(f"{platform}, Python {python}: {'resolves' if resolves else 'FAILS'}", flush=True)
        if not resolves:
            status = 1
    return status


if __name__ == "__main__":
    sys.exit(main())
