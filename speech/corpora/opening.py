"""Opens the recordings of a training script: bundled, listed in a manifest, or in data sources.

A manifest is a file that lists recordings and their transcripts. `table_rules` is the version of
the rules by which it is parsed.
"""

import dataclasses
import os
from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import Any, Literal

from ...core.files.table_rules import CURRENT_RULES
from ..config import private_paths
from ..config.run import DataConfig
from ..features.definition import Features, read_features
from ..text import Vocabulary
from . import corpus, data_sources, learned, reopening
from .corpus import Corpus
from .records import Reading

SPLIT_BY = "speakers"  # unless a run says otherwise: no test speaker is then heard in training


def open_data(
    source: str | os.PathLike[str] | Mapping[str, Any] | DataConfig = "prompts",
    *,
    features: Features | None = None,
    sample_rate: int | None = None,
    language: str | None = None,
    vocabulary: Vocabulary | int | Iterable[str] | None = None,
    on_error: Literal["raise", "skip"] = "raise",
    columns: tuple[str, str] = ("speech", "text"),
    source_rate: int | None = None,
) -> Corpus:
    """Opens recordings with their transcripts, for `batches` and `save`.

    Args:
        source: one of

            - "prompts", 24 minutes of bundled telephone prompts;
            - the path of a manifest with the columns ``audio`` and ``text``. Without a column
              ``split``, a fifth of the speakers is held out. The audio is decoded once, and cached;
            - random-access data sources under the keys "train", "dev" and "test", such as those of
              ``tfds.data_source``. Integer samples are 16-bit audio, or 32-bit if they are too
              large for that. If a source's ``repr`` names its content, its texts and lengths are
              cached;
            - the data options of a run, as the training commands pass them. These replace the
              other arguments, except `vocabulary`.
        features: those that a recognizer will be trained on; `save` needs and stores them.
        sample_rate: rate in Hz to which all recordings are resampled; by default that of
            `features`, or else 8,000.
        language: language code of all texts; by default a manifest's column ``language``, or else
            "en", which keeps the letters a to z and spells numbers below 100. Others keep all
            letters. Any other numeral stays as written.
        vocabulary: by default all characters of the texts. A number, such as 500, learns that
            many BPE labels from the training texts. It may also be a `Vocabulary`, as of a trained
            model, or the characters to accept, as a string or a list, labeled in sorted order.
        on_error: whether an unusable recording or text is an error, or is skipped with a warning.
            Examples are a truncated recording, and a text that nobody could speak in its time.
        columns: for data sources, the keys of an example's samples and of its text.
        source_rate: for data sources, the sample rate in Hz if their `dataset_info` has none.

    Returns:
        The corpus, with its splits `train`, `dev` and `test`, its `vocabulary` and `features`.

    Raises:
        ValueError: if the data cannot be read, or a text has a character outside `vocabulary`.

    Example:
        >>> corpus = gossamer.speech.open_data("prompts")
        >>> corpus.dev[0].text, len(corpus.vocabulary)
        ('all circuits are busy now', 29)
    """
    if isinstance(source, DataConfig):
        features, sample_rate = read_features(source), None
    rate = _find_sample_rate(features, sample_rate)
    if not isinstance(vocabulary, Vocabulary | int | None):
        vocabulary = _make_vocabulary(vocabulary)
    known = None if isinstance(vocabulary, int) else vocabulary
    opened = _open(source, rate, language, known, on_error, columns, source_rate)
    if isinstance(vocabulary, int):
        # The other splits add only their characters, so that their texts can be encoded too.
        subwords = Vocabulary.learn_bpe(
            opened.train.texts, vocabulary, characters=opened.vocabulary.characters
        )
        opened = dataclasses.replace(opened, vocabulary=subwords)
    return dataclasses.replace(opened, features=features)


def _find_sample_rate(features: Features | None, sample_rate: int | None) -> int:
    """Returns the rate that these arguments of `open_data` ask for; raises if they disagree."""
    if features is None:
        return DataConfig.sample_rate if sample_rate is None else sample_rate
    if not isinstance(features, Features):
        raise TypeError(f"`features` must be a `speech.Features(...)`, got {features!r:.80}.")
    if sample_rate not in (None, features.sample_rate):
        raise ValueError(
            f"`sample_rate` must be the {features.sample_rate} Hz of `features`, got "
            f"{sample_rate}; pass it to `Features` alone."
        )
    return features.sample_rate


def _open(
    source: str | os.PathLike[str] | Mapping[str, Any] | DataConfig,
    sample_rate: int,
    language: str | None,
    vocabulary: Vocabulary | None,
    on_error: Literal["raise", "skip"],
    columns: tuple[str, str],
    source_rate: int | None,
) -> Corpus:
    """Reads any kind of source; the arguments are those of `open_data`."""
    if isinstance(source, DataConfig):
        opened = _read(source, vocabulary)
        return opened.corpus.in_language(opened.language)
    if on_error not in ("raise", "skip"):
        raise ValueError(f"`on_error` must be 'raise' or 'skip', got {on_error!r}.")
    config = DataConfig(
        corpus=private_paths.HIDDEN,  # a placeholder, since data sources have no path
        language=language,
        on_error=on_error,
        sample_rate=sample_rate,
        split_by=SPLIT_BY,
        table_rules=CURRENT_RULES,
        whole_recordings=True,
    )
    if isinstance(source, Mapping):
        # `text_language` is `language`, or "en" if none was given.
        config = dataclasses.replace(config, language=config.text_language)
        opened = data_sources.read(source, config, vocabulary, columns, source_rate)
        return dataclasses.replace(opened.in_language(config.text_language), data_config=config)
    if not isinstance(source, str | os.PathLike):
        raise TypeError(
            "`source` must be a path, or data sources by split, as in {'train': source}; got "
            f"{type(source).__name__}."
        )
    opened = _read(dataclasses.replace(config, corpus=os.fspath(source)), vocabulary)
    config = dataclasses.replace(
        config,
        # `save` stores this configuration in the model, so only a bundled corpus is named.
        corpus="prompts" if os.fspath(source) == "prompts" else private_paths.HIDDEN,
        language=opened.language,
        # Hashes of the training recordings, by which evaluation later keeps them out of its test
        # set. They are cached for a large manifest, and otherwise computed here.
        learned=opened.learned or learned.describe(opened.corpus.find_sources()),
    )
    return dataclasses.replace(opened.corpus.in_language(opened.language), data_config=config)


def _make_vocabulary(characters: Iterable[str]) -> Vocabulary:
    """Makes a vocabulary of a user's characters, whose labels follow their sorted order."""
    listed = list(characters) if isinstance(characters, Iterable) else [characters]
    others = [item for item in listed if not isinstance(item, str) or len(item) != 1]
    if others or not listed:
        raise ValueError(
            "`vocabulary` must be a number of BPE labels, a `speech.Vocabulary`, or single "
            f"characters without the blank, got {others or listed!r:.80}."
        )
    return Vocabulary.of(listed)


def _read(config: DataConfig, vocabulary: Vocabulary | None) -> reopening.Opened:
    """Reads the bundled prompts or a manifest, by the rules in `config`."""
    # `config.letters` is the output character set, if the run has fixed one.
    if vocabulary is None and config.letters is not None:
        vocabulary = Vocabulary(tuple(sorted(set(config.letters))))
    if config.corpus == "prompts":
        prompts = corpus.telephone_prompts(sample_rate=config.sample_rate)
        prompts = dataclasses.replace(prompts, vocabulary=vocabulary or prompts.vocabulary)
        return reopening.Opened(prompts, config.text_language)
    # A model file holds a placeholder instead of the path of its corpus.
    if private_paths.is_hidden(config.corpus):
        raise ValueError(
            "outside its run folder, a model does not tell which recordings it was trained on; "
            "name the run folder, or a list of recordings by `--data`."
        )
    reading = Reading(
        config.sample_rate,
        min_seconds=corpus.MIN_SECONDS,
        max_seconds=corpus.MAX_SECONDS,
        on_error=config.on_error,
        whole=config.whole_recordings,  # read concatenated and MP3 files to their end
    )
    request = reopening.Request(
        path=Path(config.corpus),
        language=config.language,
        vocabulary=vocabulary,
        split_by=config.split_by or SPLIT_BY,
        rules=config.table_rules,
        # Older rules also decode audio as their release did.
        reading=reading.by_rules(config.table_rules),
    )
    return reopening.open_manifest(request)
