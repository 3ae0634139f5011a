"""Runs of a block at several temperatures, which can stop at any time and resume bit for bit.

A run is made of pieces of one length, so that one compiled program serves all.  The random key of a
piece follows from its number and the name of its run; spins and measurements so far are one file.
"""

import dataclasses
import hashlib
import time
import zipfile
import zlib
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import NamedTuple

import jax
import jax.numpy as jnp
import numpy as np

from ....core.files import whole_file
from . import _ground, _sublattices, _sweeps
from ._symmetry import has_field
from ._tables import Tables, list_waves, make_tables, spread_modes, start_in_order, store
from .crystal import Crystal
from .order import Order, list_cells

LEAST = {"sites": 1, "measurements": 20, "replicas": 1, "num": 2}  # smallest settings of a scan
PIECE = 25  # measurements in one call of the compiled program
SECONDS = 30.0  # between two saves of a run
SHARE = 0.1  # of a ground state's squared norm, which modes must hold to be its order parameter


class Supercell(NamedTuple):
    """A periodic block of cells with all that its Monte Carlo runs need."""

    size: tuple[int, int, int]  # cells along each lattice vector
    tables: Tables  # neighbors, couplings and the modes of the order parameter
    ordered: np.ndarray  # [sites, components]: the ordered spins from which runs start
    is_left: np.ndarray  # [sites, 1]: whether a site is in the first half of the longest side
    is_polarized: bool  # whether a field leaves no symmetry to break
    sublattices: _sublattices.Sublattices


class Run(NamedTuple):
    """The measurements of a block at several temperatures, without those of its equilibration."""

    supercell: Supercell
    temperatures: np.ndarray  # [num], K, rising
    energy: np.ndarray  # [num, replicas, measurements], meV per spin
    order: np.ndarray  # [num, replicas, measurements], the squared order parameter
    magnetization: np.ndarray  # [num, replicas, measurements], its length per spin
    spins: np.ndarray  # [sites, components, num, replicas], the last ones
    # [sites of a cell, num, replicas, samples], their magnetizations after each piece.  Pieces that
    # a release before 0.5.0 has stored give no samples.
    sublattices: np.ndarray


class _Progress(NamedTuple):
    """A run so far: one value, so that an interruption never finds spins without measurements."""

    spins: np.ndarray  # [sites, components, states]
    series: np.ndarray  # [3, steps, states]: energy, order and magnetization
    sublattices: np.ndarray  # [sites of a cell, pieces, states], after each of the latest pieces


def check_counts(**counts: int) -> None:
    """Refuses settings of a scan, given by name, that are below their values in `LEAST`."""
    for name, value in counts.items():
        if value < LEAST[name]:
            raise ValueError(f"`{name}` must be at least {LEAST[name]}, got {value}.")


def prepare(
    crystal: Crystal, period: Sequence[int], sizes: Sequence[tuple[int, int, int]], within: float
) -> list[Supercell]:
    """Builds a block of each size, with its order parameter and a ground state to start from.

    The order parameter is the amplitude of the modes of lowest energy.  A field or terms of fourth
    order may turn the ground states away from these modes; it is then what differs among the ground
    states.

    Args:
        crystal: the spins and their couplings.
        period: cells along each lattice vector after which the order repeats.
        sizes: cells of each block along each lattice vector, multiples of the period.
        within: relative difference of energy up to which other modes count as order too.
    """
    cell = _ground.MagneticCell(crystal, period) if _ground.fits(crystal, period) else None
    states = None if cell is None else _ground.find_ground_states(cell)
    supercells = []
    for size in sizes:
        modes, ground, is_polarized = list_waves(crystal, size, within), None, False
        cells, sites = list_cells(size), len(crystal.positions)
        if cell is not None and states is not None:
            repeats = cell.locate(cells)
            ground = states[0].reshape(-1, sites, 3)[repeats]
            share = np.sum(np.abs(np.tensordot(modes, ground, 3)) ** 2) / (len(cells) * sites)
            if has_field(crystal) or share < SHARE:
                differences = _ground.find_differences(cell, states)
                is_polarized = has_field(crystal) and not len(differences)
                cell_modes = (
                    differences if len(differences) else states[:1] / np.linalg.norm(states[0])
                )
                cell_modes = cell_modes.reshape(len(cell_modes), -1, sites, 3)[:, repeats]
                modes = cell_modes * np.sqrt(len(cell.cells) / len(cells))
        tables = make_tables(crystal, size, modes)
        ordered = start_in_order(tables.modes) if ground is None else store(crystal, size, ground)
        is_left = cells[:, np.argmax(size), None, None] < max(size) / 2
        is_left = store(crystal, size, np.broadcast_to(is_left, (len(cells), sites, 3)))[:, :1]
        sublattices = _sublattices.find_sublattices(crystal, size, tables)
        supercells.append(
            Supercell(size, tables, np.asarray(ordered), is_left, is_polarized, sublattices)
        )
    return supercells


def adopt_order(crystal: Crystal, cooled: Run, order: Order) -> Supercell:
    """Gives a cooled block another order parameter, and its most ordered copy to start from."""
    block, spins = cooled.supercell, cooled.spins[:, :, 0]
    tables = make_tables(crystal, block.size, spread_modes(order, block.size))
    amplitudes = np.tensordot(np.asarray(tables.modes), spins, 2)  # [modes, copies]
    return block._replace(
        tables=tables,
        ordered=spins[..., np.argmax(np.sum(amplitudes**2, 0))],
        sublattices=_sublattices.find_sublattices(crystal, block.size, tables),
    )


def splice(run: Run) -> np.ndarray:
    """Makes starting spins ``[sites, components, replicas]`` that hold both phases side by side.

    One half of the block comes from the run's coldest state, the other from its hottest.  The
    border between two phases moves into the less stable one, whereas a single phase stays
    metastable beyond a transition of first order.
    """
    return np.where(run.supercell.is_left[..., None], run.spins[:, :, 0], run.spins[:, :, -1])


def count_steps(measurements: int) -> int:
    """Counts the steps of a run, with those of its equilibration."""
    return measurements + measurements // 2


def has_begun(folder: Path | None, name: str, size: Sequence[int]) -> bool:
    """Tells whether a folder holds a run of a block of this size."""
    return folder is not None and (folder / f"{_name_run(name, size)}.npz").exists()


@dataclasses.dataclass
class Work:
    """The steps of a whole scan, each counted once for every site of its block."""

    report: Callable[[float], None]  # gets the share that is done
    planned: int = 0
    done: int = 0

    def advance(self, more: int) -> None:
        """Counts and reports work that has just been done."""
        self.done += more
        self.report(self.done / self.planned)


@dataclasses.dataclass(frozen=True)
class Runner:
    """Simulates the runs of a scan, and resumes those that its folder holds."""

    key: jax.Array  # of the whole scan
    folder: Path | None  # None keeps nothing
    progress: Callable[[str, int, int], None] | None  # gets a title, steps done and all steps
    work: Work | None = None

    def run(
        self,
        name: str,
        supercell: Supercell,
        temperatures: np.ndarray,
        replicas: int,
        measurements: int,
        start: np.ndarray | None = None,
    ) -> Run:
        """Equilibrates a block for half as many steps as `measurements`, and then measures it.

        Args:
            name: distinct for each run of a block; it decides the random numbers and the file.
            supercell: the block.
            temperatures: ``[num]``, K, rising.
            replicas: independent copies at each temperature.
            measurements: of each copy.
            start: spins ``[sites, components, replicas]``; by default the block's ordered ones.
        """
        name = _name_run(name, supercell.size)
        key = jax.random.fold_in(self.key, zlib.crc32(name.encode()))
        start = np.repeat(supercell.ordered[..., None], replicas, 2) if start is None else start
        spins = np.tile(start, len(temperatures)).astype(np.float32)
        states = np.repeat(temperatures, replicas).astype(np.float32)
        total = count_steps(measurements)
        path = None if self.folder is None else self.folder / f"{name}.npz"
        # A stored run is resumed only if it had these couplings, start, temperatures and key.
        origin = _digest((supercell.tables, spins, states, jax.random.bits(key, (2,))))
        fresh = _Progress(
            spins,
            series=np.zeros((3, 0, len(states)), np.float32),
            sublattices=np.zeros((len(supercell.sublattices.moments), 0, len(states))),
        )
        state = _load(path, origin, fresh)
        ends = " to ".join(f"{end:.3g}" for end in np.unique(temperatures[[0, -1]]))
        title = f"{' x '.join(map(str, supercell.size))} cells, {ends} K"
        first, last_save = state.series.shape[1], time.monotonic()
        if self.work is not None:
            self.work.done += len(spins) * min(first, total)
        try:
            for done in range(first, total, PIECE):
                spins, measured = _sweeps.run(
                    supercell.tables, jnp.asarray(state.spins), jax.random.fold_in(key, done),
                    jnp.asarray(states), measurements=PIECE,
                )  # fmt: skip
                state = _extend(state, supercell, np.asarray(spins), np.asarray(measured))
                if time.monotonic() > last_save + SECONDS:
                    _save(path, origin, state)
                    last_save = time.monotonic()
                if self.work is not None:
                    self.work.advance(len(spins) * min(PIECE, total - done))
                if self.progress is not None:
                    self.progress(title, min(done + PIECE, total), total)
        finally:
            if state.series.shape[1] > first:
                _save(path, origin, state)
        series = state.series[:, total - measurements : total].astype(np.float64)
        shape = (len(temperatures), replicas)
        energy, order, magnetization = series.transpose(0, 2, 1).reshape(3, *shape, -1)
        spins = state.spins.reshape(*supercell.ordered.shape, *shape)
        # The pieces that end after the equilibration.
        num_samples = state.series.shape[1] // PIECE - (total - measurements) // PIECE
        samples = state.sublattices[:, -num_samples:].swapaxes(1, 2)
        samples = samples.reshape(len(samples), *shape, samples.shape[-1])
        return Run(supercell, temperatures, energy, order, magnetization, spins, samples)


def _extend(
    state: _Progress, supercell: Supercell, spins: np.ndarray, measured: np.ndarray
) -> _Progress:
    """Adds a piece to a run: its last `spins`, and what was `measured` on the way."""
    sample = _sublattices.measure(supercell.sublattices, spins)
    return _Progress(
        spins,
        np.concatenate([state.series, measured], 1),
        np.concatenate([state.sublattices, sample[:, None]], 1),
    )


def _name_run(name: str, size: Sequence[int]) -> str:
    return f"{name}-{'x'.join(map(str, size))}"


def _digest(arrays: object) -> str:
    content = b"".join(np.asarray(leaf).tobytes() for leaf in jax.tree.leaves(arrays))
    return hashlib.sha256(content).hexdigest()


def _save(path: Path | None, origin: str, state: _Progress) -> None:
    """Writes a run's spins and its measurements so far, atomically, if there is a `path`."""
    if path is not None:
        path.parent.mkdir(parents=True, exist_ok=True)
        with whole_file.draft(path) as part, part.open("wb") as file:
            np.savez(file, origin=origin, **state._asdict())


def _load(path: Path | None, origin: str, fresh: _Progress) -> _Progress:
    """Loads a run so far; gives the `fresh` one if it is missing, damaged or another run."""
    if path is None or not path.exists():
        return fresh
    try:
        with path.open("rb") as file, np.load(file) as stored:
            if stored["origin"] != origin:
                return fresh
            sublattices = stored.get("sublattices", fresh.sublattices)
            return _Progress(stored["spins"], stored["series"], sublattices)
    except (ValueError, KeyError, EOFError, zipfile.BadZipFile):
        return fresh
