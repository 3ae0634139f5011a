"""Checks that the dependencies have wheels for other systems, and those of `make test` for Linux.

    .venv/bin/python tools/resolve_elsewhere.py

uv resolves them from the index that pip is configured to use, and installs nothing.
"""

import os
import subprocess
import sys
from pathlib import Path

import install

PYPROJECT = Path(__file__).parents[1] / "pyproject.toml"
TARGETS = [  # an extra, uv's name of a platform, and a version of Python
    ("all", "aarch64-apple-darwin", "3.14"),
    ("all", "aarch64-manylinux_2_28", "3.14"),
    ("all", "x86_64-pc-windows-msvc", "3.14"),
    ("all", "x86_64-manylinux_2_28", "3.15"),
    ("first-tier", "x86_64-manylinux_2_28", "3.14"),
]
# The two exceptions are pure Python, and published as sources only.
WHEELS_ONLY = ["--only-binary=:all:", "--no-binary=docopt", "--no-binary=promise"]


def main() -> int:
    """Resolves for each target; returns 1 if any has no solution, which uv then explains."""
    command = [sys.executable, "-m", "uv", "pip", "compile", "--quiet", "--no-python-downloads"]
    command += [os.fspath(PYPROJECT), *WHEELS_ONLY]
    command += install.configured(install.find_pip())
    environment = os.environ | {"MACOSX_DEPLOYMENT_TARGET": "15.0"}
    status = 0
    for extra, platform, python in TARGETS:
        target = [f"--extra={extra}", f"--python-platform={platform}", f"--python-version={python}"]
        resolves = install.run(*command, *target, env=environment, stdout=subprocess.DEVNULL)
        outcome = "resolves" if resolves else "FAILS"
        print(f"{extra} on {platform}, Python {python}: {outcome}", flush=True)
        if not resolves:
            status = 1
    return status


if __name__ == "__main__":
    sys.exit(main())
