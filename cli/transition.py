"""``gossamer transition``: the ordering temperature of a magnet from a file of its couplings."""

import contextlib
import dataclasses
import hashlib
import json
import os
import shlex
import sys
import time
import warnings
from collections.abc import Iterator
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import tyro

from ..core import spellings
from ..core.files import own_files
from ..core.guards import user_warnings
from ..core.guards.texts import show
from ._parsing import parse
from .quantities import Energy, Field

if TYPE_CHECKING:
    from ..physics.spins.crystals import Crystal
    from ..physics.spins.crystals.transition import Scan

DESCRIPTION = """Find a magnet's ordering temperature by Monte Carlo simulation.

FILE contains the exchange couplings: a TB2J exchange.out, a VAMPIRE unit cell file, an mcsolver
parameter file, an ESpinS .mcin file, or an UppASD inpsd.dat. The magnetic order (ferromagnetic,
antiferromagnetic or spiral) and the type of transition are detected automatically.

Prints the parsed Hamiltonian. Writes the order parameter, susceptibility, specific heat and Binder
cumulant versus temperature (curves.csv), the sublattice magnetizations (sublattices.csv), the
magnon bands (magnons.csv), and the report transition.html. Rerun the same command to resume an
interrupted run with bit-identical results.

examples:
  gossamer transition TB2J_results/exchange.out --axis 0.3
  gossamer transition vampire.UCF --materials vampire.mat
  gossamer transition exchange.out --dipoles --moment 3 --field 0.5 0 0 --run runs/in-plane"""
_COMMON = ("--materials", "--axis", "--sites", "--measurements", "--run")
_OUTPUTS = (
    *(f"{name}.csv" for name in ("transition", "couplings", "curves", "sublattices", "magnons")),
    *(f"{name}.png" for name in ("curves", "sublattices", "phases", "magnons")),
    "transition.html",
)


@dataclasses.dataclass(frozen=True)
class Arguments:
    """Simulation options."""

    file: tyro.conf.Positional[Path]
    """File with the exchange couplings."""
    materials: Path | None = None
    """VAMPIRE material file with the anisotropies."""
    axis: Energy = 0.0
    """Easy-axis anisotropy along z in meV, added to each site; negative for an easy plane. A
    monolayer needs anisotropy to order."""
    sites: int = 200
    """Approximate number of spins in the smaller of the two simulated supercells. The larger one is
    twice as long and twice as wide."""
    measurements: int = 600
    """Number of measurements at each temperature. Increase it to reduce statistical errors."""
    replicas: int = 4
    """Number of independent simulations at each temperature."""
    seed: Annotated[int, tyro.conf.arg(help_behavior_hint="")] = 0
    """Random seed."""
    biquadratic: Energy = 0.0
    """Biquadratic coupling B in meV. Adds -B (S . S')^2 for each nearest-neighbor pair."""
    cubic: Energy = 0.0
    """Cubic anisotropy C in meV, half the conventional K1. Adds -C (Sx^4 + Sy^4 + Sz^4) for each
    site."""
    field: tuple[Field, ...] = ()
    """Magnetic field in T, as a z component or as x, y and z components. Overrides the file's
    value."""
    dipoles: bool = False
    """Include dipole-dipole interactions."""
    moment: tuple[float, ...] = ()
    """Magnetic moments in Bohr magnetons: one value for all sites, or one per site. Overrides the
    file's values. Used for the applied field, dipolar interactions and magnon energies."""
    ising: bool = False
    """Use Ising spins along z."""
    run: Annotated[Path | None, spellings.RUN_FOLDER] = None
    """Output folder. Defaults to a folder in `runs` named after the input file and the settings."""
    overwrite: bool = False
    """Replace existing files even if gossamer did not write them, or if they were edited since."""


class _StoppedError(Exception):
    """Carries a signal out of the simulation, which saves itself on the way."""


class _Outlook:
    """The share of a scan that is done, and the time that the rest takes at the recent pace."""

    _PACE, _LOG = 5.0, 10.0  # seconds over which the pace is taken, and between lines of a log

    def __init__(self) -> None:
        self._recent: list[tuple[float, float]] = []  # times and shares
        self._last_line = time.monotonic()

    def update(self, share: float) -> None:
        """Notes the share of now."""
        now = time.monotonic()
        # A share that has fallen is of a larger whole, and not comparable with those before.
        earlier = [x for x in self._recent if self._recent[-1][1] < share]
        old = [x for x in earlier if x[0] < now - self._PACE]
        self._recent = [*earlier[max(len(old) - 1, 0) :], (now, share)]

    def is_due(self) -> bool:
        """Tells whether a log should get a line; if so, the next one is due later."""
        if is_due := time.monotonic() > self._last_line + self._LOG:
            self._last_line = time.monotonic()
        return is_due

    def __str__(self) -> str:
        (then, earlier), (now, share) = self._recent[0], self._recent[-1]
        if not earlier < share < 1:
            return f"{share:.0%} of the scan"
        seconds = (1 - share) * (now - then) / (share - earlier)
        left = f"{seconds:.0f} s" if seconds < 100 else f"{seconds / 60:.0f} min"
        return f"{share:.0%} of the scan, about {left} left"


def main(words: list[str]) -> int:
    """Runs ``gossamer transition``: finds a magnet's ordering temperature from its couplings.

    Prints the Hamiltonian, the mean-field estimate and the Monte Carlo result, and writes a report.
    `words` are the command-line arguments. Returns the exit status: 0, or 128 plus the number of
    the signal that stopped it.
    """
    arguments = parse(Arguments, words, "transition", DESCRIPTION, common=_COMMON)
    # Set before NumPy loads: its threads gain nothing on matrices of this size, and slow XLA's.
    os.environ.setdefault("OPENBLAS_NUM_THREADS", "1")
    from ..core.runs import folder_lock
    from ..physics.spins import crystals
    from ..physics.spins.crystals import hamiltonian
    from ..physics.spins.model.applicability import as_scale

    # Warnings (`notes`) and results (`facts`) are printed as they come, and kept for the report.
    notes: list[str] = []
    with _noting(notes):
        crystal = _change(crystals.read(arguments.file, materials=arguments.materials), arguments)
    show(hamiltonian.describe(crystal) + "\n")
    facts = {"Mean field": f"{as_scale(crystals.mean_field, crystal):.4g} K"}
    show(f"mean field: {facts['Mean field']}")
    config, folder = _name_run(crystal, arguments)
    outputs = [folder / name for name in _OUTPUTS]
    with folder_lock.hold(folder), own_files.protect(outputs, overwrite=arguments.overwrite):
        opened = _open_folder(folder, config, arguments)
        return _scan_and_report(crystal, arguments, opened, words, facts=facts, notes=notes)


def _scan_and_report(
    crystal: "Crystal",
    arguments: Arguments,
    folder: Path | None,
    words: list[str],
    *,
    facts: dict[str, str],
    notes: list[str],
) -> int:
    """Simulates, prints the result, and writes the report; returns the exit status.

    The report shows the command's `words`, and adds to the `facts` and `notes` so far.
    """
    from ..physics.spins import crystals
    from ..physics.spins.crystals import transition_report

    try:
        with _noting(notes):
            scan = _simulate(crystal, arguments, folder)
    except _StoppedError as stop:
        saved = f"; the same command continues from {folder}" * (folder is not None)
        show(f"Received {stop.args[0].name}: stopped{saved}.", file=sys.stderr)
        return 128 + stop.args[0]
    transition = scan.transition
    period, small, large = (
        " x ".join(map(str, cells)) for cells in (transition.period, *transition.sizes)
    )
    facts["Order repeats after"] = f"{period} cells"
    show(f"order repeats after {period} cells")
    kind = "crossover" if scan.kind == "crossover" else "transition"
    line = f"{kind}: {transition_report.tell(scan)}"
    if scan.kind != "none":
        facts["Blocks"] = f"{small} and {large} cells"
        facts["Measurements"] = f"{arguments.measurements} of each of {arguments.replicas} replicas"
        line += f" (blocks of {facts['Blocks']})"
    if scan.kind != "unknown":
        show(line)
        show(scan.reason if scan.kind in ("none", "crossover") else f"{scan.kind}: {scan.reason}")
    if folder is not None:
        bands = None
        with _noting(notes):
            try:
                bands = crystals.magnon_bands(crystal)
            except ValueError as error:
                notes.append(f"No magnon bands: {error}")
        command = shlex.join(["gossamer", "transition", *words])
        texts = {"title": arguments.file.name, "command": command}
        show(
            transition_report.write_report(
                folder, crystal, scan, bands, facts=facts, notes=notes, **texts
            )
        )
    # An undecided scan is an error, raised last so that its curves are still written.
    if scan.kind == "unknown":
        raise ValueError(f"{scan.reason}.")
    return 0


def _change(crystal: "Crystal", arguments: Arguments) -> "Crystal":
    """Returns the crystal with the moments, field and further energy terms that the options give.

    Moments and field replace those of the file; anisotropies and biquadratic exchange, in meV, are
    added to them.
    """
    import numpy as np

    from ..physics.spins.crystals import join_ends

    num_sites, changes = len(crystal.positions), {}
    if len(arguments.field) not in (0, 1, 3):
        raise ValueError(f"`--field` must be one number or three, got {arguments.field}.")
    if len(arguments.moment) not in (0, 1, num_sites):
        raise ValueError(
            f"`--moment` must be one number, or one for each of {num_sites} sites, got "
            f"{arguments.moment}."
        )
    if arguments.moment:
        changes["moments"] = np.resize(arguments.moment, num_sites)
    elif crystal.moments is None and (arguments.dipoles or any(arguments.field)):
        raise ValueError(
            f"{arguments.file}: has no moments, which a field and dipoles need; give `--moment` in "
            "Bohr magnetons."
        )
    if arguments.field:
        # One number becomes (0, 0, z); three stay as they are.
        changes["field"] = np.array((0.0, 0.0, *arguments.field)[-3:])
    if arguments.cubic:
        given = np.zeros(num_sites) if crystal.cubic is None else crystal.cubic
        changes["cubic"] = given + arguments.cubic
    if arguments.biquadratic:
        # Only the shortest bonds, to within 1%, get the term. Their vectors are in units of the
        # cell.
        bond_vectors = [
            crystal.positions[bond.target] + bond.cell - crystal.positions[bond.source]
            for bond in crystal.bonds
        ]
        distances = np.linalg.norm(bond_vectors @ crystal.cell, axis=1)
        added = [
            bond._replace(exchange=np.array(arguments.biquadratic))
            for bond, distance in zip(crystal.bonds, distances, strict=True)
            if distance <= 1.01 * distances.min()
        ]
        changes["biquadratic"] = join_ends([*crystal.biquadratic, *added])
    return dataclasses.replace(
        crystal,
        anisotropy=crystal.anisotropy + np.diag([0.0, 0.0, arguments.axis])[None],
        dipoles=crystal.dipoles or arguments.dipoles,
        ising=crystal.ising or arguments.ising,
        **changes,
    )


def _name_run(crystal: "Crystal", arguments: Arguments) -> tuple[dict[str, Any], Path]:
    """Returns the configuration that tells this run from others, and its folder."""
    from ..physics.spins.crystals.saved_runs import check_counts

    def digest(content: object) -> str:
        text = json.dumps(content, default=lambda array: array.tolist())
        return hashlib.sha256(text.encode()).hexdigest()

    counts = {name: getattr(arguments, name) for name in ("sites", "measurements", "replicas")}
    check_counts(**counts)  # before a folder belongs to them
    config = counts | {"hamiltonian": digest(vars(crystal))[:16]}
    name = f"transition-{arguments.file.stem[:40]}-{digest([config, arguments.seed])[:8]}"
    return config, arguments.run or Path("runs", name)


def _open_folder(folder: Path, config: dict[str, Any], arguments: Arguments) -> Path | None:
    """Returns the folder of the run; None if the default one cannot be made."""
    from ..core.runs import run_folder

    try:
        return run_folder.open_run(folder, config, seed=arguments.seed)
    except OSError as error:
        if arguments.run is not None:
            raise
        user_warnings.warn(
            f"no tables and no page are written, as runs/ cannot be ({error.strerror}); give a "
            "folder with `--run`."
        )
        return None


def _simulate(crystal: "Crystal", arguments: Arguments, folder: Path | None) -> "Scan":
    """Runs the Monte Carlo scan over temperatures, with its progress on the terminal.

    Its parts are saved in `folder`, if any, so that it can resume. A signal raises `_StoppedError`
    at the next report of progress.
    """
    import jax
    from rich.console import Console

    from ..core.guards import interruption
    from ..physics.spins import crystals

    console = Console(stderr=True)
    with interruption.Interruption() as stop, console.status("Simulating ...") as status:
        outlook = _Outlook()

        def progress(title: str, done: int, total: int) -> None:
            status.update(f"{outlook}; {title}")
            if not console.is_terminal and (done == total or outlook.is_due()):
                verb = "simulated" if done == total else "simulating"
                show(f"{verb} {title}; {outlook}", file=sys.stderr)
            if stop.received:
                raise _StoppedError(stop.received)

        return crystals.scan_transition(
            crystal,
            key=jax.random.key(arguments.seed),
            sites=arguments.sites,
            measurements=arguments.measurements,
            replicas=arguments.replicas,
            folder=None if folder is None else folder / "parts",
            progress=progress,
            share=outlook.update,
        )


@contextlib.contextmanager
def _noting(notes: list[str]) -> Iterator[None]:
    """Shows warnings as they come, and keeps them for the page."""
    shown = warnings.showwarning

    def note(message: Warning | str, category: type[Warning], *where, **options) -> None:
        notes.extend([str(message)] * issubclass(category, UserWarning))
        shown(message, category, *where, **options)

    with warnings.catch_warnings():
        warnings.simplefilter("always", UserWarning)
        warnings.showwarning = note
        yield
