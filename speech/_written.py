"""Texts as they are written, for alignment: how their numbers may be spoken."""

import re
from collections.abc import Iterator

from num2words import num2words

from .text import normalize

_NUMBER = re.compile(
    r"(?<!\w)(?P<currency>[$\u00a3\u20ac])?(?P<whole>[0-9]{1,3}(?:,[0-9]{3}){1,4}|[0-9]{1,15})"
    r"(?:\.(?P<fraction>[0-9]+))?(?P<suffix>%|st|nd|rd|th)?(?!\w)"
)
_UNITS = {"$": ("dollar", "cent"), "\u00a3": ("pound", "pence"), "\u20ac": ("euro", "cent")}

Unit = tuple[str, list[str]]
"""A word or a number, and its readings as normalized texts, the likeliest first."""


def split(text: str, language: str) -> list[Unit]:
    """The normalized words of a text, and in English its numbers as they are written."""
    units, done = [], 0
    for number in [*(_NUMBER.finditer(text) if language == "en" else ()), None]:
        before = text[done : number.start() if number else None]
        units += [(word, [word]) for word in normalize(before, language=language).split()]
        if number:
            units.append((number[0], [*dict.fromkeys(map(normalize, _read(number)))]))
            done = number.end()
    return units


def _read(number: re.Match[str]) -> Iterator[str]:
    currency, whole, fraction, suffix = number.group("currency", "whole", "fraction", "suffix")
    value, is_bare = int(whole.replace(",", "")), number[0].isdecimal()
    cardinal = num2words(value, to="ordinal" if suffix not in (None, "%") else "cardinal")
    wholes = [
        cardinal.replace(" and ", " "),
        cardinal,
        re.sub("^one (?=hun|tho|mil)", "a ", cardinal),
    ]
    if 1100 <= value <= 9999 and "," not in whole and not suffix:
        wholes.insert(0 if value < 2100 else 3, num2words(value, to="year"))
    if is_bare:  # `normalize` spells digits
        digits = [whole, whole.replace("0", " oh ")]
        yield from digits + wholes if whole[0] == "0" or len(whole) > 4 else wholes + digits
        return
    unit, small = _UNITS.get(currency, ("percent" if suffix == "%" else "", ""))
    unit += "s" * (bool(currency) and value != 1)
    for said in wholes:
        if currency and len(fraction or "") == 2:
            cents = num2words(int(fraction)) if int(fraction) else ""
            yield f"{said} {unit}" + f" and {cents} {small}{'s' * (small == 'cent')}" * bool(cents)
            yield f"{said} {cents}"
        else:
            yield f"{said} {f'point {fraction}' if fraction else ''} {unit}"
