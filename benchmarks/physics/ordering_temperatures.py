"""Compares ordering temperatures simulated from measured couplings with published values.

    git clone https://github.com/malaei/Magnetic_data
    python benchmarks/physics/ordering_temperatures.py Magnetic_data --materials CrI3 RbMnF3

Couplings come from neutron scattering; `T_MC` is a classical Monte Carlo simulation with ESpinS, of
10 x 10 x 10 cells or so, and `T_exp` is measured.  Prints a table in Markdown, row by row.

References:
    M. Alaei, Z. Mosleh, N. Rezaei, A. R. Oganov, "From Spin Waves to Monte Carlo Simulations:
        Compiling an Experimental Exchange Interaction Dataset for Magnetic Materials", 2025,
        arXiv:2504.15764.
"""

import argparse
import re
from pathlib import Path

import jax

from gossamer.benchmarks._harness import plain_errors
from gossamer.physics.spins import crystals

NUMBER = r"\|\s*([\d.]+)\s*"


def published(folder: Path) -> tuple[float, float]:
    """T_exp and T_MC, K."""
    text = (folder / "README.md").read_text(encoding="utf-8")
    # The table of the couplings stands above it.
    row = re.search(rf"^{NUMBER * 3}", text.partition("T<sub>exp</sub>")[2], re.MULTILINE)
    if row is None:
        raise ValueError(f"{folder / 'README.md'} has no row of temperatures.")
    return float(row[1]), float(row[2])


def main():
    parser = argparse.ArgumentParser(description="Ordering temperatures against published ones.")
    parser.add_argument("data", type=Path, help="a clone of malaei/Magnetic_data")
    parser.add_argument("--materials", nargs="+", required=True, help="folders of INS_SW_MC")
    parser.add_argument("--sites", type=int, default=100, help="see `transition_temperature`")
    parser.add_argument("--measurements", type=int, default=250)
    options = parser.parse_args()
    print("| | K | published, simulated | measured |\n|---|---|---|---|", flush=True)
    for name in options.materials:
        folder = options.data / "INS_SW_MC" / name
        files = [path for path in folder.glob("MC/*.mcin") if ".inp" not in path.name]
        if not files:
            raise ValueError(f"{folder / 'MC'} has no .mcin file.")
        measured, simulated = published(folder)
        transition = crystals.transition_temperature(
            crystals.read(files[0]),
            key=jax.random.key(0),
            sites=options.sites,
            measurements=options.measurements,
        )
        print(
            f"| {name} | {transition.temperature:.1f} +- {transition.error:.1f} | {simulated:g} | "
            f"{measured:g} |",
            flush=True,
        )


if __name__ == "__main__":
    plain_errors.run(main)
