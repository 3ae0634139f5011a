"""Simulation of a layered magnet: what ``gossamer spins`` computes.

A study is a list of parts that do not depend on each other.  Each has a random key of its own, made
from the seed and its name, and its results are written as JSON when they are complete: a run that
was stopped computes what is missing and ends with the same bits.
"""

import dataclasses
import json
import warnings
import zlib
from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path
from typing import Any

import jax
import numpy as np

from ....core.files import whole_file
from ....core.guards import user_warnings
from ....core.jax_tools.trees import run_once
from ..model.applicability import as_scale
from ..model.materials import LAWS, Law, Magnet
from ..model.model import SpinModel
from ..model.pattern import find_pattern, mirror
from ..observables.curie import Scan, curie_temperature, scan
from ..observables.estimates import mean_field, random_phase, torelli_olsen
from ..observables.hysteresis import Loop, hysteresis
from ..observables.observables import dichroism, ordered_component
from ..samplers.sampler import repeat
from ..samplers.sweeps import heat_bath

Part = dict[str, Any]  # JSON
ROOM = 300.0  # K, room temperature
_CURVES = ("magnetization", "energy", "specific_heat", "susceptibility", "binder", "helicity")


@dataclasses.dataclass(frozen=True)
class Settings:
    """How much is computed."""

    layers: tuple[int, ...] = (1, 2, 3, 4, 5, 6, 7, 8)
    sizes: tuple[int, ...] = (12, 24)  # of the Binder crossing, cells
    measurements: int = 600  # of each replica and temperature
    replicas: int = 4
    temperature: float | None = None  # K, of the loops; see `loop_temperature`
    amplitude: float | None = None  # T, of the loops; by default wide enough to close them
    loop_steps: int = 100  # sweeps at each field
    loop_size: int = 24  # cells
    depth: float = 20.0  # nm, to which light reaches
    seed: int = 0


def list_parts(magnet: Magnet, settings: Settings) -> dict[str, Callable[[jax.Array], Part]]:
    """The parts of a study by name, each a function of its random key."""
    check(magnet, settings)
    parts: dict[str, Callable[[jax.Array], Part]] = {}
    for count in settings.layers:
        # The laws of the anisotropy differ only in films whose bulk has another one than the
        # surface.
        one_law = count == 1 or magnet.bulk_anisotropy in (None, magnet.anisotropy)
        for law in LAWS[:1] if one_law else LAWS:
            # Curie temperatures and loops are computed only where there is an easy axis.
            if magnet.anisotropy_of(count, law) > 0:
                parts[f"curie-{law}-{count}"] = partial(_curie, magnet, settings, count, law)
    for name, sign in (("axis", 1), ("plane", -1)):
        parts[f"order-{name}"] = partial(_order, magnet, settings, sign)
    for count in _few(settings.layers):
        if magnet.anisotropy_of(count, "surface") > 0:
            parts[f"loop-layers-{count}"] = partial(_loop, magnet, settings, count, 1.0, 1)
    # The first film's loop again, at multiples of its temperature and of its sweep rate.
    first = settings.layers[0]
    if magnet.anisotropy_of(first, "surface") > 0:
        for factor in (0.5, 0.75, 1.25):
            parts[f"loop-temperature-{factor:g}"] = partial(
                _loop, magnet, settings, first, factor, 1
            )
        for faster in (4, 16):
            parts[f"loop-rate-{faster}"] = partial(_loop, magnet, settings, first, 1.0, faster)
    # Quenches from random spins, to these shares of the mean-field temperature.
    size = 2 * settings.sizes[-1]
    for name, sign in (("axis", 1), ("plane", -1)):
        parts[f"quench-{name}"] = partial(_quench, _signed(magnet, size, sign), (0.15, 0.4, 0.7))
    film = next((count for count in settings.layers if count > 1), None)
    if film:
        model = magnet.model(size, layers=film, law="surface")
        parts["quench-film"] = partial(_quench, model, (0.15,))
    return parts


def run_part(name: str, compute: Callable[[jax.Array], Part], seed: int) -> Part:
    """Computes a part with the key of its name; what it warned about is kept under "notes"."""
    key = jax.random.fold_in(jax.random.key(seed), zlib.crc32(name.encode()))
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        part = compute(key)
    notes = [
        str(warning.message) for warning in caught if issubclass(warning.category, UserWarning)
    ]
    return json.loads(json.dumps(part | {"notes": notes}))


def write_part(folder: Path, name: str, part: Part) -> None:
    """Writes ``parts/NAME.json``, all of it or nothing."""
    path = folder / "parts" / f"{name}.json"
    path.parent.mkdir(exist_ok=True)
    whole_file.write_text(path, json.dumps(part) + "\n")


def read_parts(folder: Path) -> dict[str, Part]:
    """The parts in a folder by name."""
    paths = sorted((folder / "parts").glob("*.json"))
    return {path.stem: json.loads(path.read_text(encoding="utf-8")) for path in paths}


def check(magnet: Magnet, settings: Settings) -> None:
    """Refuses parameters and settings that do not fit."""
    if not magnet.exchange:
        raise ValueError("`exchange` must not be zero, in meV.")
    if not magnet.moment > 0:
        raise ValueError(f"`moment` must be positive, in Bohr magnetons, got {magnet.moment}.")
    _check_bulk(magnet)
    if not settings.layers or min(settings.layers) < 1:
        raise ValueError(f"`layers` must be at least 1, got {settings.layers}.")
    if len(settings.sizes) < 2 or list(settings.sizes) != sorted(set(settings.sizes)):
        raise ValueError(f"`sizes` must be at least two rising numbers, got {settings.sizes}.")
    if settings.measurements < 20 or settings.replicas < 1:
        raise ValueError(
            "`measurements` must be at least 20 and `replicas` at least 1, got "
            f"{settings.measurements} and {settings.replicas}."
        )
    if settings.temperature is not None and not settings.temperature > 0:
        raise ValueError(f"`temperature` must be positive, in K, got {settings.temperature}.")
    if settings.amplitude is not None and not settings.amplitude > 0:
        raise ValueError(f"`amplitude` must be positive, in T, got {settings.amplitude}.")
    for size in (*settings.sizes, settings.loop_size):
        magnet.model(size)
    for count in settings.layers:
        mirror(magnet.model(settings.sizes[0], layers=count))  # complains where couplings compete


def _check_bulk(magnet: Magnet) -> None:
    """Checks the ranges of `bulk_moment` and `magnetic_layers`, which above 1 needs that moment."""
    bulk, layers = magnet.bulk_moment, magnet.magnetic_layers
    if bulk is not None and not 0 <= bulk < np.inf:
        raise ValueError(f"`bulk_moment` must be zero or more, in Bohr magnetons, got {bulk}.")
    if layers < 1:
        raise ValueError(f"`magnetic_layers` must be at least 1, got {layers}.")
    if layers > 1 and bulk is None:
        raise ValueError(
            f"`magnetic_layers` is {layers}, but `bulk_moment`, the moment of further layers, is "
            "missing: 0 for a bulk that is not magnetic."
        )


def loop_temperature(magnet: Magnet, settings: Settings) -> float:
    """The temperature of the hysteresis loops, K: the one that the settings give, if they do.

    The default is room temperature, or 0.6 times the monolayer's estimated Curie temperature if
    that is lower.
    """
    if settings.temperature is not None:
        return settings.temperature
    model = magnet.model(settings.sizes[0])
    has_axis = ordered_component(model) == "z"
    estimate = as_scale(random_phase, model) if has_axis else as_scale(mean_field, model)
    return min(ROOM, float(f"{0.6 * estimate:.2g}"))


def _few(layers: Sequence[int]) -> list[int]:
    """The first, a middle and the last of the numbers of layers."""
    return sorted({layers[0], layers[len(layers) // 2], layers[-1]})


def _curie(magnet: Magnet, settings: Settings, count: int, law: Law, key: jax.Array) -> Part:
    """Simulates the ordering temperature of a film of `count` layers, as JSON values.

    `law` says how the anisotropy depends on thickness. The part also holds analytic estimates, and
    the curves of Binder cumulant and magnetization, ``[sizes, temperatures]``, with their errors.
    """
    model = magnet.model(settings.sizes[0], layers=count, law=law)
    curie = curie_temperature(
        model,
        key=key,
        sizes=settings.sizes,
        measurements=settings.measurements,
        replicas=settings.replicas,
    )
    signs = find_pattern(model, ordered_component(model))
    part: Part = {
        "order": "antiferromagnetic" if np.any(signs == -1) else "ferromagnetic",
        "layers": count,
        "law": law,
        "anisotropy": magnet.anisotropy_of(count, law),
        "moment": magnet.moment_of(count),
        "weight": magnet.weight_of(count),
        "temperature": curie.temperature,
        "error": curie.error,
        "binder_at_crossing": curie.binder,
        "temperatures": curie.scans[0].temperatures.tolist(),
        "sizes": list(settings.sizes),
        "estimates": {
            "mean field": as_scale(mean_field, model),
            "random phase": as_scale(random_phase, model),
        },
    }
    # This formula is for monolayers.
    if count == 1:
        part["estimates"]["Torelli and Olsen"] = as_scale(torelli_olsen, model)
    for name in ("binder", "magnetization"):
        pairs = [lattice_scan.values(name) for lattice_scan in curie.scans]
        part[name] = [value.tolist() for value, _ in pairs]
        part[f"{name}_error"] = [error.tolist() for _, error in pairs]
    return part


def _order(magnet: Magnet, settings: Settings, sign: int, key: jax.Array) -> Part:
    """Order, fluctuations and stiffness of the monolayer over a wide range of temperatures."""
    model = _signed(magnet, settings.sizes[-1], sign)
    top = as_scale(mean_field, model.replace(anisotropy=abs(float(model.anisotropy))))
    temperatures = top * np.linspace(0.08, 0.98, 14)
    run = partial(
        scan,
        model,
        measurements=settings.measurements,
        discard=settings.measurements // 4,
        replicas=settings.replicas,
    )
    halves = zip(np.split(temperatures, 2), jax.random.split(key), strict=True)
    cold, warm = (run(half, key=subkey) for half, subkey in halves)  # by the program of `_curie`
    whole = Scan(model, temperatures, cold.averages + warm.averages)
    part: Part = {"temperatures": temperatures.tolist(), "anisotropy": float(model.anisotropy)}
    for name in _CURVES:
        values, errors = whole.values(name)
        part[name], part[f"{name}_error"] = values.tolist(), errors.tolist()
    return part


def _loop(
    magnet: Magnet, settings: Settings, count: int, factor: float, faster: int, key: jax.Array
) -> Part:
    """A hysteresis loop of a film at a multiple of the temperature, at a multiple of the rate."""
    model = magnet.model(settings.loop_size, layers=count, law="surface")
    amplitude = settings.amplitude or 1.3 * max(map(magnet.switching_field, (1, count)))
    temperature = factor * loop_temperature(magnet, settings)
    steps = max(settings.loop_steps // faster, 1)
    loops = (
        hysteresis(
            model,
            temperature,
            key=key,
            amplitude=wider * amplitude,
            steps=wider * steps,  # at the same rate
            replicas=settings.replicas,
        )
        for wider in ((1,) if settings.amplitude else (1, 2, 3, 4))
    )
    loop = next(loops)
    while not _closes(loop) and (wider := next(loops, None)):
        loop = wider
    if not _closes(loop):
        user_warnings.warn(
            f"a loop up to {loop.field[0]:.3g} T does not close: the spins do not turn over in "
            "time. Give a larger `--amplitude`, or more `--loop-steps`."
        )
    signal = dichroism(loop.layers, spacing=magnet.spacing, depth=settings.depth)
    return {
        "layers": count,
        "temperature": loop.temperature,
        "rate": loop.rate,
        "field": loop.field.tolist(),
        "magnetization": loop.magnetization.mean(0).tolist(),
        "dichroism": signal.tolist(),
        "coercivity": loop.coercivity if np.isfinite(loop.coercivity) else None,
        "error": loop.error if np.isfinite(loop.error) else None,
        "remanence": loop.remanence,
    }


def _closes(loop: Loop) -> bool:
    """Whether the branches meet before both ends, at opposite magnetizations."""
    mean, turn = loop.magnetization.mean(0), len(loop.field) // 2
    gaps = mean[2] - mean[-3], mean[turn - 2] - mean[turn + 2], mean[0] + mean[turn]
    return bool(np.abs(gaps).max() < 0.1)


def _quench(model: SpinModel, shares: Sequence[float], key: jax.Array) -> Part:
    """Spins after a quench from random directions, at shares of the mean-field temperature."""
    sampler = heat_bath(model)
    top = as_scale(mean_field, model.replace(anisotropy=abs(float(model.anisotropy))))

    def quench(key: jax.Array, temperature: jax.Array) -> jax.Array:
        start, steps = jax.random.split(key)
        return repeat(sampler, 60).step(steps, sampler.init(start, temperature))[0].spins

    temperatures = top * np.array(shares)
    quenched = run_once(jax.vmap(quench), jax.random.split(key, len(shares)), temperatures)
    pictures = [
        {"temperature": temperature, "spins": spins.round(5).tolist()}
        for temperature, spins in zip(temperatures, np.asarray(quenched, np.float64), strict=True)
    ]
    return {"pictures": pictures, "lattice": dataclasses.asdict(model.lattice)}


def _signed(magnet: Magnet, size: int, sign: int) -> SpinModel:
    """The monolayer with an easy axis (1) or an easy plane (-1) of the same size."""
    return magnet.model(size).replace(anisotropy=sign * abs(magnet.anisotropy))


def name_transition(parts: dict[str, Part]) -> str:
    """What to call the ordering temperature of a study: "Curie", "Néel", or both."""
    orders = {
        part.get("order", "ferromagnetic")
        for name, part in parts.items()
        if name.startswith("curie-")
    }
    names = {"ferromagnetic": "Curie", "antiferromagnetic": "N\u00e9el"}
    return " or ".join(names[order] for order in sorted(orders, reverse=True)) or "Curie"


def write_tables(parts: dict[str, Part], folder: Path) -> None:
    """Writes ``curie.csv``, ``order.csv`` and ``loops.csv``; units stand in their headers."""
    curie = [part for name, part in parts.items() if name.startswith("curie-")]
    rows = [
        [p["law"], p["layers"], p["anisotropy"], p["temperature"], p["error"],
         p["binder_at_crossing"], p.get("moment", "")]
        for p in sorted(curie, key=lambda p: (p["law"], p["layers"]))
    ]  # fmt: skip
    head = ["law", "layers", "anisotropy_meV", "curie_K", "error_K", "binder", "moment_muB"]
    whole_file.write_table(folder / "curie.csv", [head, *rows])
    rows = []
    for kind in ("axis", "plane"):
        part = parts.get(f"order-{kind}", {"temperatures": []})
        for place, temperature in enumerate(part["temperatures"]):
            rows.append([f"easy {kind}", temperature, *(part[name][place] for name in _CURVES)])
    head = ["easy", "temperature_K", "magnetization", "energy_meV", "specific_heat_k"]
    head += ["susceptibility_per_T", "binder", "helicity_meV"]
    whole_file.write_table(folder / "order.csv", [head, *rows])
    rows = []
    for name, part in parts.items():
        if name.startswith("loop-"):
            for values in zip(part["field"], part["magnetization"], part["dichroism"], strict=True):
                rows.append([part["layers"], part["temperature"], part["rate"], *values])
    head = ["layers", "temperature_K", "rate_T_per_sweep", "field_T", "magnetization", "dichroism"]
    whole_file.write_table(folder / "loops.csv", [head, *rows])
