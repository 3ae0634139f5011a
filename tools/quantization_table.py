"""Adds the missing entries to the frozen table of what each release's `quantize` computes.

    python tools/quantization_table.py

Run it after adding an idiom to tests/released/quantization_idioms.py, or a release to `COMMITS`.
Each entry is computed by that release's own code from the git history, without native kernels.
Existing entries are never rewritten.

A value close to the boundary between two quantization levels may fall on either side, depending on
the processor. So each idiom gets a seed for which small perturbations change no release's entry.
"""

import io
import json
import os
import subprocess
import sys
import tarfile
import tempfile
from pathlib import Path
from typing import Any

ROOT = Path(__file__).parents[1]
RELEASED = ROOT / "tests" / "released"
COMMITS = {
    "0.5.0": "1e3923f",
    "0.6.0": "258cae4",
    "0.7.0": "2acf0b2",
    "0.8.0": "7dff9d4",
    "0.9.0": "766ff5f",
    "0.10.0": "9465031",
    "0.11.0": "8d788cc3",
    "0.12.0": "0e21e3cd",
}
TABLE = RELEASED / "quantization_table.jsonl"
PERTURBATION = 2e-6  # relative; about 30 times the rounding error of float32
NUM_PERTURBATIONS = 3  # each is applied with both signs
MAX_SEEDS = 20

Entry = dict[str, Any]


def import_idioms() -> Any:
    """Imports the idioms, and with them whichever gossamer comes first on the path."""
    sys.path.append(str(RELEASED))
    return __import__("quantization_idioms")


def print_stable_entries(release: str, seeds: dict[str, int]) -> None:
    """In a release's process, prints the entries that are stable under perturbations."""
    import jax
    import numpy as np

    idioms = import_idioms()
    assert idioms.gossamer.__version__.startswith(release), idioms.gossamer.__file__

    def perturb(arrays: Any, seed: int, size: float) -> Any:
        generator = np.random.default_rng(seed)
        return jax.tree.map(lambda x: x * (1 + size * generator.normal(size=x.shape)), arrays)

    for name, seed in seeds.items():
        arrays = idioms.draw_arrays(name, seed)
        entry = idioms.run(name, *arrays)
        perturbed = (
            idioms.run(name, *perturb(arrays, trial, size))
            for trial in range(NUM_PERTURBATIONS)
            for size in (PERTURBATION, -PERTURBATION)
        )
        if all(idioms.are_equal(entry, other) for other in perturbed):
            print(json.dumps({"idiom": name, "release": release, "seed": seed} | entry))


def compute_entries(release: str, seeds: dict[str, int]) -> list[Entry]:
    """Runs some idioms with the code of a release; returns the stable entries."""
    if not seeds:
        return []
    print(f"Release {release}: {len(seeds)} idioms", flush=True)
    sources = subprocess.check_output(
        ["git", "archive", COMMITS[release], "__init__.py", "__init__.pyi", "core"], cwd=ROOT
    )
    with tempfile.TemporaryDirectory() as folder:
        with tarfile.open(fileobj=io.BytesIO(sources)) as archive:
            archive.extractall(Path(folder, "gossamer"), filter="data")
        settings = {"PYTHONPATH": folder, "PYTHONWARNINGS": "ignore", "JAX_NUM_CPU_DEVICES": "2"}
        command = [sys.executable, __file__, release, json.dumps(seeds)]
        output = subprocess.check_output(command, env=os.environ | settings)
    return [json.loads(line) for line in output.splitlines()]


def main() -> None:
    """Completes the table."""
    entries = [json.loads(line) for line in TABLE.read_text(encoding="utf-8").splitlines()]
    names = list(import_idioms().IDIOMS)

    # A new release runs the known idioms with the seeds that they have.
    seeds = {entry["idiom"]: entry["seed"] for entry in entries}
    for release in COMMITS:
        done = {entry["idiom"] for entry in entries if entry["release"] == release}
        entries += compute_entries(release, {x: seeds[x] for x in seeds if x not in done})

    for seed in range(MAX_SEEDS):
        stable, found = [name for name in names if name not in seeds], []
        for release in COMMITS:
            of_release = compute_entries(release, dict.fromkeys(stable, seed))
            stable = [entry["idiom"] for entry in of_release]
            found += of_release
        entries += [entry for entry in found if entry["idiom"] in stable]
        seeds |= dict.fromkeys(stable, seed)

    entries.sort(key=lambda entry: names.index(entry["idiom"]))
    TABLE.write_text("".join(f"{json.dumps(entry)}\n" for entry in entries), encoding="utf-8")
    if missing := len(names) * len(COMMITS) - len(entries):
        sys.exit(f"{missing} entries are missing, since small perturbations change their outputs.")


if __name__ == "__main__":
    if sys.argv[1:]:
        print_stable_entries(sys.argv[1], json.loads(sys.argv[2]))
    else:
        main()
