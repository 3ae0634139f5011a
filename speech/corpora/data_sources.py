"""Corpora in random-access data sources, such as those of tensorflow-datasets.

The examples stay in their source. They are read once to check them and to note their texts and
lengths, which `source_index` keeps for later launches, and again whenever a batch needs them.
"""

import contextlib
import dataclasses
from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import Any

import numpy as np

from ...core.guards import limits
from ..audio.files import reading
from ..config.run import DataConfig
from ..text import Vocabulary
from . import manifest_file, records, source_index, speech_rate
from .corpus import Corpus, Utterance, Utterances
from .source_index import Index

# So many examples are compared with a stored index before it is used. A source that is not ten
# times as large is read whole.
_MIN_PROBES, _MAX_PROBES = 5, 32
_EXAMPLES_PER_PROBE = 10


def read(
    sources: Mapping[str, Any],
    config: DataConfig,
    vocabulary: Vocabulary | None,
    columns: tuple[str, str],
    source_rate: int | None,
) -> Corpus:
    """Opens data sources by split; `opening.open_data` describes the arguments."""
    if not sources or not sources.keys() <= {*records.SPLITS}:
        raise ValueError(
            f"the keys of `source` must be among {', '.join(records.SPLITS)}, got {[*sources]}; "
            "rename the splits."
        )
    low, high = limits.SAMPLE_RATES
    if source_rate is not None and not low <= source_rate <= high:
        raise ValueError(f"`source_rate` must be {low:,} to {high:,} Hz, got {source_rate}.")
    splits: dict[str, Utterances] = dict.fromkeys(records.SPLITS, Utterances.of(()))
    skipped: list[str] = []
    for split, source in sources.items():
        rate = source_rate or _find_rate(source, columns[0])
        reader = _Reader(source, split, columns, rate, config, vocabulary)
        splits[split] = _open(reader, skipped)
    texts = [text for utterances in splits.values() for text in utterances.texts]
    if not texts:
        reason = f", first reason: {skipped[0]}" if skipped else "."
        raise ValueError(f"`source` has no usable example{reason}")
    records.warn_of_skipped(skipped, len(texts) + len(skipped))
    return Corpus(
        name="data",
        train=splits["train"],
        dev=splits["dev"],
        test=splits["test"],
        vocabulary=vocabulary or Vocabulary.of(texts),
        sample_rate=config.sample_rate,
    )


@dataclasses.dataclass(frozen=True)
class _Reader:
    """Loads the examples of a data source as utterances."""

    source: Any = dataclasses.field(repr=False)
    split: str
    columns: tuple[str, str]  # the keys of the samples and of the text
    source_rate: int  # Hz
    config: DataConfig
    vocabulary: Vocabulary | None

    def load(self, position: int) -> Utterance:
        """Loads an example; raises `ValueError` if it has no audio or no text."""
        example = self.source[position]
        if not {*self.columns} <= example.keys():
            raise ValueError(
                f"`columns` must name the samples and the text among {sorted(example)}, got "
                f"{self.columns}"
            )
        samples, text = (example[column] for column in self.columns)
        language, rules = self.config.text_language, self.config.table_rules
        text = manifest_file.make_target(_to_text(text), language, rules)
        waveform = _to_waveform(np.asarray(samples), self.source_rate, self.config.sample_rate)
        return Utterance(f"{self.split}/{position}", text, waveform, self.config.sample_rate)

    def load_checked(self, position: int) -> Utterance:
        """Loads an example; raises `ValueError` if it must not be trained on."""
        utterance = self.load(position)
        if not utterance.text:
            raise ValueError("the text has no words; check `language`")
        if self.vocabulary is not None:
            manifest_file.check_letters(utterance.text, self.vocabulary)
        seconds = len(utterance.waveform) / utterance.sample_rate
        if excess := speech_rate.describe_excess(utterance.text, seconds):
            raise ValueError(f"{excess}; correct the text or `source_rate`")
        return utterance


@dataclasses.dataclass(frozen=True)
class _Indexed:
    """Loads the usable examples of a data source."""

    reader: _Reader
    index: Index
    stored: Path | None = None  # the file of the index, if that is from an earlier launch

    def __call__(self, number: int) -> Utterance:
        if self.stored is None:
            return self.reader.load(self.index.positions[number])
        if (utterance := self.load_unchanged(number)) is None:
            with contextlib.suppress(OSError):  # another reader may have removed it
                self.stored.unlink()
            raise ValueError(
                f"example {self.index.positions[number]} of {self.reader.split} has changed since "
                "an earlier launch, though the data source has the same `repr`; open it again. "
                "To avoid this error, let the `repr` name a version."
            )
        return utterance

    def load_unchanged(self, number: int) -> Utterance | None:
        """Loads an example; None if it is not what the index says."""
        try:
            utterance = self.reader.load(self.index.positions[number])
        except ValueError:
            return None
        expected = self.index.samples[number], self.index.texts[number]
        return utterance if (len(utterance.waveform), utterance.text) == expected else None

    def as_utterances(self) -> Utterances:
        seconds = np.array(self.index.samples) / self.reader.config.sample_rate
        return Utterances(self, seconds, tuple(self.index.texts))


def _open(reader: _Reader, skipped: list[str]) -> Utterances:
    """Opens a source by its stored index, if that holds, or else reads all of it."""
    num_probes = min(_MAX_PROBES, len(reader.source) // _EXAMPLES_PER_PROBE)
    path = source_index.locate(reader.source, reader) if num_probes >= _MIN_PROBES else None
    if path is not None and (index := source_index.read(path)) and index.positions:
        recalled = _Indexed(reader, index, path)
        probes = np.linspace(0, len(index.positions) - 1, num_probes, dtype=int)
        if all(recalled.load_unchanged(number) for number in probes.tolist()):
            # The examples that were left out tell their reasons again, unless they were mended.
            left_out = sorted({*range(len(reader.source))} - {*index.positions})
            reasons: list[str] = []
            if not _scan(reader, left_out, reasons).positions:
                skipped += reasons
                return recalled.as_utterances()
    index = _scan(reader, range(len(reader.source)), skipped)
    if path is not None:
        source_index.write(path, index)
    return _Indexed(reader, index).as_utterances()


def _to_text(value: Any) -> str:
    """Returns the text of a cell; a whole number, such as the label of a spoken digit, is one."""
    if getattr(value, "shape", None) == ():  # a scalar of NumPy or of another array library
        value = np.asarray(value).item()
    if isinstance(value, bytes):
        return value.decode()
    if isinstance(value, bool) or not isinstance(value, str | int):
        raise ValueError(
            f'the text must be a string, got {value!r:.80}; fill it in, or pass `on_error="skip"`'
        )
    return str(value)


def _to_waveform(samples: np.ndarray, source_rate: int, sample_rate: int) -> np.ndarray:
    """Returns checked and resampled float32 samples ``[samples]``."""
    if not samples.size or samples.shape not in ((samples.size,), (samples.size, 1)):
        raise ValueError(f"the audio must be one channel of samples, got the shape {samples.shape}")
    if samples.dtype.kind == "i":
        # The type does not tell the scale: tensorflow-datasets stores 16-bit samples in int64.
        samples = samples / 2**15
        if np.abs(samples).max() > reading.LOUDEST:  # They cannot be 16-bit, so they are 32-bit.
            samples = samples / 2**16
    return np.concatenate([*reading.convert_samples([samples], source_rate, sample_rate)])[:, 0]


def _scan(reader: _Reader, positions: Iterable[int], skipped: list[str]) -> Index:
    """Checks some examples; an unusable one raises `ValueError`, or is noted in `skipped`."""
    usable, samples, texts = [], [], []
    for position in positions:
        try:
            utterance = reader.load_checked(position)
        except ValueError as error:
            message = f"example {position} of {reader.split}: {str(error).removesuffix('.')}."
            if reader.config.on_error == "raise":
                raise ValueError(message) from None
            skipped.append(message)
            continue
        usable.append(position)
        samples.append(len(utterance.waveform))
        texts.append(utterance.text)
    return Index(usable, samples, texts)


def _find_rate(source: Any, column: str) -> int:
    """Returns the sample rate that tensorflow-datasets states in a feature or in the metadata."""
    info = getattr(source, "dataset_info", None)
    feature = info.features[column] if info is not None and column in info.features else None
    metadata = getattr(info, "metadata", None) or {}
    rate = getattr(feature, "sample_rate", None) or metadata.get("sample_rate")
    if rate is None:
        raise ValueError(
            f"the data source states no sample rate for {column!r}; check `columns`, or pass "
            "`source_rate`."
        )
    return rate
