"""Text files as people save them, and messages that name their lines.

Text is UTF-8, UTF-16 with a byte-order mark, or a code page that `code_pages` detects. Lines end in
LF, CRLF or CR. A file whose name ends in .gz is decompressed.
"""

import codecs
import gzip
import os
import pathlib
import re
import sys
import zlib
from collections.abc import Sequence

from ..guards import limits, texts
from . import code_pages

NAMED = 5  # most bad lines that one message lists
_LISTED = 8  # most line numbers that one note lists
MARKS = {codecs.BOM_UTF8: "utf-8-sig", codecs.BOM_UTF16_LE: "utf-16", codecs.BOM_UTF16_BE: "utf-16"}


def read_text(path: str | os.PathLike[str], *, otherwise: str | None = None) -> str:
    """Returns the text of a file; one ending in .gz is decompressed.

    A detected code page is reported on standard error, with a sample word.

    Args:
        path: the file.
        otherwise: the encoding to assume for non-Unicode files, if known.

    Raises:
        ValueError: naming the lines, if it is damaged, too large or in an unknown encoding.
    """
    return as_text(path, read_bytes(path), otherwise)


def read_bytes(path: str | os.PathLike[str]) -> bytes:
    """Reads a file; one ending in .gz is decompressed, within `limits.UNPACKED`."""
    path = pathlib.Path(path)
    if path.suffix != ".gz":
        return path.read_bytes()
    with path.open("rb") as packed, limits.unpack(packed, gzip.open) as file:
        try:
            return b"".join(iter(lambda: file.read(1 << 20), b""))
        except (OSError, EOFError, zlib.error):
            raise ValueError(f"{path}: is damaged or cut off; copy it again.") from None


def as_text(path: str | os.PathLike[str], content: bytes, otherwise: str | None) -> str:
    """Decodes the content of a file; see `read_text`."""
    text = _decode(path, content, otherwise)
    if re.match(r"[^\r\n]*+\r++(?!\n)", text):  # the first line ends in CR alone
        text = re.sub(r"\r\n?", "\n", text)
    start = 0
    # Refuses a line that is too long, without splitting the text: each stretch must have a break.
    while len(text) - start > limits.CHARACTERS:
        end = text.rfind("\n", start, start + limits.CHARACTERS + 1)
        if end < 0:
            raise limits.long_line(path, text.count("\n", 0, start) + 1)
        start = end + 1
    return text


def refuse(
    path: str | os.PathLike[str], faults: Sequence[tuple[int, str]], remedy: str = ""
) -> None:
    """Raises one ValueError for all `faults` of a file, (line number, problem), if any."""
    if not faults:
        return
    named = [f"line {number} {fault}" for number, fault in faults[:NAMED]]
    if len(faults) > NAMED:
        named.append(f"and {len(faults) - NAMED} more lines")
    raise ValueError(f"{path}: {'; '.join([*named, *([remedy] if remedy else [])])}.")


def name_lines(numbers: Sequence[int]) -> str:
    """Lists line numbers for a message; of many, the first ones.

    Example:
        >>> from gossamer.core.files.text_file import name_lines
        >>> name_lines([2, 5])
        'lines 2, 5'
    """
    listed = ", ".join(map(str, numbers[:_LISTED]))
    more = f" and {len(numbers) - _LISTED:,} more" if len(numbers) > _LISTED else ""
    return f"{'lines' if len(numbers) > 1 else 'line'} {listed}{more}"


def tell(path: str | os.PathLike[str], remark: str) -> None:
    """Says on standard error how a file was understood."""
    texts.show(f"{path}: {remark}", file=sys.stderr)


def _decode(path: str | os.PathLike[str], content: bytes, otherwise: str | None) -> str:
    """Decodes a file's bytes by their byte-order mark, or as UTF-8.

    If that fails, the encoding `otherwise` is used, or else a detected code page, of which the user
    is told. Without either, a ValueError names the lines that are not UTF-8.
    """
    encoding = next((name for mark, name in MARKS.items() if content.startswith(mark)), "utf-8")
    try:
        return content.decode(encoding)
    except UnicodeDecodeError:
        if encoding == "utf-16":
            raise ValueError(f"{path}: is damaged or cut off; copy it again.") from None
    if otherwise is not None:
        return content.decode(otherwise)
    if detected := code_pages.decode(content):
        text, page = detected
        # A word beyond ASCII lets the user see whether the guess is right.
        word = next(word for word in re.findall(r"\S+", text, re.ASCII) if not word.isascii())
        tell(path, f"is not UTF-8; read as {page.replace('cp', 'Windows-')}, as in {word[:40]!r}.")
        return text
    lines = enumerate(content.split(b"\n"), start=1)
    foreign = [(number, "is not UTF-8") for number, line in lines if _is_foreign(line)]
    refuse(path, foreign, "save the file in that encoding (in spreadsheets `CSV UTF-8`)")
    raise AssertionError("a file that is not UTF-8 has such a line")


def _is_foreign(line: bytes) -> bool:
    try:
        line.decode()
    except UnicodeDecodeError:
        return True
    return False
