"""Runs notebooks, each in an empty folder, and stores their outputs in them.

    make .venv/.develop .venv/.docs
    PATH=$PWD/.venv/bin:$PATH python tools/run_notebooks.py notebooks/first_steps.ipynb

Do so before a release, for all but check.ipynb, whose outputs are those of the reader's device.
"""

import argparse
import tempfile
from pathlib import Path

import nbclient  # pyright: ignore[reportMissingImports]
import nbformat  # pyright: ignore[reportMissingImports]


def main() -> None:
    """Runs the notebooks of the command line; one that fails stays as it was."""
    parser = argparse.ArgumentParser(description="Stores fresh outputs in notebooks.")
    parser.add_argument("notebooks", nargs="+", type=Path)
    for path in parser.parse_args().notebooks:
        notebook = nbformat.read(path, as_version=4)
        with tempfile.TemporaryDirectory() as folder:
            nbclient.execute(notebook, cwd=folder, record_timing=False, coalesce_streams=True)
        nbformat.write(notebook, path)


if __name__ == "__main__":
    main()
