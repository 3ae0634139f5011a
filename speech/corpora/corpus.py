"""Corpora: recordings with transcripts, split into train, dev and test.

    telephone_prompts()  24 minutes of one professional voice at 8 kHz, bundled (CC BY-SA 3.0,
                         Allison Smith)
    manifest(path)       the user's own recordings in any language, listed in a TSV or JSON
                         Lines file
    switchboard(...)     Switchboard-1, Fisher and Hub5'00 from the discs of the LDC

They are written once as array_record files (see ``records``) and then read by random access.  The
preparation folder is ``data_dir``, else that of `core.files.data_folder`.

A row is one parsed line of a manifest. To prepare rows is to decode their audio into those files,
as records. A side is one channel of one file, such as one party of a telephone call.
"""

import csv
import dataclasses
import math
import os
import pathlib
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Literal, NamedTuple, overload

import numpy as np

from ...core.files.data_folder import default_data_dir
from ...core.files.table_rules import CURRENT_RULES, TableRules
from ..config.run import DataConfig
from ..features.definition import Features
from ..text import Vocabulary
from . import ldc, learned, manifest_file, records
from ._prepared import Split, Waveforms

PROMPTS = pathlib.Path(__file__).parents[1] / "prompts"
PROMPTS_SAMPLE_RATE = 8000  # Hz
MIN_SECONDS, MAX_SECONDS = 0.1, 60.0  # of a manifest's utterances, by default
ATTRIBUTION = (
    "Telephone prompts: Asterisk core sounds, US English, recorded by Allison Smith "
    "(theivrvoice.com), CC BY-SA 3.0"
)


class Word(NamedTuple):
    """A force-aligned word of an utterance."""

    text: str
    start: float  # s, from the beginning of the utterance
    end: float  # s


class Utterance(NamedTuple):
    """A waveform with its transcript."""

    name: str
    text: str  # normalized
    waveform: np.ndarray  # [samples] float32 in [-1, 1]
    sample_rate: int  # Hz


@dataclasses.dataclass(frozen=True)
class Utterances(Sequence[Utterance]):
    """Random-access utterances, with durations and texts available without loading the audio.

    Attributes:
        read: loads the utterance of an index in ``0..len - 1``.
        seconds: ``[len]`` float64 durations.
        texts: normalized texts.
        moments: by an utterance's name, the mean and variance ``[2, filters]`` of the log-mel
            energies of its side, if a run normalizes by those.
        language: code of the texts, by which scoring reads their numerals; "und" if unknown.
    """

    read: Callable[[int], Utterance]
    seconds: np.ndarray
    texts: tuple[str, ...]
    moments: Mapping[str, np.ndarray] | None = dataclasses.field(default=None, repr=False)
    language: str = "und"

    @classmethod
    def of(cls, utterances: Iterable[Utterance]) -> "Utterances":
        """Utterances that are in memory."""
        loaded = tuple(utterances)
        seconds = [len(utterance.waveform) / utterance.sample_rate for utterance in loaded]
        return cls(
            loaded.__getitem__, np.array(seconds), tuple(utterance.text for utterance in loaded)
        )

    def __len__(self) -> int:
        """Number of utterances."""
        return len(self.texts)

    @overload
    def __getitem__(self, index: int) -> Utterance: ...
    @overload
    def __getitem__(self, index: slice) -> "Utterances": ...
    def __getitem__(self, index):
        """One utterance, or a lazy slice."""
        chosen = range(len(self))[index]  # resolves negative indices and slices, and checks bounds
        if isinstance(chosen, int):
            return self.read(chosen)
        return self.select(chosen)

    def select(self, indices: Sequence[int]) -> "Utterances":
        """Returns the utterances at some indices, without loading them."""
        seconds, texts = self.seconds[list(indices)], tuple(self.texts[i] for i in indices)
        return Utterances(_Chosen(self.read, indices), seconds, texts, self.moments, self.language)

    def moments_of(self, some: Iterable[Utterance]) -> list[np.ndarray] | None:
        """Returns the normalization statistics of each utterance in `some`, if there are any.

        Each is ``[2, filters]``: the log-mel mean and variance over the utterance's whole side.
        """
        if self.moments is None:
            return None
        return [self.moments[utterance.name] for utterance in some]


class _Chosen(NamedTuple):
    """A picklable `Utterances.read` for a subset, given by `indices` into the original."""

    read: Callable[[int], Utterance]
    indices: Sequence[int]

    def __call__(self, index: int) -> Utterance:
        return self.read(self.indices[index])


class _Joined(NamedTuple):
    """A picklable `Utterances.read` for the concatenation of `parts`."""

    parts: tuple[Utterances, ...]

    def __call__(self, index: int) -> Utterance:
        """Loads the utterance at `index`, counted through all `parts` in order."""
        for part in self.parts:
            if index < len(part):
                return part[index]
            index -= len(part)
        raise IndexError(index)


@dataclasses.dataclass(frozen=True)
class Corpus:
    """Recordings of three splits in one sample rate and one vocabulary, from `open_data`.

    Each of `train`, `dev` and `test` is a sequence of utterances, which have a `name`, a normalized
    `text` and a float32 `waveform`. A split's `texts` and `seconds` load no audio. `vocabulary` has
    `encode(text)` and `decode(labels)`; its length counts the blank, which is label 0.

    Example:
        >>> corpus = gossamer.speech.open_data("prompts")
        >>> corpus.vocabulary.decode(corpus.vocabulary.encode(corpus.dev.texts[0]))
        'all circuits are busy now'
    """

    name: str
    train: Utterances
    dev: Utterances
    test: Utterances
    vocabulary: Vocabulary  # of all splits
    sample_rate: int  # Hz
    attribution: str = ""  # credit to show with results
    train_words: tuple[tuple[Word, ...], ...] = ()  # of each training utterance, if aligned
    has_splits: bool = True  # whether the manifest assigns the splits
    prepared: pathlib.Path | None = None  # see `records.Prepared.folder`
    # By an utterance's name, a number for its file and channel.
    sides: Mapping[str, int] = dataclasses.field(default_factory=dict, repr=False, compare=False)
    # How `open_data` read and split it. A saved model holds this, so that `gossamer evaluate` takes
    # none of its training recordings for test recordings.
    data_config: DataConfig | None = dataclasses.field(default=None, repr=False)
    # The rows of a user's manifest, with any whose recordings were skipped; their speakers by name.
    rows: Sequence[records.Row] = dataclasses.field(default=(), repr=False, compare=False)
    speakers: Mapping[str, str] = dataclasses.field(default_factory=dict, repr=False, compare=False)
    features: Features | None = None  # as stated to `open_data`; `save` stores them
    # Of each of `rows`, if its preparation has taken them; see `learned.find_sources`.
    fingerprints: Sequence[str] = dataclasses.field(default=(), repr=False, compare=False)

    def __post_init__(self) -> None:
        """Raises `ValueError` if the features are those of another sample rate."""
        if self.features is not None and self.features.sample_rate != self.sample_rate:
            raise ValueError(
                f"`features` are of {self.features.sample_rate} Hz, but the recordings of "
                f"{self.sample_rate} Hz; pass them to `open_data`, without a `sample_rate`."
            )

    def find_sources(self) -> list[learned.Source]:
        """Returns the fingerprints, time range, speaker and split of each of `rows`.

        A model's record of its training data is made from them; see `learned`.
        """
        if not self.rows:  # A bundled corpus lists none.
            return []
        return learned.find_sources(self.rows, self.speakers, self.prepared, self.fingerprints)

    def in_language(self, language: str) -> "Corpus":
        """Returns the corpus with the code of its language in each split."""
        parts = self.train, self.dev, self.test
        train, dev, test = (dataclasses.replace(part, language=language) for part in parts)
        return dataclasses.replace(self, train=train, dev=dev, test=test)

    def with_splits(self, splits: Sequence[str]) -> "Corpus":
        """Redistributes the utterances: manifest row i moves to the split ``splits[i]``.

        Rows and utterances are matched by name, since a row whose recording was skipped as unusable
        has no utterance.
        """
        if list(splits) == [row.split for row in self.rows]:
            return self
        rows = [row._replace(split=split) for row, split in zip(self.rows, splits, strict=True)]
        utterances = self.as_test().test  # all of them, in the order train, dev, test
        if len(utterances) == len(rows):
            # No row was skipped, so the rows in that order give the names without loading audio.
            ordered = sorted(self.rows, key=lambda row: ("train", "dev", "test").index(row.split))
            names = (row.stored_name for row in ordered)
        else:
            names = (utterance.name for utterance in utterances)
        index_by_name = {name: index for index, name in enumerate(names)}

        def select(split: str) -> Utterances:
            """Returns the utterances of the rows that move to `split`, without skipped rows."""
            row_names = (row.stored_name for row in rows if row.split == split)
            indices = [index_by_name[name] for name in row_names if name in index_by_name]
            return utterances.select(indices)

        return dataclasses.replace(
            self, train=select("train"), dev=select("dev"), test=select("test"), rows=rows
        )

    def as_test(self) -> "Corpus":
        """Returns a corpus whose test split holds all utterances: train, then dev, then test."""
        parts = self.train, self.dev, self.test
        all_utterances = Utterances(
            read=_Joined(parts),
            seconds=np.concatenate([part.seconds for part in parts]),
            texts=tuple(text for part in parts for text in part.texts),
            moments=self.test.moments,
            language=self.test.language,
        )
        empty = Utterances.of(())
        return dataclasses.replace(
            self, train=empty, dev=empty, test=all_utterances, train_words=()
        )


@dataclasses.dataclass(frozen=True)
class Listed:
    """What a manifest lists."""

    rows: list[records.Row]
    speakers: dict[str, str]  # by the name of a row
    has_splits: bool  # whether the manifest assigns the splits
    skipped: list[str]  # why lines were left out


def telephone_prompts(
    data_dir: str | os.PathLike[str] | None = None, *, sample_rate: int = PROMPTS_SAMPLE_RATE
) -> Corpus:
    """The bundled telephone prompts.

    616 utterances, 24 minutes: 80% for training and 10% each for dev and test; no recording's
    transcript occurs in two splits. Characters are ``a-z``, apostrophe and space.

    Args:
        data_dir: folder of prepared data; see the module docstring for the default.
        sample_rate: Hz of the corpus; the recordings have 8 kHz.

    Example:
        >>> from gossamer.speech.corpora.corpus import telephone_prompts
        >>> corpus = telephone_prompts()
        >>> corpus.dev[0].text
        'all circuits are busy now'
    """
    rows = prompt_rows()
    reading = records.Reading(sample_rate)
    corpus = load_rows("telephone_prompts", rows, reading, data_dir, attribution=ATTRIBUTION)
    train = [row for row in rows if row.split == "train"]
    return dataclasses.replace(corpus, train_words=_read_words(PROMPTS / "words.tsv", train))


def prompt_rows() -> list[records.Row]:
    """The manifest rows of the bundled telephone prompts."""
    return manifest_file.read(
        PROMPTS / "transcripts.tsv", language="en", split_seed=0, audio_suffix=".flac"
    )


def manifest(
    path: str | os.PathLike[str],
    *,
    sample_rate: int = 8000,
    language: str | None = None,
    channel: int | None = None,
    vocabulary: Vocabulary | None = None,
    min_seconds: float = MIN_SECONDS,
    max_seconds: float = MAX_SECONDS,
    split_seed: int = 0,
    split_by: manifest_file.SplitBy = "texts",
    on_error: Literal["raise", "skip"] = "raise",
    data_dir: str | os.PathLike[str] | None = None,
    rules: TableRules = CURRENT_RULES,
    whole: bool = True,
) -> Corpus:
    """The user's own recordings.

    The file lists one utterance per line, as a table with a header or as JSON objects.  Columns:
    ``audio`` (a path, relative to the list), ``text``, and optionally ``name``, ``speaker``,
    ``split`` (``train``, ``dev`` or ``test``), ``start`` and ``end`` in seconds, and ``channel``,
    from 0, of recordings with several.

    Args:
        path: a manifest in any format of `list_formats`.
        sample_rate: Hz of the corpus; recordings of other rates are resampled.
        language: of all texts, see ``text.normalize``; by default the column ``language``, or en.
        channel: of multi-channel recordings whose line names none; ``None`` rejects them.
        vocabulary: characters to accept, e.g. a trained recognizer's; ``None``: all that occur.
        min_seconds: shortest recording.
        max_seconds: longest recording.
        split_seed: seed for assigning lines that have no split.
        split_by: without a column ``split``, ``"texts"`` keeps equal texts together in train, dev
            or test, with the probabilities 0.8, 0.1 and 0.1; ``"speakers"`` all of a speaker or,
            where there is no column ``speaker``, of a file.
        on_error: ``"raise"`` rejects a manifest with an unusable line; ``"skip"`` drops such lines
            and warns with their count.
        data_dir: folder of prepared data; see the module docstring for the default.
        rules: the version of the manifest parsing rules; a run keeps the one it began with.
        whole: False gives the samples of releases up to 0.6.0, see `audio.read`.

    Returns:
        The corpus, named after the file.

    Raises:
        ManifestError: if the list, or with ``on_error="raise"`` one of its lines, is unusable.
        AudioError: if a recording is unusable, with ``on_error="raise"``, or if all are.
    """
    if on_error not in ("raise", "skip"):
        raise ValueError(f"`on_error` must be 'raise' or 'skip', got {on_error!r}.")
    listed = read_rows(
        path,
        language=language,
        vocabulary=vocabulary,
        split_seed=split_seed,
        split_by=split_by,
        on_error=on_error,
        rules=rules,
    )
    reading = records.Reading(sample_rate, channel, min_seconds, max_seconds, on_error, whole)
    return prepare_manifest(path, listed, reading.by_rules(rules), vocabulary, data_dir)


def read_rows(
    path: str | os.PathLike[str],
    *,
    language: str | None,
    vocabulary: Vocabulary | None,
    split_seed: int = 0,
    split_by: manifest_file.SplitBy,
    on_error: Literal["raise", "skip"],
    rules: TableRules,
) -> Listed:
    """Parses a manifest without opening its recordings; `manifest` describes the arguments."""
    # `manifest_file.read` fills these. `unsplit` lists the rows without a split of their own.
    skipped: list[str] = []
    unsplit: list[str] = []
    speakers: dict[str, str] = {}
    rows = manifest_file.read(
        path,
        language=language,
        vocabulary=vocabulary,
        split_seed=split_seed,
        skipped=skipped if on_error == "skip" else None,
        split_by=split_by,
        unsplit=unsplit,
        speakers=speakers,
        rules=rules,
    )
    has_splits = len(unsplit) < len(rows)  # at least one row names its split
    return Listed(rows, speakers, has_splits, skipped)


def prepare_manifest(
    path: str | os.PathLike[str],
    listed: Listed,
    reading: records.Reading,
    vocabulary: Vocabulary | None,
    data_dir: str | os.PathLike[str] | None = None,
) -> Corpus:
    """Opens a parsed manifest's recordings, after decoding and caching them if necessary."""
    name = pathlib.Path(path).stem
    prepared = records.store(name, listed.rows, reading, data_dir or default_data_dir())
    return open_listed(name, listed, prepared, reading, vocabulary)


def open_listed(
    name: str,
    listed: Listed,
    prepared: records.Prepared,
    reading: records.Reading,
    vocabulary: Vocabulary | None,
) -> Corpus:
    """Opens the prepared recordings of a parsed manifest."""
    corpus = open_prepared(
        name, prepared, reading.sample_rate, vocabulary=vocabulary, skipped=listed.skipped
    )
    return dataclasses.replace(
        corpus,
        has_splits=listed.has_splits,
        rows=listed.rows,
        speakers=listed.speakers,
        sides=records.number_sides(listed.rows),
    )


def switchboard(
    folder: str | os.PathLike[str],
    sources: ldc.Sources,
    *,
    on_error: Literal["raise", "skip"] = "raise",
    data_dir: str | os.PathLike[str] | None = None,
) -> Corpus:
    """The LDC's English telephone conversations, which require a license.

    Args:
        folder: where the manifest is written, see `ldc.build`.
        sources: locations of the corpora.
        on_error: see `manifest`.
        data_dir: folder of prepared data; see the module docstring for the default.

    Returns:
        The corpus; its test split is Hub5'00 if that is among the sources.

    Raises:
        AudioError: if a recording is unusable.
        ValueError: if a corpus is incomplete or malformed.

    Example:
        >>> from gossamer.speech.corpora import ldc
        >>> from gossamer.speech.corpora.corpus import switchboard
        >>> sources = ldc.Sources(["LDC97S62"], ["swb_ms98_transcriptions"])
        >>> corpus = switchboard("swb", sources)
    """
    ldc.build(folder, sources)
    path = pathlib.Path(folder) / f"{ldc.NAME}.tsv"
    return manifest(path, on_error=on_error, data_dir=data_dir)


def _read_words(path: pathlib.Path, rows: Sequence[records.Row]) -> tuple[tuple[Word, ...], ...]:
    """The aligned words of each row, with times in seconds from the start of that row.

    `path` is a table with the columns name, word, start and end. A name is a recording's path below
    the table's folder, without suffix. A row may be only a part of its recording; it gets the words
    that begin within it, or up to 10 ms before.
    """
    words_by_recording: dict[str, list[Word]] = {}
    with path.open(encoding="utf-8", newline="") as file:
        for line in csv.DictReader(file, delimiter="\t"):
            word = Word(line["word"], float(line["start"]), float(line["end"]))
            words_by_recording.setdefault(line["name"], []).append(word)

    def words_of(row: records.Row) -> tuple[Word, ...]:
        """Returns the words that begin within a row, with times relative to its start."""
        recording = row.path.relative_to(path.parent).with_suffix("").as_posix()
        start, end = row.start or 0.0, row.end or math.inf
        return tuple(
            Word(word.text, word.start - start, word.end - start)
            for word in words_by_recording[recording]
            if start - 0.01 < word.start < end
        )

    return tuple(map(words_of, rows))


def load_rows(
    name: str,
    rows: Sequence[records.Row],
    reading: records.Reading,
    data_dir: str | os.PathLike[str] | None,
    *,
    skipped: Sequence[str] = (),
    attribution: str = "",
) -> Corpus:
    """Prepares the recordings of manifest rows, unless they are prepared, and opens them.

    `skipped` are the messages of lines that the caller left out; one warning counts them together
    with the unusable recordings.
    """
    prepared = records.store(name, rows, reading, data_dir or default_data_dir())
    corpus = open_prepared(name, prepared, reading.sample_rate, vocabulary=None, skipped=skipped)
    return dataclasses.replace(corpus, attribution=attribution, sides=records.number_sides(rows))


def open_prepared(
    name: str,
    prepared: records.Prepared,
    sample_rate: int,
    *,
    vocabulary: Vocabulary | None,
    skipped: Sequence[str],
) -> Corpus:
    """Opens prepared recordings, and warns of those that were left out, and of `skipped` lines."""
    skipped = [*skipped, *prepared.skipped]
    splits: dict[str, Utterances] = dict.fromkeys(records.SPLITS, Utterances.of(()))
    for split, waveforms in prepared.open().items():
        listed = prepared.splits[split]
        reader = _Stored(listed, waveforms, sample_rate)
        splits[split] = Utterances(reader, listed.lengths / sample_rate, listed.texts)
    texts = [text for utterances in splits.values() for text in utterances.texts]
    records.warn_of_skipped(skipped, len(texts) + len(skipped))
    return Corpus(
        name=name,
        train=splits["train"],
        dev=splits["dev"],
        test=splits["test"],
        vocabulary=vocabulary or Vocabulary.of(texts),
        sample_rate=sample_rate,
        prepared=prepared.folder,
        fingerprints=prepared.fingerprints,
    )


class _Stored(NamedTuple):
    """A picklable `Utterances.read` for a prepared split."""

    split: Split
    waveforms: Waveforms
    sample_rate: int  # Hz

    def __call__(self, index: int) -> Utterance:
        name, text = self.split.names[index], self.split.texts[index]
        return Utterance(name, text, self.waveforms[index], self.sample_rate)
