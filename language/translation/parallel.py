"""Parallel corpora: generated, from files, or WMT14.

All are read from array_record files, which are written once.
"""

import os
import re
from collections.abc import Callable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any, NamedTuple, overload

from ...core.files import text_file, whole_file
from ...core.files.data_folder import default_data_dir
from ...core.files.table_rules import CURRENT_RULES, TableRules
from ..texts import corpora, data, records, table
from . import grammar

WMT14 = "wmt14/"  # followed by two languages, such as en-de
SENTENCES = 12_000
BLOCK = 1024  # records that are read together


class Pair(NamedTuple):
    """A text and its translation."""

    source: str
    target: str


class ParallelText(NamedTuple):
    """Pairs by split."""

    name: str
    train: Sequence[Pair]
    dev: Sequence[Pair]
    test: Sequence[Pair]


class _Row(NamedTuple):
    source: str
    target: str
    split: str


class Pairs(Sequence[Pair]):
    """Pairs of a source of records, decoded as they are asked for.

    Args:
        source: random access to ``{field: bytes or str}``.
        fields: those of the source text and of the target text.
    """

    def __init__(self, source: Sequence[Any], fields: tuple[str, str] = ("source", "target")):
        self._source, self._fields = source, fields

    def __len__(self) -> int:
        return len(self._source)

    @overload
    def __getitem__(self, index: int) -> Pair: ...

    @overload
    def __getitem__(self, index: slice) -> "list[Pair]": ...

    def __getitem__(self, index):
        if isinstance(index, slice):
            return [self[number] for number in range(*index.indices(len(self)))]
        return self._decode(self._source[index])

    def __iter__(self) -> Iterator[Pair]:
        read_many = getattr(self._source, "__getitems__", None)  # several times as fast
        for start in range(0, len(self), BLOCK):
            numbers = range(start, min(start + BLOCK, len(self)))
            block = (
                read_many(list(numbers)) if read_many else map(self._source.__getitem__, numbers)
            )
            yield from map(self._decode, block)

    def _decode(self, record: Mapping[str, Any]) -> Pair:
        return Pair(*(records.decode(record[field]) for field in self._fields))


def load_parallel(
    name: str,
    targets: str | os.PathLike[str] | None = None,
    data_dir: str | os.PathLike[str] | None = None,
    *,
    source_column: str | None = None,
    target_column: str | None = None,
    rules: TableRules = CURRENT_RULES,
) -> ParallelText:
    """A parallel text by its name, or from files.

    Args:
        name: ``sentences``, English and German by the rules of `grammar`; ``wmt14/en-de`` or two
            other languages of WMT14 (gigabytes, network needed); the path of a table with the
            columns ``source``, ``target`` and optionally ``split``
            (train, dev or test; else a tenth of the texts goes to dev and a tenth to test); or,
            with `targets`, the path of a text with one sentence for each line.
        targets: path of the translations, line by line.
        data_dir: folder of prepared data, by default in the cache.
        source_column: what a table calls its texts, if not as usual.
        target_column: what a table calls their translations, if not as usual.
        rules: those of the release that began a run on the table.

    Returns:
        The text; no source text of a table or of lines stands in two splits.

    Raises:
        ValueError: if there is none, or it is unusable.

    Example:
        >>> from gossamer.language.translation.parallel import load_parallel
        >>> load_parallel("sentences").train[0].source
        'Because an uncle forgets thirty beautiful letters in a kitchen, ...'
    """
    if name.startswith(WMT14):
        return _wmt14(name, data_dir)
    readers: dict[str, Callable[[], list[_Row]]] = {"sentences": make_sentences}
    if name in readers and targets is None:
        rows, label = readers[name](), name
    elif Path(name).is_file():
        names = {"source": source_column, "target": target_column}
        rows = read_table(name, names, rules) if targets is None else read_lines(name, targets)
        label = "pairs"
    else:
        raise ValueError(
            f"no parallel text {name!r}: give `sentences`, `wmt14/en-de`, the path of a table, or "
            "with `--data.targets` that of a text."
        )
    missing = [split for split in records.SPLITS if not any(row.split == split for row in rows)]
    if missing:
        raise ValueError(
            f"{name}: no pairs for {' and '.join(missing)} among {len(rows)}; give more, or a "
            "column `split` with all of them."
        )
    stored = records.store(label, rows, data_dir or default_data_dir() / "texts")
    return ParallelText(name, *(Pairs(stored.open(split)) for split in records.SPLITS))


def make_sentences(number: int = SENTENCES, *, seed: int = 0) -> list[_Row]:
    """Sentences by the rules of `grammar`, a twentieth each for dev and test."""
    splits = {0: "dev", 1: "test"}
    drawn = grammar.draw_sentences(number, seed=seed)
    return [_Row(*pair, splits.get(place % 20, "train")) for place, pair in enumerate(drawn)]


def read_table(
    path: str | os.PathLike[str],
    names: Mapping[str, str | None] | None = None,
    rules: TableRules = CURRENT_RULES,
) -> list[_Row]:
    """Rows of a table, see `load_parallel`; `names` are those of "source" and "target" in it.

    Raises:
        ValueError: if a column is missing, or no line has both texts.
    """
    lines = table.read(
        path, ("source", "target"), names=names, option="--data.{}-column", rules=rules
    )
    rows = [_Row(source, target, split) for _, (source, target), split in lines]
    kept = _without_leaks(rows)
    if leaks := len(rows) - len(kept):
        text_file.tell(
            path, f"pairs whose source is held out in another row are left out: {leaks:,}."
        )
    return kept


def read_lines(sources: str | os.PathLike[str], targets: str | os.PathLike[str]) -> list[_Row]:
    """Rows of two line-aligned files of equal length, without pairs with an empty side."""
    texts = []
    for path in (sources, targets):
        try:
            text = text_file.read_text(path)
        except OSError as error:
            raise ValueError(f"{path}: must be a text ({whole_file.reason(error)}).") from None
        # Other separators, such as U+2028, may stand within a line.
        texts.append(re.split(r"\r\n?|\n", text.rstrip("\r\n")))
    if len(texts[0]) != len(texts[1]):
        raise ValueError(
            f"`targets` must have as many lines as the text it translates, got {len(texts[1])} in "
            f"{targets} and {len(texts[0])} in {sources}."
        )
    pairs = [(source.strip(), target.strip()) for source, target in zip(*texts, strict=True)]
    if halves := [line for line, pair in enumerate(pairs, 1) if any(pair) and not all(pair)]:
        text_file.tell(
            sources,
            f"pairs with an empty side are left out: {len(halves):,}, the first in line "
            f"{halves[0]}.",
        )
    return [_Row(*pair, corpora.assign_split(pair[0])) for pair in pairs if all(pair)]


def _without_leaks(rows: list[_Row]) -> list[_Row]:
    """Keeps each source text in one split only: in test before dev, in dev before train."""
    taken: dict[str, str] = {}
    for split in ("test", "dev", "train"):
        for row in rows:
            if row.split == split:
                taken.setdefault(row.source, split)
    return [row for row in rows if taken[row.source] == row.split]


def _wmt14(name: str, data_dir: str | os.PathLike[str] | None) -> ParallelText:
    """The three splits of WMT14 for a name such as "wmt14/en-de", from source to target."""
    source, _, target = name.removeprefix(WMT14).partition("-")
    # tensorflow-datasets names each pair with English last, whichever way it is translated.
    languages = f"{source}-{target}" if target == "en" else f"{target}-{source}"
    splits = ("train", "validation", "test")
    pairs = (Pairs(data.wmt14(languages, split, data_dir), (source, target)) for split in splits)
    return ParallelText(name, *pairs)
