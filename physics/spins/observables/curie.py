"""The Curie temperature, from Binder cumulants of lattices of several sizes.

At the transition U = 1 - <m^4> / (3 <m^2>^2) no longer depends on the size of the lattice, so that
the curves U(T) of two sizes cross there, up to corrections that fall with the size; see `crossing`.
Where couplings are antiferromagnetic, m is the staggered magnetization, and the temperature that of
Neel.
"""

import functools
import itertools
import math
import warnings
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import jax
import numpy as np

from ....core.guards import user_warnings
from ...tracing import require_concrete
from ..model.applicability import as_scale
from ..model.model import SpinModel, is_zero, warn_if_disordered
from ..model.pattern import mirror
from ..samplers.clusters import swendsen_wang
from ..samplers.sampler import Sampler, chain
from ..samplers.sweeps import heat_bath, over_relaxation
from . import _programs, runs
from .crossing import fit_crossing
from .estimates import mean_field
from .observables import Averages, Snapshot, average, ordered_component

ATTEMPTS = 8  # times that the temperatures are simulated, and moved if the curves do not cross
INDEPENDENT = 12  # independent configurations that a run must hold, or it is warned of
_BLOCK = 50  # measurements of a compiled program, at most

MakeSampler = Callable[[SpinModel], Sampler]
_Run = Callable[[jax.Array, Any], Snapshot]


class Scan(NamedTuple):
    """Averages of one lattice at several temperatures."""

    model: SpinModel
    temperatures: np.ndarray  # [num], K
    averages: tuple[Averages, ...]  # [num]

    def values(self, name: str) -> tuple[np.ndarray, np.ndarray]:
        """An average and its error at each temperature, such as ``values("binder")``."""
        estimates = [getattr(averages, name) for averages in self.averages]
        return np.array([estimate.value for estimate in estimates]), np.array(
            [estimate.error for estimate in estimates]
        )


class Curie(NamedTuple):
    """A Curie temperature."""

    temperature: float  # K, crossing of the two largest lattices
    error: float  # K, statistical
    binder: float  # U at the crossing
    crossings: dict[tuple[int, int], tuple[float, float]]  # of each pair of sizes: K, error
    scans: tuple[Scan, ...]  # one for each size


def default_sampler(model: SpinModel) -> Sampler:
    """The sampler that `scan` and `curie_temperature` use unless they are given another.

    Ising spins get Swendsen-Wang clusters, or a heat bath in a field.  Vector spins get a heat
    bath and over-relaxation, and clusters too if they have an anisotropy but neither a field nor a
    Dzyaloshinskii-Moriya interaction.
    """
    clusters = is_zero(model.field) and is_zero(model.dmi)
    if model.spin == "ising":
        return swendsen_wang(model) if clusters else heat_bath(model)
    parts = [heat_bath(model), over_relaxation(model)]
    if clusters and not is_zero(model.anisotropy):
        parts.append(swendsen_wang(model))
    return chain(*parts)


def scan(
    model: SpinModel,
    temperatures: Sequence[float] | np.ndarray,
    *,
    key: jax.Array,
    measurements: int = 400,
    sweeps: int = 1,
    discard: int = 100,
    replicas: int = 4,
    make: MakeSampler = default_sampler,
    start: str = "order",
) -> Scan:
    """Thermal averages of a magnet at several temperatures, which are simulated side by side.

    Args:
        model: what to sample.
        temperatures: ``[num]``, K.
        key: random key.
        measurements: of each replica.
        sweeps: steps of the sampler between two measurements.
        discard: further measurements at the start, for equilibration, that do not count.
        replicas: independent runs at each temperature.
        make: makes the sampler of a model.
        start: the first spins: "up", "plane", "random"; "order", the pattern that the couplings
            favor; or "both", every other replica ordered and the others random.

    Returns:
        A `Scan`, whose ``values(name)`` gives a field of `Averages` with its errors.

    Warns:
        UserWarning: where the runs are so short that they depend on their start.

    Example:
        >>> from gossamer.physics.spins import Lattice, SpinModel, heat_bath, scan
        >>> model = SpinModel(Lattice("square", (4, 4)), spin="ising")
        >>> averages = scan(model, [15.0, 60.0], key=jax.random.key(0), make=heat_bath)
        >>> (cold, hot), errors = averages.values("magnetization")
        >>> bool(cold > 0.9 > hot)
        True
    """
    remedy = "To trace a simulation, build it from a sampler's `step` and `snapshot`."
    require_concrete("scan", model, temperatures, key, remedy=remedy)
    run = _compile(model, make, discard + measurements, sweeps)
    return _scan(make(model), run, temperatures, key, discard, replicas, start)


def _compile(model: SpinModel, make: MakeSampler, total: int, sweeps: int) -> _Run:
    """Makes ``run(key, states)``, which takes `total` measurements, `sweeps` steps apart.

    `run` returns a `Snapshot` with leaves ``[temperatures, replicas, total, ...]``. It calls one
    compiled program repeatedly, for a block of measurements at a time.
    """
    # The block divides `total`, so that every call has the same shape.
    block = math.gcd(total, _BLOCK)
    if make is not default_sampler or is_zero(model.anisotropy):
        advance = runs.advance(make(model), measurements=block, sweeps=sweeps)
    else:
        # The anisotropy is an argument, and left out of the cache's key, so that models which
        # differ in it alone are compiled once.
        @jax.jit(donate_argnums=2)
        def program(anisotropy: jax.Array, key: jax.Array, states: Any) -> Any:
            sampler = default_sampler(model.replace(anisotropy=anisotropy))
            return runs.advance(sampler, measurements=block, sweeps=sweeps)(key, states)

        cached_program = _programs.keep(
            program, model.replace(anisotropy=0.0), "scan", block, sweeps
        )
        advance = functools.partial(cached_program, np.asarray(model.anisotropy, np.float32))

    def run(key: jax.Array, states: Any) -> Snapshot:
        blocks = []
        for number in range(total // block):
            states, series = advance(jax.random.fold_in(key, number), states)
            blocks.append(series)
        return jax.tree.map(lambda *leaves: np.concatenate(leaves, 2), *blocks)

    return run


def _scan(sampler: Sampler, run: _Run, temperatures, key, discard, replicas, start) -> Scan:
    """Starts replicas at each temperature, runs them, and averages their measurements.

    `run` is a result of `_compile`; the first `discard` measurements are left out.
    """
    start_key, run_key = jax.random.split(key)
    states = runs.start(sampler, start_key, temperatures, replicas, start)
    series = jax.tree.map(lambda leaf: leaf[:, :, discard:], run(run_key, states))
    temperatures = np.atleast_1d(np.asarray(temperatures, np.float64))
    averages = tuple(
        average(
            sampler.model, jax.tree.map(lambda leaf, at=place: leaf[at], series), float(temperature)
        )
        for place, temperature in enumerate(temperatures)
    )
    _warn_if_short(averages, series.energy[0].size)
    return Scan(sampler.model, temperatures, averages)


def _warn_if_short(averages: tuple[Averages, ...], num_measurements: int) -> None:
    """Warns if a temperature has fewer than `INDEPENDENT` independent configurations."""
    # Measurements are independent when they are two autocorrelation times apart.
    slow = [
        point
        for point in averages
        if num_measurements < INDEPENDENT * 2 * point.autocorrelation_time
    ]
    if slow:
        worst = max(slow, key=lambda point: point.autocorrelation_time)
        user_warnings.warn(
            f"at {worst.temperature:.4g} K the order remembers {worst.autocorrelation_time:.0f} of "
            f"{num_measurements} measurements: averages there are not those of equilibrium. Give "
            "more `measurements`, or `sweeps` between them."
        )


def curie_temperature(
    model: SpinModel,
    *,
    key: jax.Array,
    sizes: Sequence[int] = (12, 24),
    temperatures: Sequence[float] | np.ndarray | None = None,
    num: int = 7,
    width: float = 0.08,
    measurements: int = 400,
    sweeps: int = 1,
    replicas: int = 4,
    make: MakeSampler = default_sampler,
) -> Curie:
    """The Curie or Neel temperature of a film: where Binder cumulants of several sizes cross.

    The model's order must be collinear; `crystals.transition_temperature` takes any other.

    Args:
        model: its lattice is resized to each of the sizes.
        key: random key.
        sizes: rising, at least two; cells along a1 and a2.
        temperatures: K; by default `num` of them within `width` of where the smallest lattice
            seems to order, and moved where the curves do not cross.
        num: number of temperatures of the default.
        width: how far these reach to either side, as a share of the one in the middle.
        measurements: of each replica at each temperature.
        sweeps: steps of the sampler between two measurements.
        replicas: independent runs at each temperature.
        make: makes the sampler of a model; by default clusters, heat bath and over-relaxation, as
            far as the model allows them.

    Returns:
        A `Curie`; its error is statistical and knows nothing of what larger sizes would change.

    Raises:
        ValueError: if there are fewer than two sizes, if couplings compete so that no collinear
            order exists, or if the curves do not cross.

    Warns:
        UserWarning: if the model orders at no temperature, or runs are too short; see `scan`.

    Example:
        >>> from gossamer.physics.spins import Lattice, SpinModel, curie_temperature, heat_bath
        >>> model = SpinModel(Lattice("square"), exchange=1.0, spin="ising")
        >>> quick = {"sizes": (4, 8), "temperatures": [21, 24, 27, 30, 33], "make": heat_bath}
        >>> curie = curie_temperature(model, key=jax.random.key(0), **quick)
        >>> curie.temperature, curie.error  # K; Onsager's exact value is 26.3 K
    """
    remedy = "`random_phase` is an estimate that can be traced and differentiated."
    require_concrete("curie_temperature", model, temperatures, width, key, remedy=remedy)
    if len(sizes) < 2 or list(sizes) != sorted(set(sizes)):
        raise ValueError(f"`sizes` must be at least two rising numbers, got {list(sizes)}.")
    warn_if_disordered(model)
    mirror(model, ordered_component(model))  # complains where couplings compete
    models = [model.resized(size) for size in sizes]
    given = temperatures is not None
    discard = max(measurements // 4, 20)
    samplers = [make(resized) for resized in models]
    compiled = [_compile(resized, make, discard + measurements, sweeps) for resized in models]
    if temperatures is None:
        center = locate(models[0], key=jax.random.fold_in(key, len(sizes)), make=make)
        temperatures = center * np.linspace(1 - width, 1 + width, num)
    temperatures = np.asarray(temperatures, np.float64)
    scans: tuple[Scan, ...] = ()
    for attempt in range(1 if given else ATTEMPTS):
        scans = tuple(
            _scan(
                sampler,
                run,
                temperatures,
                jax.random.fold_in(key, 1000 * (attempt + 1) + place),
                discard,
                replicas,
                "both",
            )
            for place, (sampler, run) in enumerate(zip(samplers, compiled, strict=True))
        )
        if given or attempt == ATTEMPTS - 1 or _crosses(scans[-2], scans[-1]):
            break
        share_below = np.mean(scans[-2].values("binder")[0] < scans[-1].values("binder")[0])
        temperatures = temperatures * (1 + width if share_below > 0.5 else 1 - width)
    crossings, height = {}, 0.0
    for (small, low), (large, high) in itertools.pairwise(zip(sizes, scans, strict=True)):
        crossing, error, height = cross(low, high)
        crossings[small, large] = (crossing, error)
    temperature, error = crossings[sizes[-2], sizes[-1]]
    return Curie(temperature, error, height, crossings, scans)


def locate(
    model: SpinModel, *, key: jax.Array, make: MakeSampler = default_sampler, level: float = 0.72
) -> float:
    """Estimates in K, to about 5%, where a small lattice's Binder cumulant is `level` of 2/3."""
    top = as_scale(mean_field, model)
    low, high = 0.2 * top, 1.05 * top
    for stage in jax.random.split(key):  # of the shape of the later scans, whose program it shares
        grid = np.linspace(low, high, 9)
        with warnings.catch_warnings():
            warnings.filterwarnings("ignore", "at .* the order remembers")  # these runs only aim
            coarse = scan(model, grid[1:-1], key=stage, measurements=70, discard=80, make=make)
        ordered = np.flatnonzero(coarse.values("binder")[0] > level * 2 / 3)
        place = ordered[-1] + 1 if len(ordered) else 0
        low, high = grid[place : place + 2]
    return float(low + high) / 2


def cross(low: Scan, high: Scan) -> tuple[float, float, float]:
    """Where the Binder cumulants of two scans cross.

    Args:
        low: of the smaller lattice.
        high: of the larger one, at the same temperatures.

    Returns:
        The temperature, its standard error, both in K, and U there.

    Raises:
        ValueError: if they do not cross within the temperatures, or noise hides where.
    """
    temperatures = low.temperatures
    pairs = [curve.values("binder") for curve in (low, high)]
    crossing = fit_crossing(temperatures, *np.stack(pairs, axis=1))
    ends = f"between {temperatures[0]:.4g} and {temperatures[-1]:.4g} K"
    if crossing is None:
        raise ValueError(
            f"the Binder cumulants do not cross {ends}; give other `temperatures`, larger `sizes`, "
            "or more `measurements`."
        )
    if not crossing.error < (temperatures[-1] - temperatures[0]) / 2:
        raise ValueError(
            f"the Binder cumulants are too noisy to tell where they cross {ends}; give more "
            "`measurements`."
        )
    return crossing


def _crosses(low: Scan, high: Scan) -> bool:
    try:
        cross(low, high)
    except ValueError:
        return False
    return True
