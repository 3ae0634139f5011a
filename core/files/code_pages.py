"""Detects legacy Windows code pages, where the text is unambiguous.

A code page matches only if all non-ASCII letters belong to one language that it encodes, in
plausible words. If two match and give different texts, neither is chosen.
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
    """Decodes non-UTF-8 bytes to (text, codec name); None if the code page is uncertain.

    Example:
        >>> from gossamer.core.files.code_pages import decode
        >>> decode("Grüße aus Köln".encode("cp1252"))
        ('Grüße aus Köln', 'cp1252')
    """
    pages_by_text: dict[str, str] = {}
    for page, alphabets in ALPHABETS.items():
        try:
            text = content.decode(page)
        except UnicodeDecodeError:
            continue
        letters = {letter for letter in text.lower() if letter > "\x7f" and letter.isalpha()}
        if any(letters <= {*alphabet} for alphabet in alphabets) and _has_words(text):
            pages_by_text.setdefault(text, page)
    return pages_by_text.popitem() if len(pages_by_text) == 1 else None


def _has_words(text: str) -> bool:
    """Whether all words with non-ASCII letters look like words.

    They have no symbol or capital inside and, from three letters on, at least one ASCII letter.
    """
    foreign = {word for word in re.findall(r"\w+", text) if not word.isascii()}
    return not SIGN_IN_WORD.search(text) and all(
        word in (word.lower(), word.upper(), word.capitalize())
        and (len(word) < 3 or min(word) <= "\x7f")
        for word in foreign
    )
