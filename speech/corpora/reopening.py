"""Opens a large manifest again without parsing it.

A million rows take a minute to parse and normalize. So the outcome is kept in the folder of the
prepared manifest, in two files whose names have a digest of its content and of the options:

    opened-KEY.json.gz   what training needs, and the files on which that depends
    rows-KEY.json.gz     the rows, speakers and fingerprints, which are loaded only when used

They serve as long as no recording has changed, nor any other file that the parser looked for, and
the cache has all their audio. gzip gives them a checksum.
"""

import contextlib
import dataclasses
import functools
import gzip
import hashlib
import io
import json
import os
import sys
import zlib
from collections.abc import Callable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

from ...core.files import caching, data_folder, folder_walk, record_folder
from ...core.files.table_rules import TableRules
from ..text import Vocabulary
from . import _clips, corpus, dependencies, learned, list_formats, manifest_file, records
from .corpus import Corpus
from .records import Prepared, Reading, Row

MIN_ROWS = 10_000  # fewer are parsed within a second
_READ_ERRORS = OSError, EOFError, zlib.error  # of a missing or damaged gzip file


@dataclasses.dataclass(frozen=True)
class Request:
    """A manifest, and how to read it; `corpus.manifest` describes the fields."""

    path: Path
    language: str | None
    vocabulary: Vocabulary | None
    split_by: manifest_file.SplitBy
    rules: TableRules
    reading: Reading


@dataclasses.dataclass(frozen=True)
class Opened:
    """A corpus, with the facts about it that would take another pass over its rows."""

    corpus: Corpus
    language: str  # by which its texts were normalized
    learned: str = ""  # its record of `learned.describe`; empty unless it is large


@dataclasses.dataclass(frozen=True)
class _Outcome:
    """The cached result of parsing a manifest, apart from its rows."""

    paths: list[str]  # of the recordings, and of whatever else the parser looked for
    states: str  # their `dependencies.digest_states`
    language: str
    characters: str  # of the vocabulary
    has_splits: bool
    learned: str  # see `Opened`
    notices: str  # what the parser wrote to standard error
    skipped: list[str]  # why lines were left out; `prepared` tells of recordings
    prepared: dict[str, Any]  # see `Prepared.to_json`


def open_manifest(request: Request) -> Opened:
    """Opens a manifest as `corpus.manifest` does; a large one is parsed only the first time."""
    key = _make_key(request)
    root = record_folder.open_root(data_folder.default_data_dir())
    # The name of the prepared folder is unknown without the rows, so search all of them.
    for file in root.glob(f"*/{record_folder.VERSION}/opened-{key}.json.gz"):
        if outcome := _read_valid(file, key):
            return _reopen(request, file.parent, key, outcome)

    path, vocabulary = request.path, request.vocabulary
    with _record_notices() as notices, list_formats.record_lookups() as looked_for:
        language = request.language or manifest_file.find_language(path, request.rules) or "en"
        listed = corpus.read_rows(
            path,
            language=language,
            vocabulary=vocabulary,
            split_by=request.split_by,
            on_error=request.reading.on_error,
            rules=request.rules,
        )
    if len(listed.rows) < MIN_ROWS:
        return Opened(corpus.prepare_manifest(path, listed, request.reading, vocabulary), language)

    # The states come before the preparation, so that a change during its hours is noticed later.
    paths = sorted({*looked_for, *(str(row.path) for row in listed.rows)})
    states = dependencies.digest_states(paths)
    prepared = records.store(path.stem, listed.rows, request.reading, root)
    opened = corpus.open_listed(path.stem, listed, prepared, request.reading, vocabulary)
    outcome = _Outcome(
        paths=paths,
        states=states,
        language=language,
        characters="".join(opened.vocabulary.characters),
        has_splits=opened.has_splits,
        learned=learned.describe(opened.find_sources()),
        notices=notices.getvalue(),
        skipped=listed.skipped,
        prepared=prepared.to_json(),
    )
    with contextlib.suppress(OSError):  # a folder that others prepared
        _keep(opened, key, outcome)
    return Opened(opened, language, outcome.learned)


def _make_key(request: Request) -> str:
    """Digests everything that decides the rows, except the files that `_Outcome.paths` lists."""
    if request.path.is_dir():
        # A Kaldi or LibriSpeech folder is identified by its files' sizes and times.
        content = dependencies.digest_states(folder_walk.list_files(request.path))
    else:
        content = caching.digest_file(request.path) if request.path.is_file() else None
    # The repr of `reading` leaves some fields out.
    parts = request, dataclasses.astuple(request.reading), content, dependencies.digest_code()
    return hashlib.sha256(ascii(parts).encode()).hexdigest()[:32]


@contextlib.contextmanager
def _record_notices() -> Iterator[io.StringIO]:
    """Collects what is written to standard error, and passes it on at the end."""
    notices = io.StringIO()
    try:
        with contextlib.redirect_stderr(notices):
            yield notices
    finally:
        sys.stderr.write(notices.getvalue())


def _keep(opened: Corpus, key: str, outcome: _Outcome) -> None:
    """Caches a parsed manifest's rows and outcome in its prepared folder."""
    folder = opened.prepared
    assert folder is not None
    listed = {"rows": opened.rows, "speakers": opened.speakers, "fingerprints": opened.fingerprints}
    with data_folder.preparing(folder.parent), record_folder.drafting(folder.parent) as draft:
        folder.mkdir(exist_ok=True)
        for name, content in ("rows", listed), ("opened", vars(outcome)):
            file = draft / f"{name}-{key}.json.gz"
            text = json.dumps(content, default=os.fspath)
            file.write_bytes(gzip.compress(text.encode(), compresslevel=1))
            file.replace(folder / file.name)


def _read_valid(file: Path, key: str) -> _Outcome | None:
    """Reads an outcome; None if it is damaged or incomplete, or one of its files has changed."""
    try:
        outcome = _Outcome(**json.loads(gzip.decompress(file.read_bytes())))
    except (*_READ_ERRORS, ValueError):
        return None
    has_rows = file.with_name(f"rows-{key}.json.gz").is_file()
    has_audio = all(_clips.is_intact(file.parents[2] / name) for name in outcome.prepared["files"])
    is_current = outcome.states == dependencies.digest_states(outcome.paths)
    return outcome if has_rows and has_audio and is_current else None


def _reopen(request: Request, prepared: Path, key: str, outcome: _Outcome) -> Opened:
    """Opens a corpus from its cached outcome, and repeats the parser's notices."""
    sys.stderr.write(outcome.notices)
    opened = corpus.open_prepared(
        request.path.stem,
        Prepared.from_json(outcome.prepared, prepared),
        request.reading.sample_rate,
        vocabulary=request.vocabulary or Vocabulary(tuple(outcome.characters)),
        skipped=outcome.skipped,
    )
    stored = _StoredRows((prepared / f"rows-{key}.json.gz").absolute())
    opened = dataclasses.replace(
        opened,
        has_splits=outcome.has_splits,
        rows=_LazyList(stored.load_rows),
        speakers=_LazyDict(stored.load_speakers),
        fingerprints=_LazyList(stored.load_fingerprints),
        # A side is one channel of one file, as of one party in a call.
        sides=_LazyDict(stored.load_sides),
    )
    return Opened(opened, outcome.language, outcome.learned)


@dataclasses.dataclass
class _StoredRows:
    """The file of a manifest's rows, which is read at the first use."""

    path: Path

    @functools.cached_property
    def _content(self) -> tuple[list[Row], dict[str, str], list[str]]:
        try:
            listed = json.loads(gzip.decompress(self.path.read_bytes()))
        except _READ_ERRORS as error:
            with contextlib.suppress(OSError):
                self.path.unlink()
            raise ValueError(
                f"{self.path}: this file of the cache cannot be read ({error}); launch again "
                "without it, and it is written anew."
            ) from error
        as_path = functools.cache(Path)  # segments of one file share their path
        rows = [
            Row(name, split, as_path(path), *rest) for name, split, path, *rest in listed["rows"]
        ]
        return rows, listed["speakers"], listed["fingerprints"]

    def load_rows(self) -> list[Row]:
        return self._content[0]

    def load_speakers(self) -> dict[str, str]:
        return self._content[1]

    def load_fingerprints(self) -> list[str]:
        return self._content[2]

    def load_sides(self) -> dict[str, int]:
        return records.number_sides(self.load_rows())


class _Lazy:
    """The `data` of a collection, which are loaded at their first use."""

    def __init__(self, load: Callable[[], Any]):
        self._load = load

    @functools.cached_property
    def data(self) -> Any:
        return self._load()

    def __len__(self) -> int:
        return len(self.data)

    def __iter__(self) -> Iterator[Any]:
        return iter(self.data)

    def __getitem__(self, key: Any) -> Any:
        return self.data[key]


class _LazyList(_Lazy, Sequence[Any]):
    """A list that is loaded at its first use."""


class _LazyDict(_Lazy, Mapping[str, Any]):
    """A dictionary that is loaded at its first use."""
