"""``gossamer transition``: the ordering temperature of a magnet from a file of its couplings."""

import dataclasses
from pathlib import Path
from typing import Annotated

import tyro

from ..core._guards.texts import show
from .quantities import Energy

DESCRIPTION = """Find the temperature at which a magnet orders, by Monte Carlo simulation.

FILE holds its couplings: exchange.out of TB2J, a unit cell file of VAMPIRE, a parameter file of
mcsolver, or a .mcin file of ESpinS. The order (ferro-, antiferromagnetic or spiral) is detected.

examples:
  gossamer transition TB2J_results/exchange.out --axis 0.3
  gossamer transition vampire.UCF --materials vampire.mat"""


@dataclasses.dataclass(frozen=True)
class Arguments:
    """What to simulate."""

    file: tyro.conf.Positional[Path]
    """File of couplings."""
    materials: Path | None = None
    """Material file of VAMPIRE, with anisotropies."""
    axis: Energy = 0.0
    """Easy-axis anisotropy along z in meV, added to each site; negative for an easy plane. A
    monolayer needs one to order."""
    sites: int = 200
    """Minimum spins in the smaller of two supercells; the other is twice as long and wide."""
    measurements: int = 600
    """Measurements at each temperature; more for smaller errors."""
    replicas: int = 4
    """Independent simulations at each temperature."""
    seed: Annotated[int, tyro.conf.arg(help_behavior_hint="")] = 0
    """Random seed."""


def main(words: list[str]) -> int:
    """Runs the command; see the module."""
    arguments = tyro.cli(Arguments, prog="gossamer transition", description=DESCRIPTION, args=words)
    import jax
    import numpy as np
    from rich.console import Console

    from ..physics.spins import crystals

    crystal = crystals.read(arguments.file, materials=arguments.materials)
    easy = np.diag([0.0, 0.0, arguments.axis])
    crystal = dataclasses.replace(crystal, anisotropy=crystal.anisotropy + easy)
    show(f"{len(crystal.positions)} sites, H = - sum_<ij> S J S', unit spins, each pair once")
    show(f"{'distance nm':>12}{'bonds a cell':>14}{'J meV':>10}")
    for distance, number, exchange in crystal.shells():
        show(f"{distance:>12.4f}{number:>14}{exchange:>10.4f}")
    show(f"mean field: {crystals.mean_field(crystal):.4g} K")
    with Console(stderr=True).status("Simulating ..."):
        found = crystals.transition_temperature(
            crystal,
            key=jax.random.key(arguments.seed),
            sites=arguments.sites,
            measurements=arguments.measurements,
            replicas=arguments.replicas,
        )
    period, small, large = (" x ".join(map(str, each)) for each in (found.period, *found.sizes))
    show(f"order repeats after {period} cells")
    digits = max(0, 1 - int(np.floor(np.log10(found.error)))) if found.error > 0 else 1
    show(
        f"transition: {found.temperature:.{digits}f} +- {found.error:.{digits}f} K "
        f"(blocks of {small} and {large} cells)"
    )
    return 0
