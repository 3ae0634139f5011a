"""Texts as they are written, for alignment: how their numbers may be spoken."""

import re
from collections.abc import Iterator

from ..core.guards import extras
from .text import normalize

with extras.needed("speech"):
    from num2words import num2words

_NUMBER = re.compile(
    r"(?<!\w)(?P<currency>[$\u00a3\u20ac])?(?P<whole>[0-9]{1,3}(?:,[0-9]{3}){1,4}|[0-9]{1,15})"
    r"(?:\.(?P<fraction>[0-9]+))?(?P<suffix>%|st|nd|rd|th)?(?!\w)"
)
_UNITS = {"$": ("dollar", "cents"), "\u00a3": ("pound", "pence"), "\u20ac": ("euro", "cents")}

Unit = tuple[str, list[str]]
"""A word or a number, and its readings as normalized texts, the likeliest first."""


def split(text: str, language: str) -> list[Unit]:
    """Returns the normalized words of a text, and in English its numbers as they are written."""
    units, position = [], 0

    def add_words(passage: str) -> None:
        units.extend((word, [word]) for word in normalize(passage, language=language).split())

    for number in _NUMBER.finditer(text) if language == "en" else ():
        add_words(text[position : number.start()])
        units.append((number[0], list(dict.fromkeys(map(normalize, _read(number))))))
        position = number.end()
    add_words(text[position:])
    return units


def _read(number: re.Match[str]) -> Iterator[str]:
    """Lists the ways to say a number, the likeliest first; `normalize` spells remaining digits."""
    currency, whole, fraction, suffix = number.group("currency", "whole", "fraction", "suffix")
    value = int(whole.replace(",", ""))
    spelled = num2words(value, to="cardinal" if suffix in (None, "%") else "ordinal")
    # 105: "one hundred five", "one hundred and five", "a hundred and five"
    readings = [
        spelled.replace(" and ", " "),
        spelled,
        re.sub("^one (?=hun|tho|mil)", "a ", spelled),
    ]
    if 1100 <= value <= 9999 and "," not in whole and not suffix:
        # In pairs, as "nineteen eighty"; that comes first where it may be a year.
        readings.insert(0 if value < 2100 else len(readings), num2words(value, to="year"))

    if number[0].isdecimal():
        digit_by_digit = [whole, whole.replace("0", " oh ")]
        is_code = whole[0] == "0" or len(whole) > 4  # such as a telephone number
        yield from digit_by_digit + readings if is_code else readings + digit_by_digit
        return

    unit, subunit = _UNITS.get(currency, ("percent" if suffix == "%" else "", ""))
    if currency and value != 1:
        unit += "s"
    for reading in readings:
        if currency and len(fraction or "") == 2:  # a price
            cents = num2words(int(fraction)) if int(fraction) else ""
            yield f"{reading} {unit} and {cents} {subunit}" if cents else f"{reading} {unit}"
            yield f"{reading} {cents}"
        else:
            yield f"{reading} point {fraction} {unit}" if fraction else f"{reading} {unit}"
