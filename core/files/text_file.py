"""Text files as people save them, and messages that name their lines.

Text is Unicode: UTF-8, UTF-16 or UTF-32. Any other file is refused, since its bytes do not tell
which letters they stand for. Lines end in LF, CRLF or CR. A name that ends in .gz means gzip.
"""

import gzip
import os
import pathlib
import re
import sys
import zlib
from collections.abc import Sequence

from ..guards import limits, texts

NAMED = 5  # most bad lines that one message lists
_LISTED = 8  # most line numbers that one note lists
# How a file begins in each form but plain UTF-8: with a byte-order mark, or with the zero bytes
# of Latin letters. UTF-32 comes first, because it also begins as UTF-16 does.
_BEGINNINGS = {
    "utf-8-sig": rb"\xef\xbb\xbf",
    "utf-32": rb"\xff\xfe\0\0|\0\0\xfe\xff",
    "utf-16": rb"\xff\xfe|\xfe\xff",
    "utf-32-le": rb"([^\0]\0\0\0){2}",
    "utf-32-be": rb"(\0\0\0[^\0]){2}",
    "utf-16-le": rb"([^\0]\0){2}",
    "utf-16-be": rb"(\0[^\0]){2}",
}
_REMEDY = "save the file as UTF-8 (in spreadsheets `CSV UTF-8`)"


def read_text(path: str | os.PathLike[str], *, otherwise: str | None = None) -> str:
    """Returns the text of a file in any form of Unicode; one ending in .gz is decompressed.

    Args:
        path: the file.
        otherwise: the encoding that the file's format prescribes, such as Latin-1 for NIST's.

    Raises:
        ValueError: naming the lines, if it is damaged, too large or not Unicode.

    Example:
        >>> from pathlib import Path
        >>> _ = Path("notes.txt").write_text("Grüße", encoding="utf-16")
        >>> gossamer.core.read_text("notes.txt")
        'Grüße'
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


def as_text(path: str | os.PathLike[str], content: bytes, otherwise: str | None = None) -> str:
    """Decodes a file's bytes as Unicode, or else in the encoding `otherwise`, if one is given.

    If lines end in CR alone, they get LF instead. Raises a ValueError, which names `path`, for
    invalid bytes or a line of more than `limits.CHARACTERS` characters.
    """
    text = _decode(path, content, otherwise)
    if re.match(r"[^\r\n]*+\r++(?!\n)", text):  # the first line ends in CR alone
        text = re.sub(r"\r\n?", "\n", text)
    _check_line_lengths(path, text)
    return text


def _check_line_lengths(path: str | os.PathLike[str], text: str) -> None:
    """Raises for a line of more than `limits.CHARACTERS` characters, without copying the text.

    It jumps from the start of a line to the last line break within the limit, which must exist.
    """
    line_start = 0
    while len(text) - line_start > limits.CHARACTERS:
        last_break = text.rfind("\n", line_start, line_start + limits.CHARACTERS + 1)
        if last_break < 0:
            line_number = text.count("\n", 0, line_start) + 1
            raise limits.long_line(path, line_number)
        line_start = last_break + 1


def refuse(
    path: str | os.PathLike[str], faults: Sequence[tuple[int, str]], remedy: str = ""
) -> None:
    """Raises one ValueError for all `faults` of a file, (line number, problem), if any."""
    if not faults:
        return
    named = [f"line {number} {fault}" for number, fault in faults[:NAMED]]
    if len(faults) > NAMED:
        named.append(f"and {len(faults) - NAMED} more lines")
    if remedy:
        named.append(remedy)
    raise ValueError(f"{path}: {'; '.join(named)}.")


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
    """Decodes Unicode, with the encoding `otherwise` as a fallback for invalid UTF-8.

    Without a fallback, a ValueError names the invalid lines.
    """
    encodings = (name for name, beginning in _BEGINNINGS.items() if re.match(beginning, content))
    encoding = next(encodings, "utf-8")
    # UTF-16 in other scripts can be valid UTF-8 too. Its first line break gives it away, by
    # a zero byte before or after it.
    if encoding == "utf-8" and re.match(rb"[^\n\0]*+\n?\0", content):
        raise ValueError(
            f"{path}: has zero bytes, so it is no text, or UTF-16 without a byte-order mark; "
            f"{_REMEDY}."
        )
    try:
        return content.decode(encoding)
    except UnicodeDecodeError:
        if not encoding.startswith("utf-8"):
            raise ValueError(f"{path}: is damaged or cut off; copy it again.") from None
    if otherwise is not None:
        return content.decode(otherwise)
    lines = enumerate(content.split(b"\n"), start=1)
    faults = [(number, "is not UTF-8") for number, line in lines if _is_invalid_utf8(line)]
    refuse(path, faults, _REMEDY)
    raise AssertionError("a file that is not UTF-8 has such a line")


def _is_invalid_utf8(line: bytes) -> bool:
    """Returns whether a line cannot be decoded as UTF-8."""
    try:
        line.decode()
    except UnicodeDecodeError:
        return True
    return False
