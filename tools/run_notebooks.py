"""Runs notebooks, each in an empty folder, and stores their outputs in them.

    make .venv/.develop .venv/.docs
    PATH=$PWD/.venv/bin:$PATH python tools/run_notebooks.py notebooks/first_steps.ipynb

Do so before a release, for all but check.ipynb, whose outputs are those of the reader's device.
"""

import argparse
import tempfile
from pathlib import Path
from typing import Any

import nbclient  # pyright: ignore[reportMissingImports]
import nbformat  # pyright: ignore[reportMissingImports]


def is_progress(output: Any) -> bool:
    """Tells whether an output is of standard error, or a line of progress that rich has drawn."""
    html = output.get("data", {}).get("text/html", "")
    return output.get("name") == "stderr" or html.startswith('<pre style="white-space:pre;')


def store(notebook: Any, path: Path) -> None:
    """Writes a notebook with its results, but without progress and the path of the home folder."""
    for cell in notebook.cells:
        if cell.cell_type != "code":
            continue
        cell.outputs = [output for output in cell.outputs if not is_progress(output)]
        for output in cell.outputs:
            if output.output_type == "stream":
                output.text = output.text.replace(f"{Path.home()}/", "~/")
    nbformat.write(notebook, path)


def main() -> None:
    """Runs the notebooks of the command line; one that fails stays as it was."""
    parser = argparse.ArgumentParser(description="Stores fresh outputs in notebooks.")
    parser.add_argument("notebooks", nargs="+", type=Path)
    for path in parser.parse_args().notebooks:
        notebook = nbformat.read(path, as_version=4)
        with tempfile.TemporaryDirectory() as folder:
            nbclient.execute(notebook, cwd=folder, record_timing=False, coalesce_streams=True)
        store(notebook, path)


if __name__ == "__main__":
    main()
