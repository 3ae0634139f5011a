"""Installs packages into the environment of the Python that runs this.

    .venv/bin/python tools/install.py -e '.[test]'

By uv, which resolves in seconds what takes pip minutes; where there is no uv for the machine, or it
fails, by pip.  uv ignores pip's configuration, so its index is passed on. An environment without
pip, which takes seconds to make less, gets it in passing: until then that of the Python that made
the environment serves.
"""

import ast
import importlib.util
import subprocess
import sys
from pathlib import Path
from typing import Any

# One that can install elsewhere, since version 22.3.
HAS_PIP = "import pip; assert [int(x) for x in pip.__version__.split('.')[:2]] >= [22, 3]"
PIP = "pip>=26"  # With a bound, since CI lets uv choose the lowest versions.
QUIET = ("--disable-pip-version-check", "--no-input")
UV = [sys.executable, "-m", "uv", "pip", "install", "--quiet", "--python", sys.executable]
SECTIONS = ("global", "install", ":env:")  # of pip's configuration; a later one wins
# Further indexes are left to pip: uv takes a version from the first one that has it, also where
# only the next one has the wheel for this machine.
SHARED = ("index-url", "constraint", "trusted-host", "cert")


def main(arguments: list[str]) -> int:
    """Installs what `arguments`, as of ``pip install``, name; returns the exit status."""
    pip = find_pip()
    if provide_uv(pip):
        print(f"Installing {' '.join(arguments)} ...", flush=True)
        if run(*UV, *configured(pip), PIP, *arguments):
            return 0
    print("Installing by pip, which may take some minutes ...", flush=True)
    return 0 if run(*pip, "install", PIP, *arguments) else 1


def provide_uv(pip: list[str]) -> bool:
    """Installs uv unless this environment has it; returns whether it is there now."""
    if importlib.util.find_spec("uv"):
        return True
    print("Installing uv, which installs the rest ...", flush=True)
    return run(*pip, "install", "--quiet", "--no-deps", "--no-compile", "uv")


def find_pip() -> list[str]:
    """The command of a pip that installs into this environment."""
    this_pip = [sys.executable, "-m", "pip", *QUIET]
    if importlib.util.find_spec("pip"):
        return this_pip
    maker = f"{sys.base_prefix}/bin/python{sys.version_info.major}.{sys.version_info.minor}"
    if Path(maker).exists() and run(maker, "-c", HAS_PIP, stderr=subprocess.DEVNULL):
        return [maker, "-m", "pip", *QUIET, "--python", sys.executable]
    run(sys.executable, "-m", "ensurepip")
    return this_pip


def run(*command: str, **options: Any) -> bool:
    """Whether a command succeeds."""
    return subprocess.run(command, check=False, **options).returncode == 0


def configured(pip: list[str]) -> list[str]:
    """The options that pip's configuration sets, of those that uv has by the same name."""
    listed = subprocess.run([*pip, "config", "list"], capture_output=True, text=True, check=True)
    settings: dict[str, list[str]] = {}
    for section in SECTIONS:
        for line in listed.stdout.splitlines():
            name, _, value = line.partition("=")
            if name.startswith(f"{section}."):
                settings[name.removeprefix(f"{section}.")] = ast.literal_eval(value).split()
    return [f"--{name}={value}" for name in SHARED for value in settings.get(name, ())]


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
