"""Corpora in random-access data sources, such as those of tensorflow-datasets.

The examples stay in their source. They are read once to check them and to note their lengths, and
again whenever a batch needs them.
"""

import dataclasses
from collections.abc import Mapping, Sequence
from typing import Any

import numpy as np

from ...core.audio import reading
from ..config.run import DataConfig
from ..text import Vocabulary, remove_marks
from . import manifest_file, records
from .corpus import Corpus, Utterance, Utterances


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
    splits: dict[str, Utterances] = dict.fromkeys(records.SPLITS, Utterances.of(()))
    skipped: list[str] = []
    for split, source in sources.items():
        rate = source_rate or _find_rate(source, columns[0])
        reader = _Reader(source, range(len(source)), split, columns, rate, config)
        splits[split] = _scan(reader, vocabulary, skipped)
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
    """Loads some examples of a data source as utterances."""

    source: Any
    positions: Sequence[int]  # of these examples in the source
    split: str
    columns: tuple[str, str]  # the keys of the samples and of the text
    source_rate: int  # Hz
    config: DataConfig

    def __call__(self, index: int) -> Utterance:
        position = self.positions[index]
        example = self.source[position]
        if not {*self.columns} <= example.keys():
            raise ValueError(
                f"`columns` must name the samples and the text among {sorted(example)}, got "
                f"{self.columns}"
            )
        samples, text = (example[column] for column in self.columns)
        text = text.decode() if isinstance(text, bytes) else str(text)
        language, rules = self.config.text_language, self.config.table_rules
        text = manifest_file.normalize_by_rules(remove_marks(text), language, rules)
        waveform = _to_waveform(np.asarray(samples), self.source_rate, self.config.sample_rate)
        return Utterance(f"{self.split}/{position}", text, waveform, self.config.sample_rate)


def _to_waveform(samples: np.ndarray, source_rate: int, sample_rate: int) -> np.ndarray:
    """Returns checked and resampled float32 samples ``[samples]``."""
    if not samples.size or samples.shape not in ((samples.size,), (samples.size, 1)):
        raise ValueError(f"the audio must be one channel of samples, got the shape {samples.shape}")
    if samples.dtype.kind == "i":
        # tensorflow-datasets stores 16-bit samples in wider integers, by default in int64.
        samples = samples / -float(np.iinfo(np.int16).min)
    return np.concatenate([*reading.convert_samples([samples], source_rate, sample_rate)])[:, 0]


def _scan(reader: _Reader, vocabulary: Vocabulary | None, skipped: list[str]) -> Utterances:
    """Checks all examples; an unusable one raises `ValueError`, or is noted in `skipped`."""
    positions, seconds, texts = [], [], []
    for position in reader.positions:
        try:
            utterance = reader(position)
            if not utterance.text:
                raise ValueError("the text has no words; check `language`")
            if vocabulary is not None and (unknown := vocabulary.unknown(utterance.text)):
                raise ValueError(f"the text has {unknown!r}, which `vocabulary` lacks")
        except ValueError as error:
            message = f"example {position} of {reader.split}: {str(error).removesuffix('.')}."
            if reader.config.on_error == "raise":
                raise ValueError(message) from None
            skipped.append(message)
            continue
        positions.append(position)
        seconds.append(len(utterance.waveform) / utterance.sample_rate)
        texts.append(utterance.text)
    usable = dataclasses.replace(reader, positions=positions)
    return Utterances(usable, np.array(seconds), tuple(texts))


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
