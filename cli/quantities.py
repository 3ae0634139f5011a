"""Numbers with a unit as options: ``--band-gap 1890``, ``--band-gap 1.89eV``."""

from typing import Annotated, Any

from tyro.constructors import PrimitiveConstructorSpec

UNITS = {  # of the option, and of what may be given instead
    "meV": {"meV": 1.0, "eV": 1e3, "ueV": 1e-3},
    "nm": {"nm": 1.0, "um": 1e3, "A": 0.1, "Angstrom": 0.1, "pm": 1e-3},
    "V/um": {"V/um": 1.0, "MV/m": 1.0, "mV/nm": 1.0, "kV/cm": 0.1, "MV/cm": 100.0, "V/nm": 1e3,
             "V/m": 1e-6},
    "T": {"T": 1.0, "mT": 1e-3, "kOe": 0.1, "Oe": 1e-4},
    "K": {"K": 1.0},
    "ps": {"ps": 1.0, "fs": 1e-3, "ns": 1e3},
}  # fmt: skip


def split_unit(text: str, unit: str) -> tuple[str, str]:
    """Splits text into value and unit (`unit` if absent); ValueError for an incompatible one."""
    last = max((place for place, letter in enumerate(text) if letter in "0123456789."), default=-1)
    number, given = text[: last + 1], text[last + 1 :]
    name = given.strip().replace("µ", "u").replace("μ", "u").replace("Å", "A")
    if name and name not in UNITS[unit]:
        raise ValueError(f"{text!r} has no unit of {', '.join(UNITS[unit])}")
    return number, name or unit


def read_number(text: str, unit: str) -> float:
    """Parses text such as ``1.89 eV`` into a value in `unit`, or raises ValueError."""
    try:
        return float(text)  # also inf
    except ValueError:
        number, given = split_unit(text, unit)
        return float(number) * UNITS[unit][given]


def _option(unit: str) -> Any:
    def read(words: list[str]) -> float:
        return read_number(words[0], unit)

    return PrimitiveConstructorSpec(
        nargs=1,
        metavar="FLOAT",
        instance_from_str=read,
        is_instance=lambda value: isinstance(value, float | int),
        str_from_instance=lambda value: [str(value)],
    )


Energy = Annotated[float, _option("meV")]
Length = Annotated[float, _option("nm")]
Field = Annotated[float, _option("T")]
Temperature = Annotated[float, _option("K")]
Duration = Annotated[float, _option("ps")]
