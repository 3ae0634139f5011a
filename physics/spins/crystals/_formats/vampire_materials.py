"""The material file of VAMPIRE, and what its file `input` adds to the energy.

    H = - sum_i (k_u (S_i . e)^2 + k_c (Sx^4 + Sy^4 + Sz^4) / 2 + mu_s B . S_i)

Lines read ``material[1]:keyword[2] = value !unit``; without a unit, values are in SI.
"""

import re
from typing import NamedTuple

import numpy as np

from ....units import BOHR_MAGNETON, HARTREE
from .parsing import ANGSTROM, JOULE, RYDBERG, beyond_model, direction, integer, number, uniaxial

LARGEST = 1e-17 * JOULE  # meV; VAMPIRE refuses more
ENERGIES = {  # meV
    **{"": JOULE, "J": JOULE, "zJ": 1e-21 * JOULE, "erg": 1e-7 * JOULE, "eV": 1e3, "meV": 1.0},
    **{"Ryd": RYDBERG, "mRyd": 1e-3 * RYDBERG, "Ht": HARTREE},
}
MOMENTS = {  # meV / T
    **dict.fromkeys(("", "J/T", "Amm"), JOULE),
    **dict.fromkeys(("erg/G", "erg/Oe", "abAcmcm"), 1e-3 * JOULE),
    **{"muB": BOHR_MAGNETON, "eV/T": 1e3},
}
FIELDS = {"": 1.0, "T": 1.0, "mT": 1e-3, "uT": 1e-6, "Oe": 1e-4, "kOe": 0.1}  # T
LENGTHS = {"": ANGSTROM, "A": ANGSTROM, "nm": 1.0, "um": 1e3, "mm": 1e6, "cm": 1e7, "m": 1e9}  # nm
DEFAULT_MOMENT = 1.72  # Bohr magnetons
AXIS, CUBIC = "uniaxial-anisotropy-constant", "cubic-anisotropy-constant"
EXCHANGE, BIQUADRATIC = "exchange-matrix", "biquadratic-exchange-matrix"
SYNONYMS = {
    f"second-order-{AXIS}": AXIS,
    f"fourth-order-{CUBIC}": CUBIC,
    f"{EXCHANGE}-1st-nn": EXCHANGE,
    f"{BIQUADRATIC}-1st-nn": BIQUADRATIC,
    "biquadratic-exchange": BIQUADRATIC,
}
USED = {
    *SYNONYMS.values(),
    *("atomic-spin-moment", "non-magnetic", "uniaxial-anisotropy-direction"),
    *("cubic-anisotropy-direction-1", "cubic-anisotropy-direction-2"),
}
IRRELEVANT = re.compile(  # names, dynamics, heating, constraints, transport, shapes of samples
    r"material-(name|element)|damping-constant|relative-gamma|initial-.*|constrain.*|fmr-.*"
    r"|(m..imum-|use-phonon-)?temperature|.*torque.*|spin-(diffusion|polarisation|accumulation).*"
    r"|diffusion-constant|sd-exchange-constant|(spin-)?resist.*|tunnel-barrier|current-.*"
    r"|enable-st-fields|tmrenable|micro-cell-.*|st-output-rate|micromagnetic-.*|domain-wall-.*"
    r"|geometry-file|core-shell-size|interface-roughness|continuous|fill-.*|voronoi-.*"
    r"|.*-unit-vector|.*-basis-vector-\d|temperature-rescaling-curie-temperature"
)
NEUTRAL = {"density": 1.0, "maximum-height": 1.0}  # values that change nothing; 0 for other terms
LINE = re.compile(r"material\[(\d+)\]:([\w-]+)(?:\[(\d+)\])?(?:=(.*))?")


class Material(NamedTuple):
    """A kind of atoms; energies in meV."""

    moment: float  # Bohr magnetons
    anisotropy: np.ndarray  # [3, 3]
    cubic: float  # C of `Crystal`
    cubic_axes: np.ndarray  # [3, 3]
    exchange: dict[int, np.ndarray]  # [3] for x, y and z, by the other material
    biquadratic: dict[int, float]
    is_magnetic: bool


def read_materials(text: str, remarks: list[str]) -> dict[int, Material]:
    """Parses a material file; the keys count from 0, as unit cell files number materials."""
    # For each material: the text of each value, by keyword and index of the other material.
    by_kind: dict[int, dict[tuple[str, int], str]] = {}
    for line in _lines(text):
        if line.lower().startswith("material:num-materials"):
            continue
        if not (match := LINE.fullmatch(line.lower())):
            raise ValueError(f"{line!r:.80} is not 'material[1]:keyword = value'; correct it.")
        kind, name, value = integer(match[1]) - 1, SYNONYMS.get(match[2], match[2]), match[4] or ""
        values = by_kind.setdefault(kind, {})
        if name in (EXCHANGE, BIQUADRATIC) and not match[3]:
            raise ValueError(f"`{match[2]}` needs the other material, as in {match[2]}[1].")
        if name in USED:
            values[name, integer(match[3] or "1") - 1] = value
        elif name == "temperature-rescaling-exponent":
            if number(value) != 1:
                remarks.append(f"`{name}` is left out: temperatures are those of classical spins.")
        elif not IRRELEVANT.fullmatch(name) and not _is_neutral(name, value, kind):
            raise beyond_model(f"`{name:.60}` in its materials", "VAMPIRE")
    return {kind: _material(values) for kind, values in by_kind.items()}


def read_settings(text: str) -> dict[str, str]:
    """The values of a file `input` by their keywords."""
    parts = (line.partition("=") for line in _lines(text))
    return {name.lower(): value.strip('"') for name, _, value in parts}


def applied_field(settings: dict[str, str]) -> np.ndarray | None:
    """The field of a file `input`, T."""
    name = "sim:applied-field-strength"
    if not (strength := _quantity(name, settings.get(name, "0"), FIELDS)[0]):
        return None
    if angles := [key for key in settings if key.startswith("sim:applied-field-angle")]:
        raise ValueError(f"`{angles[0]:.60}` is not read; give sim:applied-field-unit-vector.")
    return strength * _axis(settings.get("sim:applied-field-unit-vector", "0,0,1"))


def cell_size(settings: dict[str, str]) -> np.ndarray:
    """The edges of a built-in cell in a file `input`, nm."""
    size = np.full(3, 3.54 * ANGSTROM)
    for name, value in settings.items():
        if match := re.fullmatch(r"dimensions:unit-cell-size(?:-([xyz]))?", name):
            axes = "xyz".index(match[1]) if match[1] else slice(3)
            size[axes] = _quantity(name, value, LENGTHS)[0]
    return size


def _lines(text: str) -> list[str]:
    """The lines of a text that are not empty, without comments and spaces."""
    return list(filter(None, ("".join(line.split("#")[0].split()) for line in text.splitlines())))


def _is_neutral(name: str, value: str, kind: int) -> bool:
    """Whether a keyword that is not read has a value that leaves material `kind` unchanged."""
    neutral = kind + 1 if name == "unit-cell-category" else NEUTRAL.get(name, 0.0)
    try:
        return all(number(word) == neutral for word in value.split("!")[0].split(","))
    except ValueError:
        return False


def _quantity(name: str, value: str, units: dict[str, float], most: int = 1) -> np.ndarray:
    """Parses "value!unit" of the keyword `name`: one number, or `most` separated by commas.

    The numbers are multiplied by their unit's factor in `units`.
    """
    words, _, unit = value.partition("!")
    factors = {key.lower(): factor for key, factor in units.items()}
    if unit.lower() not in factors:
        known = ", ".join(f"!{key}" for key in units if key)
        raise ValueError(f"the unit of `{name}` must be one of {known}; got !{unit:.40}.")
    parts = words.split(",") if words.count(",") == most - 1 else [words]
    return factors[unit.lower()] * np.array([number(part) for part in parts])


def _energy(name: str, value: str, most: int = 1) -> np.ndarray:
    """Parses "value!unit" of the keyword `name` into meV: one number, or `most` of them."""
    energy = _quantity(name, value, ENERGIES, most)
    if np.abs(energy).max() > LARGEST:
        raise ValueError(f"`{name}` = {value:.40} is too large; give joules, or a unit like !meV.")
    return energy


def _axis(value: str) -> np.ndarray:
    if value.count(",") != 2:
        raise ValueError(f"a direction must be three numbers x, y, z, got {value!r:.60}.")
    return direction(np.array([number(word) for word in value.split(",")]))


def _material(values: dict[tuple[str, int], str]) -> Material:
    """A `Material` in meV and Bohr magnetons, with defaults for what is not given.

    `values` holds texts such as "1.72!muB" by keyword and index of the other material, which only
    exchange constants use.
    """
    single = {name: value for (name, _), value in values.items()}
    name = "atomic-spin-moment"
    moment = _quantity(name, single.get(name, f"{DEFAULT_MOMENT}!muB"), MOMENTS)[0] / BOHR_MAGNETON
    if moment > 1e8:
        raise ValueError(f"`{name}` = {single[name]:.40} is too large; give the unit !muB.")
    axis = _axis(single.get("uniaxial-anisotropy-direction", "0,0,1"))
    first = _axis(single.get("cubic-anisotropy-direction-1", "1,0,0"))
    second = _axis(single.get("cubic-anisotropy-direction-2", "0,1,0"))
    return Material(
        moment,
        uniaxial(_energy(AXIS, single.get(AXIS, "0"))[0], axis),
        # VAMPIRE's cubic term has a factor 1/2 that `Crystal` lacks.
        _energy(CUBIC, single.get(CUBIC, "0"))[0] / 2,
        np.array([first, second, np.cross(first, second)]),
        {
            other: np.resize(_energy(name, value, 3), 3)
            for (name, other), value in values.items()
            if name == EXCHANGE
        },
        {
            other: _energy(name, value)[0]
            for (name, other), value in values.items()
            if name == BIQUADRATIC
        },
        single.get("non-magnetic", "false") in ("false", "0"),
    )
