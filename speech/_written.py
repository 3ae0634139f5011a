"""Texts as they are written: their training targets, and how their numerals may be spoken.

A text does not tell whether "1984" was a year, a count or a code. So a target spells out only what
has one reading, and keeps the rest as written; scoring and alignment accept any usual reading. The
words of a number come from num2words; this module knows what surrounds them, as in prices, dates
and times. Outside English it knows the readings of plain numbers, prices and percentages, in
languages whose cardinals hardly inflect.

A reading is one way to speak a numeral or a symbol, in words. A code is a string of digits that is
spoken digit by digit, such as a PIN. A scale is a word such as "million". `normalize` converts a
text to lower case without punctuation, and in English spells remaining digits one by one.
"""

import dataclasses
import itertools
import re
from collections.abc import Iterable, Iterator

from ..core.guards import extras
from .text import INVISIBLE, SYMBOL, has_numerals, normalize, normalize_words, remove_marks

with extras.needed("speech"):
    from num2words import num2words

Unit = tuple[str, list[str]]
"""A word or a numeral, and its readings as normalized texts, the likeliest first."""

_MAX_DIGITS = 15  # a longer number is read digit by digit
_CONTEXT = 24  # characters before or after a numeral, in which a month or a cue is looked for
_FRACTIONS = dict(zip("¼½¾⅓⅔⅛", ((1, 4), (1, 2), (3, 4), (1, 3), (2, 3), (1, 8)), strict=True))
_MAX_READINGS = 16  # of a word such as "24/7", whose numerals multiply them


def make_target(text: str, language: str) -> str:
    """Normalizes a transcript for training, without guessing how it was spoken.

    English spells out the whole numbers below 100, also as ordinals, prices and percentages, and
    the symbols that have one name. All other numerals and symbols stay as written. Marks such as
    ``[noise]`` are left out.

    Example:
        >>> from gossamer.speech._written import make_target
        >>> make_target("R&D cost $25 in 1984.", "en")
        'r and d cost twenty five dollars in 1984'
    """
    text = remove_marks(INVISIBLE.sub("", text))
    if not has_numerals(text):  # as most texts; this takes half the time
        return normalize(text, language=language)
    if language == "en":
        text = _ENGLISH.sub(_spell_if_unambiguous, text)
    return normalize_words(text, language)


def spell(text: str, language: str) -> str:
    """Normalizes a text with each numeral in its likeliest reading, where only words will do.

    Example:
        >>> from gossamer.speech._written import spell
        >>> spell("Born in 1984.", "en")
        'born in nineteen eighty four'
    """
    return " ".join(readings[0] for _, readings in split(text, language))


def list_readings(word: str, language: str) -> list[str]:
    """Lists the usual ways to say a word of a target, such as "401k", the likeliest first."""
    combinations = itertools.product(*(readings for _, readings in split(word, language)))
    return [" ".join(words) for words in itertools.islice(combinations, _MAX_READINGS) if words]


def split(text: str, language: str, *, reads_symbols: bool = True) -> list[Unit]:
    """Splits a text into normalized words and written numerals and symbols, each with its readings.

    "Gate 7" gives ``[("gate", ["gate"]), ("7", ["seven"])]``. Without `reads_symbols`, a symbol
    that belongs to no numeral is dropped.
    """
    text = INVISIBLE.sub("", text)
    units, position = [], 0

    def add_words(passage: str) -> None:
        units.extend((word, [word]) for word in normalize(passage, language=language).split())

    for numeral, readings in _find_numerals(text, language):
        if numeral.lastgroup == "symbol" and not (reads_symbols and readings):
            continue
        add_words(text[position : numeral.start()])
        normalized = (normalize(reading, language=language) for reading in readings)
        units.append((numeral[0], list(dict.fromkeys(normalized))))
        position = numeral.end()
    add_words(text[position:])
    return units


def _find_numerals(text: str, language: str) -> Iterator[tuple[re.Match[str], list[str]]]:
    """Yields each numeral of a text with its readings; nothing for an unsupported language."""
    if language == "en":
        return ((numeral, _read_english(numeral)) for numeral in _ENGLISH.finditer(text))
    if language in _LANGUAGES:
        numerals = (x for x in _OTHER.finditer(text) if not _may_be_ordinal(x, language))
        return ((numeral, _read_non_english(numeral, language)) for numeral in numerals)
    return iter(())


def _combine(*parts: Iterable[str]) -> list[str]:
    """Joins one reading of each part, in all combinations; the first has each part's first."""
    return [" ".join(combination) for combination in itertools.product(*parts)]


# English.

_WHOLE = r"(?:[0-9]{1,3}(?:,[0-9]{3}){1,4}(?![0-9])|[0-9]+)"
_AMOUNT = rf"(?:{_WHOLE}(?:\.[0-9]+)?|(?<![\w.])\.[0-9]+)"
_ENGLISH = re.compile(
    rf"""
      (?P<hour>2[0-3]|[01]?[0-9]):(?P<minute>[0-5][0-9])(?![0-9]|:[0-9])
    | (?P<telephone>
          \+?(?:[0-9]{{1,3}}[-.])?(?:\([0-9]{{3}}\)\ ?|[0-9]{{3}}[-.])[0-9]{{3}}[-.][0-9]{{4}}
        | [0-9]{{3}}-(?!1000)[0-9]{{4}} | \+[0-9]{{7,}})(?![0-9])
    | (?P<version>[0-9]+(?:\.[0-9]+){{2,}})
    | (?:(?P<integer>[0-9]+)\ ?)?(?P<glyph>[{"".join(_FRACTIONS)}])
    | (?<!/)(?:(?P<mixed>[0-9]+)\ )?(?P<above>1(?=/[2-8])|2(?=/[35])|3(?=/[458])|[57](?=/8))
        /(?P<below>[2-8])(?![0-9/])
    | (?P<ordinal>{_WHOLE})(?:st|nd|rd|th)\b
    | (?:(?<!\w)['\u2019])?(?P<plural>[0-9]*0(?=s)|[0-9]+(?=['\u2019]))['\u2019]?s\b
    | (?P<sign>(?<![^\s(])[-\u2212+])? (?P<currency>[$£€¥])? (?P<amount>{_AMOUNT})
        (?:(?<![-/][0-9])[-\u2013](?P=currency)?(?P<upper>{_AMOUNT})(?![-/]?[0-9]))?
        (?:\ ?(?P<scale>thousand|million|billion|trillion|(?(currency)(?<!\ )(?:k|m|bn?)|(?!)))\b)?
        (?:\ ?(?P<unit>[%¢]|°(?:[CF]\b)?|(?(currency)(?!)|[£€](?![0-9]))))?
    | (?P<symbol>{SYMBOL})
    """,
    re.VERBOSE | re.IGNORECASE,
)
# The numerals that have one reading. From 100 on, speakers differ: "105" is "one hundred five",
# "a hundred and five" or "one oh five".
_BELOW_100 = re.compile(
    r"[$£€¥]?[1-9]?[0-9](?:st|nd|rd|th| (?:thousand|[mb]illion|trillion))? ?[%¢£€]?", re.IGNORECASE
)
_SYMBOLS = {
    "&": ["and"],
    "@": ["at"],
    "+": ["plus"],
    "%": ["percent"],
    "=": ["equals", "is", "is equal to"],
    "#": ["number", "pound", "hash", "hashtag", "sharp"],
    "*": ["star", "times", "asterisk"],
    "<": ["less than", "is less than"],
    ">": ["greater than", "is greater than", "more than"],
    "\xd7": ["times", "by"],
    "÷": ["divided by", "over"],
    "°": ["degrees", "degree"],
    "§": ["section", "paragraph"],
    "$": ["dollars", "dollar"],
    "£": ["pounds", "pound"],
    "€": ["euros", "euro"],
}
# Of each symbol: one, several, one hundredth, and several hundredths.
_CURRENCIES = {
    "$": ("dollar", "dollars", "cent", "cents"),
    "£": ("pound", "pounds", "penny", "pence"),
    "€": ("euro", "euros", "cent", "cents"),
    "¥": ("yen", "yen", "sen", "sen"),
}
_UNITS = {
    "%": ("percent", "percent"),
    "¢": ("cent", "cents"),
    "°": ("degree", "degrees"),
    "°c": ("degree celsius", "degrees celsius"),
    "°f": ("degree fahrenheit", "degrees fahrenheit"),
}
_SCALES = {"k": "thousand", "m": "million", "b": "billion", "bn": "billion"}
_SIGNS = {"": [""], "+": ["plus"], "-": ["minus", "negative"], "\u2212": ["minus", "negative"]}
# "May" and "March" are verbs too, so they count only with their capital.
_MONTH = (
    r"\b(?:May|March|(?i:january|february|april|june|july|august|september|october|november"
    r"|december))\b"
)
# Beside what may be a month, in any spelling, a number may be a day: "May 5" is also "May fifth".
_ANY_MONTH = (
    r"(?i:\b(?:jan(?:uary)?|feb(?:ruary)?|mar(?:ch)?|apr(?:il)?|may|june?|july?|aug(?:ust)?"
    r"|sept?(?:ember)?|oct(?:ober)?|nov(?:ember)?|dec(?:ember)?)\b)"
)
# Words after which several digits are keys to press, or a code.
_CODE_CUE = re.compile(
    r"\b(?:dial|press|enter|extension|ext|pin|code|password|mailbox|zip)\b(?: number| is)*\W*$",
    re.IGNORECASE,
)


def _spell_if_unambiguous(numeral: re.Match[str]) -> str:
    """Returns the words of a match of `_ENGLISH` if it has one reading, or else its text."""
    if numeral["symbol"]:
        is_unambiguous = len(_SYMBOLS.get(numeral[0], ())) == 1
    else:
        before, after = _find_context(numeral)
        # As in "24/7", "1/2/2020" or "10²".
        is_part = re.search(r"\d[-\u2013.,:/'^]?$", before) or re.match(
            r"[-\u2013.,:/'^]?[\d²³]", after
        )
        is_day = _may_be_day(numeral[0], before, after)
        is_unambiguous = _BELOW_100.fullmatch(numeral[0]) and not (is_part or is_day)
    return f" {normalize(_read_english(numeral)[0])} " if is_unambiguous else numeral[0]


def _find_context(numeral: re.Match[str]) -> tuple[str, str]:
    """Returns the text just before a numeral, and the text just after it."""
    text, (start, end) = numeral.string, numeral.span()
    return text[max(0, start - _CONTEXT) : start], text[end : end + _CONTEXT]


def _may_be_day(numeral: str, before: str, after: str) -> bool:
    """Whether a numeral is a number up to 31 beside the name of a month."""
    if not (numeral.isdecimal() and len(numeral) <= 2 and 1 <= int(numeral) <= 31):
        return False
    return bool(re.search(rf"{_ANY_MONTH}\.? $", before) or re.match(f" {_ANY_MONTH}", after))


def _read_english(numeral: re.Match[str]) -> list[str]:
    """Lists the ways to say a numeral, the likeliest first; `normalize` spells remaining digits.

    `numeral` is a match of `_ENGLISH`, whose named groups tell its kind: a symbol, a time, a
    telephone number, a version, a fraction, an ordinal, a plural, or else a number with its unit.
    """
    if numeral["symbol"]:
        return _SYMBOLS.get(numeral[0], [])
    before, after = _find_context(numeral)
    if numeral["hour"]:
        return _read_time(int(numeral["hour"]), int(numeral["minute"]), after)
    if telephone := numeral["telephone"]:  # digit by digit, or with the toll-free 800 as a number
        spoken = telephone.replace("+", "plus ")
        return [*_read_digits(spoken), spoken.replace("800", " eight hundred ", 1)]
    if version := numeral["version"]:
        parts = [_read_integer(part)[0] for part in version.split(".")]
        return [f" {separator} ".join(parts) for separator in ("point", "dot", "")]
    if numeral["glyph"]:  # as "1½"
        return _read_fraction(numeral["integer"], *_FRACTIONS[numeral["glyph"]])
    if numeral["above"]:  # as "1 3/4"
        return _read_fraction(numeral["mixed"], int(numeral["above"]), int(numeral["below"]))
    if ordinal := numeral["ordinal"]:
        return _read_integer(ordinal, "ordinal")
    if plural := numeral["plural"]:  # as "1990s"
        readings = _read_in_context(plural, before="", after="")
        if not plural.startswith("0"):  # Only the likes of "00s" are read digit by digit.
            readings = [reading for reading in readings if not reading[0].isdigit()]
        return [_pluralize(reading) for reading in readings]
    if numeral[0] == numeral["amount"] and numeral[0].isdigit():  # The match is only digits.
        return _read_in_context(numeral[0], before, after)
    return _read_quantity(numeral)


def _read_in_context(digits: str, before: str, after: str) -> list[str]:
    """Reads bare digits, which may be a count, a year, a day of a month or a code.

    All plausible readings are listed, the likeliest first. `before` and `after` are the text around
    the digits: "1984" begins with "nineteen eighty four", but after "dial " digit by digit, and "3"
    after "May " begins with "third".
    """
    digit_by_digit = _read_digits(digits)
    if len(digits) > _MAX_DIGITS:
        return digit_by_digit
    value, readings = int(digits), _read_integer(digits)
    hundreds, last_two = divmod(value, 100)
    if 100 < value < 1000 and last_two >= 10:  # as "room one twenty"
        readings.append(f"{num2words(hundreds)} {num2words(last_two)}")
    is_round = value % 1000 == 0
    if 1000 < value < 10_000 and not is_round:  # as "nineteen eighty four"
        in_pairs = [num2words(value, to="year")]
        if 1 <= last_two <= 9:  # as "twenty oh five"
            in_pairs.append(f"{num2words(hundreds)} oh {last_two}")
        # Pairs come first for likely years; 2001 to 2009 are rather "two thousand one" and so on.
        is_year = 1100 <= value < 2000 or 2010 <= value < 2100
        readings = in_pairs + readings if is_year else readings + in_pairs
    if _may_be_day(digits, before, after):
        day = num2words(value, to="ordinal")
        if re.search(f"{_MONTH} $", before):
            return [day, f"the {day}", *readings]
        if re.match(f" {_MONTH}", after):
            return [f"{day} of", f"the {day} of", day, *readings]
        readings += [day, f"the {day}", f"{day} of", f"the {day} of"]
    if digits == "0":
        return digit_by_digit
    # A quantity of five digits is written with a comma, unless it is round.
    is_long = len(digits) > 4 and not is_round
    follows_cue = len(digits) > 2 and _CODE_CUE.search(before)  # a word such as "dial" or "pin"
    is_code = digits[0] == "0" or is_long or follows_cue
    return digit_by_digit + readings if is_code else readings + digit_by_digit


def _read_quantity(numeral: re.Match[str]) -> list[str]:
    """Reads a number or a range with its sign, scale and unit, as "-3.5%" or "$5-10 million".

    The latter has the groups currency "$", amount "5", upper "10" and scale "million", and its
    likeliest reading is "five to ten million dollars".
    """
    amount, upper, scale = numeral["amount"], numeral["upper"], (numeral["scale"] or "").lower()
    symbol = numeral["currency"] or (numeral["unit"] or "").lower()
    signs = _SIGNS[numeral["sign"] or ""]
    singular, plural, *_ = _CURRENCIES.get(symbol) or _UNITS.get(symbol) or ("", "")
    has_cents = symbol in _CURRENCIES and re.search(r"\.[0-9]{2}$", amount)
    if has_cents and not (upper or scale):
        return _combine(signs, _read_price(amount, *_CURRENCIES[symbol]))

    def read(number: str) -> list[str]:
        is_bare = number.isdigit() and not (symbol or scale or numeral["sign"])
        return _read_in_context(number, "", "") if is_bare else _read_decimal(number)

    numbers = read(amount)
    if upper:
        # A hyphen between falling or padded numbers, as in a score or a code, is often silent.
        is_range = float(amount.replace(",", "")) < float(upper.replace(",", ""))
        connectors = ("to", "", "through") if is_range and amount[0] != "0" else ("", "to")
        numbers = _combine(numbers, connectors, read(upper))
    elif amount == "1" and (scale or symbol in _CURRENCIES):
        numbers.append("a")  # as "a million" or "a dollar"
    # Before a noun the unit is singular, as in "a $5 bill".
    units = [singular] if amount == "1" and not (upper or scale) else [plural, singular]
    if symbol == "%":
        units.append("per cent")
    return _combine(signs, numbers, [_SCALES.get(scale, scale)], units)


def _read_price(amount: str, unit: str, units: str, cent: str, cents: str) -> list[str]:
    """Lists the readings of a price with two decimals, such as "5.99", the likeliest first.

    The other arguments are the singular and plural of the currency and of its hundredth, such as
    "dollar", "dollars", "cent" and "cents".
    """
    whole, _, hundredths = amount.partition(".")
    integer_words = _read_integer(whole or "0")
    num_cents = int(hundredths)
    currency_names = [unit if whole == "1" else units]
    if whole == "1":
        integer_words.append("a")  # as "a dollar"
    if num_cents == 0:
        return _combine(integer_words, currency_names)

    cent_number = num2words(num_cents)
    cent_name = cent if num_cents == 1 else cents
    is_below_one = not whole.strip("0")
    if is_below_one:
        return [f"{cent_number} {cent_name}"]
    endings = [f"and {cent_number} {cent_name}", f"{cent_number} {cent_name}", cent_number]
    with_currency = _combine(integer_words, currency_names, endings)
    # Also without the currency's words, as "five ninety nine" or "five oh five".
    bare_ending = cent_number if num_cents >= 10 else f"oh {cent_number}"
    return with_currency + _combine(_read_integer(whole), [bare_ending])


def _read_decimal(number: str) -> list[str]:
    """Lists the readings of a number that may have a decimal point, the likeliest first."""
    whole, _, fraction = number.partition(".")
    if not fraction:
        return _read_integer(whole)
    if whole == "":  # as ".5"
        integer_words = [""]
    elif whole == "0":
        integer_words = ["zero", "", "oh", "nought"]
    else:
        integer_words = _read_integer(whole)
    readings = _combine(integer_words, ["point"], _read_digits(fraction))
    if len(fraction) == 2 and fraction[0] != "0":  # as "three point fourteen"
        readings += _combine(integer_words, ["point"], [num2words(int(fraction))])
    if fraction == "5" and whole.strip("0"):  # 2.5, but not 0.5
        readings += _combine(integer_words, ["and a half"])
    return readings


def _read_integer(digits: str, kind: str = "cardinal") -> list[str]:
    """Reads 105 as "one hundred five", "one hundred and five" and "a hundred and five".

    `kind` is "cardinal" or "ordinal". The list may have duplicates, which `split` removes.
    """
    digits = digits.replace(",", "")
    if len(digits) > _MAX_DIGITS:
        return [digits]  # `normalize` spells them one by one.
    value = int(digits)
    spelled = num2words(value, to=kind)
    readings = [spelled.replace(" and ", " "), spelled]
    readings += [re.sub("^one (?=hundred|thousand|.illion)", "a ", x) for x in readings]
    if kind == "ordinal":  # as "hundredth"
        readings.append(re.sub("^one (?=hundred|thousand|.illion)", "", spelled))
    elif 1000 < value < 10_000 and value % 1000 != 0 and value % 100 == 0:  # as "twelve hundred"
        readings.append(f"{num2words(value // 100)} hundred")
    return readings


def _read_digits(digits: str) -> list[str]:
    """Lists digit-by-digit readings, with 0 as "zero" or "oh"; `normalize` spells the digits."""
    return [digits, digits.replace("0", " oh ")]


def _read_time(hour: int, minute: int, after: str) -> list[str]:
    """Lists the readings of a clock time, the likeliest first; `after` is the following text."""
    hours = [num2words(hour)]
    if hour > 12:
        hours.append(num2words(hour - 12))
    if not minute:
        # Nobody says "o'clock" before "a.m.", or after "fourteen".
        omits_oclock = hour > 12 or re.match(r" ?(?:[ap]\.?m\b|o.clock)", after, re.IGNORECASE)
        return _combine(hours, ["", "o'clock", "hundred"] if omits_oclock else ["o'clock", ""])
    minutes = num2words(minute)
    readings = _combine(hours, [minutes] if minute >= 10 else [f"oh {minutes}", f"zero {minutes}"])
    if minute <= 30:  # as "quarter past three"
        minutes_past = {15: ["quarter", "a quarter"], 30: ["half"]}.get(minute, [minutes])
        return readings + _combine(minutes_past, ["past"], hours)
    minutes_left = ["quarter", "a quarter"] if minute == 45 else [num2words(60 - minute)]
    next_hour = hour % 12 + 1
    return readings + _combine(minutes_left, ["to"], [num2words(next_hour)])


def _read_fraction(whole: str | None, above: int, below: int) -> list[str]:
    """Lists the readings of the fraction `above` / `below`, after an optional integer part.

    The likeliest comes first: "one half" for 1/2, but "two and a half" with ``whole="2"``.
    """
    special_names = {2: ["half"], 4: ["quarter", "fourth"]}
    denominators = special_names.get(below) or [num2words(below, to="ordinal")]
    if above > 1:
        readings = _combine([num2words(above)], map(_pluralize, denominators))
    else:
        article = "an" if below == 8 else "a"  # "an eighth"
        numerators = [article, "one"] if whole else ["one", article, ""]
        readings = _combine(numerators, denominators)
    return _combine(_read_integer(whole), ["and"], readings) if whole else readings


def _pluralize(words: str) -> str:
    words = normalize(words)
    return re.sub("y$", "ie", words) + ("es" if words.endswith("x") else "s")


# Other languages.


@dataclasses.dataclass(frozen=True)
class _Language:
    """The words that a language puts around its cardinals; alternatives are divided by "|"."""

    comma: str
    minus: str
    percent: str
    euros: str
    dollars: str
    one: str  # before a unit, then its other forms
    has_dotted_ordinals: bool = False  # whether "21." is the twenty-first


_LANGUAGES = {
    "de": _Language(
        "komma", "minus", "prozent", "euro", "dollar", "ein|eine|einen|einem|einer", True
    ),
    "es": _Language("coma", "menos", "por ciento", "euros|euro", "dólares|dólar", "un|una"),
    "fr": _Language("virgule", "moins", "pour cent", "euros|euro", "dollars|dollar", "un|une"),
    "it": _Language("virgola", "meno", "per cento|percento", "euro", "dollari|dollaro", "un|una"),
    "nl": _Language("komma", "min", "procent", "euro", "dollar", "een"),
    "pt": _Language("vírgula", "menos", "por cento", "euros|euro", "dólares|dólar", "um|uma"),
}
# A number that stands alone: no part of a word, a time, a date or a range.
_OTHER = re.compile(
    r"""
    (?<![^\s(\["\u201c\u201e«¿¡]) (?P<sign>[-\u2212])? (?:(?P<currency>[$€])\ ?)?
    (?P<whole>[1-9][0-9]{0,2}(?:[.\xa0\u202f\ ][0-9]{3}){1,4}|[0-9]{1,15})
    (?:,(?P<fraction>[0-9]{1,15}))? (?:\s?(?P<unit>[%$€]))?
    (?![\w°£]|[-\u2013.,:/][^\s"\u201c\u201d»)])
    """,
    re.VERBOSE,
)


def _may_be_ordinal(numeral: re.Match[str], language: str) -> bool:
    """Whether a numeral is like the German "am 21. Mai", whose ending depends on the grammar."""
    _, after = _find_context(numeral)
    is_short = numeral[0].isdigit() and len(numeral[0]) <= 3
    return _LANGUAGES[language].has_dotted_ordinals and is_short and bool(re.match(r"\. \w", after))


def _read_non_english(numeral: re.Match[str], language: str) -> list[str]:
    """Lists the ways to say a number, a price or a percentage, the likeliest first.

    `numeral` is a match of `_OTHER`. The German "3,50 €" has the groups whole "3", fraction "50"
    and unit "€", and is read as "drei euro fünfzig".
    """
    words = _LANGUAGES[language]
    symbol = numeral["currency"] or numeral["unit"]
    digits = re.sub("[^0-9]", "", numeral["whole"])  # without the separators of thousands
    fraction = numeral["fraction"]

    def say(number: str, kind: str = "cardinal") -> str:
        return num2words(int(number), lang=language, to=kind)

    unit_names = {"%": words.percent, "€": words.euros, "$": words.dollars}
    units = unit_names.get(symbol, "").split("|")  # A currency has its plural first.
    numbers = [say(digits)]
    if digits == "1" and not fraction:
        # The forms of "one" before a noun, as German "ein", come first if a unit follows.
        forms = words.one.split("|")
        numbers = forms + numbers if symbol else numbers + forms
        if symbol != "%":
            units.reverse()  # The singular comes first.
    if numeral[0] == digits:  # Bare digits may also be a year, or a code to read digit by digit.
        if language == "de" and 1100 <= int(digits) < 2000:
            numbers.insert(0, say(digits, "year"))
        digit_by_digit = " ".join(map(say, digits))
        # A quantity has no leading zero, and if it is long, it is round or has separators.
        is_code = digits[0] == "0" or (len(digits) > 4 and int(digits) % 1000 != 0)
        numbers = [digit_by_digit, *numbers] if is_code else [*numbers, digit_by_digit]

    if not fraction:
        readings = _combine(numbers, units)
    elif symbol in ("€", "$") and len(fraction) == 2:  # a price
        cents = say(fraction) if int(fraction) else ""
        readings = _combine(numbers, units, [cents])
    else:
        decimals = [" ".join(map(say, fraction))]  # digit by digit
        if fraction[0] != "0":
            as_one_number = say(fraction)
            if len(fraction) == 2 and language != "de":  # Outside German, this is more usual.
                decimals.insert(0, as_one_number)
            else:
                decimals.append(as_one_number)
        readings = _combine(numbers, [words.comma], decimals, units)
    return _combine([words.minus if numeral["sign"] else ""], readings)
