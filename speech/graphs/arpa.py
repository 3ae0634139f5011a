r"""Back-off language models in ARPA format.

    \data\
    ngram 1=4
    ngram 2=2

    \1-grams:
    -99    <s>     -0.30103
    -0.7   press   -0.30103
    -1.2   </s>
    -2.0   <unk>

    \2-grams:
    -0.1   <s> press
    -0.2   press </s>

    \end\

Each line has a log10 probability, the words, and, below the highest order, a log10 back-off weight.
Files may be gzipped. As in KenLM, only spaces and tabs separate words, and ``<UNK>`` is ``<unk>``.
``<S>`` and ``</S>`` may be in capitals too. Other words stay as they are written, which tokens
need; `respelling.read_words` folds their case.

References:
    A. Stolcke, ngram-format(5), SRI Language Modeling Toolkit.
"""

import collections
import functools
import gzip
import io
import itertools
import math
import os
import pathlib
import re
import zlib
from collections.abc import Iterator
from typing import NamedTuple

import numpy as np

from ...core.files import whole_file
from ...core.guards import limits
from .back_off import append_order
from .ngram import BEGIN, END, NEVER, SPECIAL, UNKNOWN, NGram

_LONGEST = 9  # words of an n-gram
_TOGETHER = 1 << 16  # lines that are read at once
_CAPITAL = UNKNOWN.upper()
_ZERO = re.compile(r"-?0(\.0*)?")


class _Section(NamedTuple):
    """The n-grams of one length, in the order of the file."""

    words: np.ndarray  # [n-grams, length] int64 ids, -1 for unknown words
    log_probs: np.ndarray  # [n-grams] log10
    log_backoffs: np.ndarray  # [n-grams] log10
    lines: np.ndarray  # [n-grams] int64 line numbers


def write_arpa(path: str | os.PathLike[str], model: NGram) -> None:
    """Writes a model, gzipped if the name ends in ``.gz``."""
    path = pathlib.Path(path)
    sizes = np.diff(model.offsets[1:])
    head = [f"ngram {length}={size}\n" for length, size in enumerate(sizes, start=1)]
    text = ["\\data\\\n", *head, *_sections(model), "\n\\end\\\n"]
    data = "".join(text).encode("utf-8")
    whole_file.write_bytes(path, gzip.compress(data, mtime=0) if path.suffix == ".gz" else data)


def read_arpa(path: str | os.PathLike[str]) -> NGram:
    r"""Reads a model.

    Args:
        path: UTF-8 text, gzipped or not. Lines before ``\data\`` are comments. A missing ``<unk>``
            and log-probabilities of ``-inf`` become `ngram.NEVER`.

    Raises:
        ValueError: if the file is malformed; the message names the line.
    """
    lines = _Lines(path)
    sizes = _read_sizes(lines)
    file_ids = collections.defaultdict(
        itertools.count().__next__
    )  # words by their place in the file
    unigrams = _read_section(lines, 1, sizes[0], len(sizes), file_ids)
    for mark in (BEGIN, END):
        if mark not in file_ids and mark.upper() in file_ids:
            # The ids are the keys' places, so the key is renamed where it stands.
            renamed = {mark if word == mark.upper() else word: i for word, i in file_ids.items()}
            file_ids.clear()
            file_ids.update(renamed)
    if missing := {BEGIN, END} - file_ids.keys():
        raise ValueError(f"{lines.path}: must hold the word {' and '.join(sorted(missing))}.")
    if _CAPITAL in file_ids and UNKNOWN in file_ids:  # the later one wins
        former = min(file_ids[_CAPITAL], file_ids[UNKNOWN])
        kept = unigrams.words[:, 0] != former
        unigrams = _Section(*(column[kept] for column in unigrams))
    elif _CAPITAL not in file_ids and UNKNOWN not in file_ids:
        impossible = _Section(np.array([[file_ids[UNKNOWN]]]), *np.array([[NEVER], [0.0], [0]]))
        unigrams = _Section(*map(np.concatenate, zip(unigrams, impossible, strict=True)))
    words = (*SPECIAL, *sorted(file_ids.keys() - {*SPECIAL, _CAPITAL}))
    ids = {word: number for number, word in enumerate(words)}
    ids[_CAPITAL] = ids[UNKNOWN]
    numbers = np.array([ids[word] for word in file_ids])
    none, zeros = np.zeros(1, np.int64), np.zeros(1)
    model = NGram(words, none, none, none, zeros, zeros, (0, 1))
    model = _extend(model, unigrams._replace(words=numbers[unigrams.words]), lines)
    known = collections.defaultdict(lambda: -1, {mark.upper(): ids[mark] for mark in SPECIAL} | ids)
    for length, size in enumerate(sizes[1:], start=2):
        lines.expect(f"\\{length}-grams:")
        model = _extend(model, _read_section(lines, length, size, len(sizes), known), lines)
    lines.expect("\\end\\")
    return model


def _sections(model: NGram) -> Iterator[str]:
    """Yields the n-gram sections of a model's ARPA file, in pieces that end with a line break.

    Under the heading of each length, a line has the log10 probability, the words, and, below the
    highest order, the log10 back-off weight.
    """
    log_probs = model.log_probs / math.log(10)
    log_backoffs = model.log_backoffs / math.log(10)
    # The words of each n-gram of one length: its parent's, from the length before, and one more.
    texts = [""]
    for length in range(1, model.order + 1):
        nodes = range(*model.offsets[length : length + 2])
        first_parent = model.offsets[length - 1]
        texts = [
            f"{texts[model.parents[i] - first_parent]} {model.words[model.last_words[i]]}".lstrip()
            for i in nodes
        ]
        yield f"\n\\{length}-grams:\n"
        for i, text in zip(nodes, texts, strict=True):
            backoff = f"\t{log_backoffs[i]:.8g}" if length < model.order else ""
            yield f"{log_probs[i]:.8g}\t{text}{backoff}\n"


class _Lines:
    """The non-empty lines of a file."""

    def __init__(self, path: str | os.PathLike[str]):
        self.path, self.number = pathlib.Path(path), 0
        self._lines = self._read()

    def _read(self) -> Iterator[tuple[int, str]]:
        """Yields the non-empty lines of a plain or gzipped file, stripped, with numbers from 1.

        Raises `ValueError` if the file is unreadable or not UTF-8, or a line is too long.
        """
        try:
            with self.path.open("rb") as file:
                # The two bytes are gzip's magic number.
                is_packed = self.path.suffix == ".gz" or file.peek(2)[:2] == b"\x1f\x8b"
                content = limits.unpack(file, gzip.open) if is_packed else file
                with io.TextIOWrapper(content, encoding="utf-8-sig") as text:
                    # Reading with a limit keeps a file without line breaks from filling the memory.
                    lines = iter(functools.partial(text.readline, limits.CHARACTERS + 1), "")
                    for number, line in enumerate(lines, start=1):
                        if len(line) > limits.CHARACTERS:
                            raise limits.long_line(self.path, number)
                        if line := line.strip(" \t\r\n"):
                            yield number, line
        except (OSError, UnicodeDecodeError, EOFError, zlib.error) as error:
            raise ValueError(
                f"{self.path}: must be a model in UTF-8 ({whole_file.reason(error)})."
            ) from None

    def take(self, number: int) -> tuple[list[int], list[str]]:
        """The line numbers and texts of the next `number` lines."""
        taken = list(itertools.islice(self._lines, number))
        if len(taken) < number:
            raise ValueError(
                f"{self.path}: must be a model from `\\data\\` to `\\end\\`, but ends early."
            )
        self.number = taken[-1][0]
        return [place for place, _ in taken], [line for _, line in taken]

    def find(self, number: int) -> str:
        """The text of line `number`, for which the file is read again."""
        return next(line for place, line in self._read() if place == number)

    def next(self) -> str:
        """The next line."""
        return self.take(1)[1][0]

    def error(self, rule: str, line: str, number: int | None = None) -> ValueError:
        """The error of a line."""
        place = self.number if number is None else number
        return ValueError(f"{self.path}, line {place}: must be {rule}, got {line[:80]!r}.")

    def expect(self, wanted: str) -> None:
        """Consumes a line that must equal `wanted`."""
        if (line := self.next()) != wanted:
            raise self.error(f"`{wanted}`", line)


def _split(line: str) -> list[str]:
    """Splits at spaces and tabs; words may contain other Unicode white space."""
    return line.split() if line.isascii() else re.findall(r"[^ \t]+", line)


def _read_sizes(lines: _Lines) -> list[int]:
    """Parses the header of an ARPA file; returns the number of 1-grams, 2-grams and so on.

    Consumes `lines` up to and including the heading of the 1-grams.
    """
    # Whatever precedes the header is a comment.
    while (line := lines.next()) != "\\data\\":
        if line == "iARPA":
            raise ValueError(
                f"{lines.path}: is in IRSTLM's own format, iARPA; convert it by `compile-lm "
                f"--text=yes {lines.path.name} {lines.path.name}.arpa`."
            )
    sizes: list[int] = []
    while (line := lines.next()) != "\\1-grams:":
        match = re.fullmatch(r"ngram\s+(\d{1,2})\s*=\s*(\d{1,12})", line)
        if match is None or int(match[1]) != len(sizes) + 1 or len(sizes) == _LONGEST:
            rule = f"`ngram {len(sizes) + 1}=<number>`, of at most {_LONGEST} words"
            raise lines.error(rule, line)
        sizes.append(int(match[2]))
    if not sizes:
        raise lines.error("`ngram 1=<number>`", line)
    return sizes


def _read_section(
    lines: _Lines, length: int, size: int, order: int, ids: dict[str, int]
) -> _Section:
    """Parses `size` n-grams of one length; `ids` maps words to ids, with a default for others.

    A line has a log10 probability, `length` words and, if `length` is below the model's `order`, a
    log10 back-off weight. Raises `ValueError` for the first malformed line.
    """
    parts = [_Section(np.zeros((0, length), np.int64), *np.zeros((3, 0)))]
    num_fields = 1 + length + (length < order)
    # For speed, lines are converted and checked many at a time, column by column. Only if that
    # fails are they searched one by one for the fault.
    for first in range(0, size, _TOGETHER):
        line_numbers, texts = lines.take(min(_TOGETHER, size - first))
        rows = list(map(_split, texts))
        for row in rows:
            if len(row) == num_fields - 1 and length < order:
                row.append("0")  # a back-off weight may be missing
            elif len(row) == num_fields + 1 and length == order and _ZERO.fullmatch(row[-1]):
                row.pop()  # a redundant zero weight
        columns, values = [], np.zeros((2, 0))
        try:
            columns = list(zip(*rows, strict=True))
            # Row 0 has the log probabilities; row 1, if any, the back-off weights.
            values = np.array(
                [list(map(float, columns[i])) for i in (0, *range(1 + length, num_fields))]
            )
            values[np.isneginf(values)] = NEVER
            valid = (
                len(columns) == num_fields and np.isfinite(values).all() and (values[0] <= 0).all()
            )
        except ValueError:
            valid = False
        if not valid:
            raise _find_fault(lines, line_numbers, texts, length, size, order)
        words = [
            np.fromiter(map(ids.__getitem__, column), np.int64)
            for column in columns[1 : 1 + length]
        ]
        backoffs = values[1] if length < order else np.zeros(len(rows))
        parts.append(_Section(np.stack(words, axis=1), values[0], backoffs, np.array(line_numbers)))
    return _Section(*map(np.concatenate, zip(*parts, strict=True)))


def _find_fault(
    lines: _Lines, places: list[int], texts: list[str], length: int, size: int, order: int
) -> ValueError:
    """Finds the first malformed line among `texts`, and returns the error to raise for it.

    `places` are their line numbers, in a section of `size` n-grams of `length` words. A valid line
    has a log probability of at most 0, the words, and at most a back-off weight, which must be 0 at
    the model's highest `order`.
    """
    for place, text in zip(places, texts, strict=True):
        fields = _split(text)
        try:
            numbers = list(map(float, [fields[0], *fields[length + 1 :]]))
            valid = len(fields) > length and len(numbers) <= 2
            valid = valid and (length < order or not any(numbers[1:]))
            valid = valid and numbers[0] <= 0 and all(number < math.inf for number in numbers)
        except ValueError:
            valid = False
        if not valid:
            last = ", and at most a back-off weight" if length < order else ""
            rule = f"a logarithm of a probability, {length} words{last}, {size} such lines"
            return lines.error(rule, text, place)
    raise AssertionError("a line must be at fault")


def _extend(model: NGram, section: _Section, lines: _Lines) -> NGram:
    """Adds a section's n-grams to a model of the next lower order; refuses orphans and repeats.

    The model is a trie, in which an n-gram's parent is the n-gram without its last word. An orphan
    has an unknown word or no parent; `lines` serves to quote it in the `ValueError`.
    """
    parents, last_words = np.zeros(len(section.words), np.int64), section.words[:, -1]
    known = section.words.min(axis=1, initial=0) >= 0
    # Walk down from the root, node 0, along all words but the last; `find` gives 0 for a miss.
    for words in section.words.T[:-1]:
        parents = model.find(parents, words)
        known = known & (parents > 0)
    # The trie keeps nodes sorted by parent and last word, which also makes repeats adjacent.
    order = np.lexsort((last_words, parents))
    parents, last_words, known = parents[order], last_words[order], known[order]
    is_new = np.ones(len(known), bool)
    is_new[1:] = (parents[1:] > parents[:-1]) | (last_words[1:] > last_words[:-1])
    for fits, rule in ((known, f"after the {model.order}-gram that it extends"), (is_new, "new")):
        if not fits.all():
            place = int(section.lines[order[~fits][0]])
            words = _split(lines.find(place))[1 : 1 + section.words.shape[1]]
            raise lines.error(f"an n-gram {rule}", " ".join(words), place)
    # Each n-gram backs off to its longest known suffix; a single word, to the root.
    suffixes = model.locate(model.suffixes[parents], last_words)[0] if model.order else parents
    # ARPA files have logarithms to base 10, and the model natural ones.
    log_probs = section.log_probs[order] * math.log(10)
    log_backoffs = section.log_backoffs[order] * math.log(10)
    return append_order(model, parents, last_words, suffixes, log_probs, log_backoffs)
