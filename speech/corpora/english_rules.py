"""The notice that English text normalization has changed what may be another language.

English is the default where no column ``language`` says otherwise.
Its rules turn "schön" into "schon", and drop other alphabets.
That is correct for an English "café", so the notice is only logged.
"""

import os
from collections.abc import Mapping

from ...core.files.text_file import name_lines
from ...core.guards import texts, user_warnings
from .. import _written
from ..text import normalize

REMEDY = (
    "if it is not English, pass its language code with `--language` (`--data.language` to train a "
    "transducer or a hybrid, `language=` in Python)"
)


def loses_letters(text: str) -> bool:
    """Returns whether English rules replace or drop a letter, combining mark or digit of a text."""
    if text.isascii():
        return False
    # Non-ASCII punctuation, such as curly quotes, is no loss. The normalization of any language but
    # English removes it and keeps all letters, so what is still not ASCII would be changed.
    without_punctuation = normalize(text, language="any")
    return not without_punctuation.isascii()


def log_changes(path: str | os.PathLike[str], changed: Mapping[int, str]) -> None:
    """Logs the lines of a file that English rules change, given as written and by line number."""
    if not changed:
        return
    first = next(iter(changed.values()))
    # In a long line, the words that lose letters show the change better than its beginning does.
    example = " ".join(filter(loses_letters, first.split())) or first
    # `make_target` is the English normalization; `:.80` cuts a text at 80 characters.
    message = (
        f"{path}: English rules change the text of {name_lines(list(changed))}, such as "
        f"{example!r:.80} to {_written.make_target(example, 'en')!r:.80}; {REMEDY}."
    )
    user_warnings.log(texts.one_line(message))
