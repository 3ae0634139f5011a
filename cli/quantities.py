"""Numbers with a unit as options: ``--band-gap 1890``, ``--band-gap 1.89eV``."""

from typing import Annotated, Any

from tyro.constructors import PrimitiveConstructorSpec

from ..physics.units import UNITS as UNITS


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
    """Tells tyro how to parse an option that is a number in `unit`, or has a unit of its own.

    With the unit "meV", both ``1890`` and ``1.89eV`` give 1890.0.
    """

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
