"""What the title of a measured column says: its quantity, its unit, and a field."""

import re

from ...units import UNITS

NAMES = {  # of columns, without their unit
    "shape": r"(((half|full|lorentzian|gaussian) |line ?)?width|[fh]whm|height|amplitude|area"
    r"|(oscillator )?strength)( error)?",
    "error": r"(.* )?(errors?|uncertainty|sigma|std|standard deviation)( .*)?|d ?e|±.*",
    "field": r"((in plane|electric) )*field|f",
    "energy": r"(photon |transition |exciton |line )*(energy|energies|position)|e|hv|ħω|hw",
    "wavelength": r"wave ?length|lambda|λ|wl",
    "computed": r"computed",  # in tables of fitted lines
}
_AXIS = re.compile(
    r"energ|wave ?length|bias|volt|(?<![a-z])(m?e?V|nm|[uv]_?(sd|ds))\b", re.IGNORECASE
)
_LONGEST_AXIS_TITLE = 300  # characters: a longer cell is prose


def split_title(title: str) -> tuple[str, tuple[str, float] | None]:
    """Splits a column title into its name and its unit, as (base unit, factor) or None."""
    text = title.replace("µ", "u").replace("μ", "u").replace("Å", "A").replace("_per_", "/")
    text = re.sub(r"\s*(?:·|\s|\*)\s*(cm|m|um|nm)(?:\^?-1|⁻¹)", r"/\1", text, flags=re.IGNORECASE)
    known = [
        (name, kind, size) for kind in ("meV", "nm", "V/um") for name, size in UNITS[kind].items()
    ]
    for name, kind, factor in sorted(known, key=lambda entry: -len(entry[0])):
        is_exact = name == "A" or (name.startswith("MV") and "mV/" in text)  # milli is not mega
        flags = 0 if is_exact else re.IGNORECASE
        if match := re.search(rf"(?:^|[^A-Za-z]){re.escape(name)}[)\].\s]*$", text, flags):
            return text[: match.start() + match[0][0].isalnum()].rstrip("([/_ "), (kind, factor)
    return text.strip(), None


def kind_of(title: str) -> str | None:
    """Tells which of `NAMES` a column has."""
    name = re.sub(r"[\s_/,-]+", " ", split_title(title)[0]).strip().lower()
    return next((kind for kind, names in NAMES.items() if re.fullmatch(names, name)), None)


def is_unit(title: str) -> bool:
    """Tells whether a title is nothing but a unit of energy, length or field, such as ``[eV]``."""
    name, unit = split_title(title)
    return unit is not None and not name


def names_axis(title: str) -> bool:
    """Tells whether a title speaks of photon energy, wavelength or bias, by name or by unit."""
    if len(title) > _LONGEST_AXIS_TITLE:
        return False
    return kind_of(title) in ("energy", "wavelength") or bool(_AXIS.search(title))


def field_of(title: str) -> tuple[str, float]:
    """Returns the number in a header such as `F = 10 kV/cm`, if any, and the factor to V/um."""
    name, unit = split_title(title)
    number = re.search(r"[+-]?\d[\d.,]*$", name)
    return (number[0], unit[1]) if number and unit and unit[0] == "V/um" else ("", 1.0)
