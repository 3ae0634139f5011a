"""Text in code pages of older Windows programs, where its letters leave no doubt which one it is.

A byte stands for another letter in each code page.  A page counts only if all letters beyond ASCII
are those of one language that is written in it, in words as that language has them.  Where two
pages count and give different texts, none is taken.
"""

import re

ALPHABETS = {
    "cp1252": (
        "äöüß",  # German
        "àâæçèéêëîïôœùûüÿ",  # French
        "áéíïñóúüç",  # Spanish
        "àáâãçéêíóôõú",  # Portuguese
        "àèéìíîòóùú",  # Italian
        "áäèéëíïóöúü",  # Dutch
        "åäæéöøü",  # Danish, Norwegian, Swedish, Finnish
        "áðéíóúýþæö",  # Icelandic
        "äõöü",  # Estonian
    ),
    "cp1250": (
        "ąćęłńóśźż",  # Polish
        "áčďéěíňóřšťúůýž",  # Czech
        "áäčďéíľňóôšťúýž",  # Slovak, without two rare ones
        "áéíóöőúüű",  # Hungarian
        "čćđšž",  # Croatian, Slovenian
        "ăâîşţ",  # Romanian
    ),
    "cp1254": ("âçğıîöşüû",),  # Turkish
}
SIGN_IN_WORD = re.compile(r"[^\W\d_][^\w\s\x00-\x7f\xad\u2019\u2013\u2014\u2026]+[^\W\d_]")


def decode(content: bytes) -> tuple[str, str] | None:
    """Reads bytes that are not UTF-8.

    Args:
        content: a text in an unknown encoding.

    Returns:
        The text and Python's name of the code page; None where that is in doubt.

    Example:
        >>> decode("Grüße aus Köln".encode("cp1252"))
        ('Grüße aus Köln', 'cp1252')
    """
    found: dict[str, str] = {}
    for page, alphabets in ALPHABETS.items():
        try:
            text = content.decode(page)
        except UnicodeDecodeError:
            continue
        letters = {each for each in text.lower() if each > "\x7f" and each.isalpha()}
        if any(letters <= {*known} for known in alphabets) and _has_words(text):
            found.setdefault(text, page)
    return found.popitem() if len(found) == 1 else None


def _has_words(text: str) -> bool:
    """Whether words have no signs, no capitals within, and not only letters beyond ASCII."""
    foreign = {word for word in re.findall(r"\w+", text) if not word.isascii()}
    return not SIGN_IN_WORD.search(text) and all(
        word in (word.lower(), word.upper(), word.capitalize())
        and (len(word) < 3 or min(word) <= "\x7f")
        for word in foreign
    )
