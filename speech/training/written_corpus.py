"""Recordings with their texts as written, and those texts as labels.

The regularizers of transducers work on characters of a `Vocabulary`.  So each token of a model is
spelled as a character here, and the vocabulary holds the tokens that the corpus uses.
"""

import dataclasses
from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path
from typing import NamedTuple, Protocol

import numpy as np

from ...core.files.data_folder import default_data_dir
from ...core.files.table_rules import TableRules
from ...core.runs import run_folder
from ..config import fine_tuning_folder
from ..config.fine_tuning import FineTuningData
from ..config.stored_config import upgrade_config
from ..corpora import corpus, manifest_file, records
from ..corpora.corpus import Corpus
from ..features.whisper_mel import RATE
from ..hub.whisper_constants import MAX_TOKENS
from ..text import Vocabulary

MOST_LABELS = MAX_TOKENS - 4  # what Whisper takes beside its prefix; more than 30 s of speech have
_FIRST = 0x10000  # code point of the token 0, beyond the surrogates
_ITALIAN = "italian", "italian-long"  # bundled lists; the second has only test rows
_ATTRIBUTIONS = {"prompts": corpus.ATTRIBUTION} | dict.fromkeys(
    _ITALIAN, "Telephone prompts: Asterisk core sounds, Italian, by Carlo Flora, CC BY 3.0"
)


class TextTokenizer(Protocol):
    """The vocabulary of a model."""

    @property
    def end(self) -> int:
        """The token that pads a text."""
        ...

    @property
    def language(self) -> str | None:
        """The code of the language that the model names, if any."""
        ...

    @property
    def languages(self) -> Mapping[str, int]:
        """The token of each language; none for a model that is not told the language."""
        ...

    def encode(self, text: str) -> list[int]:
        """Returns the tokens of a text."""
        ...

    def find_language(self, written: str) -> str:
        """Finds the code of a language; raises `ValueError` if the model lacks it."""
        ...


class Written(NamedTuple):
    """A corpus at 16 kHz with texts as written."""

    corpus: Corpus
    rows: dict[str, list[records.Row]]  # of each split, as its utterances are ordered
    languages: dict[str, str | None]  # by the name of a row; None where nothing says it


def as_begun(data: FineTuningData, folder: Path) -> FineTuningData:
    """Gives data options the rules by which the run in a folder, if any, first read its list."""
    if fine_tuning_folder.find_network(folder) is None:  # Any other run is refused later.
        return data
    stored = upgrade_config(run_folder.read_config(folder))["data"]
    rules, whole = TableRules(stored["table_rules"]), stored["whole_recordings"]
    return dataclasses.replace(data, table_rules=rules, whole_recordings=whole)


def load(data: FineTuningData, tokens: TextTokenizer, *, trains: bool = True) -> Written:
    """Reads and checks a list, and prepares its recordings; if it `trains`, it needs rows for that.

    Raises:
        ValueError: if a line or recording is unusable, or the model lacks a language.
    """
    skipped: list[str] = []
    unsplit: list[str] = []
    speakers: dict[str, str] = {}
    rows, languages = _read_list(data, tokens, skipped, unsplit, speakers)
    if trains and not any(row.split == "train" for row in rows):
        raise ValueError(f"{data.corpus} has no usable row to train on; see its column `split`.")
    reading = records.Reading(
        RATE,
        min_seconds=0.1,
        max_seconds=30.0,
        on_error=data.on_error,
        whole=data.whole_recordings,
    ).by_rules(data.table_rules)
    recordings = corpus.load_rows(
        "telephone_prompts" if data.corpus == "prompts" else Path(data.corpus).stem,
        rows,
        reading,
        default_data_dir(),
        skipped=skipped,
        attribution=_ATTRIBUTIONS.get(data.corpus, ""),
    )
    if data.corpus not in _ATTRIBUTIONS:  # a user's manifest
        has_splits = bool({row.name for row in rows} - {*unsplit})
        recordings = dataclasses.replace(
            recordings, has_splits=has_splits, rows=rows, speakers=speakers
        )
    return with_rows(recordings, rows, languages)


def with_rows(
    recordings: Corpus, rows: Sequence[records.Row], languages: dict[str, str | None]
) -> Written:
    """Pairs the utterances of each split with their rows; `rows` include any skipped ones."""
    splits = {split: [row for row in rows if row.split == split] for split in records.SPLITS}
    for split, listed in splits.items():
        if len(kept := getattr(recordings, split)) < len(listed):  # recordings were skipped
            names = {utterance.name for utterance in kept}
            splits[split] = [row for row in listed if row.name in names]
    return Written(recordings, splits, languages)


def spell(text: str, tokens: TextTokenizer) -> str:
    """Spells a text's tokens, each as a character; like a transcript, it begins with a space."""
    return "".join(chr(_FIRST + token) for token in tokens.encode(f" {text.strip()}"))


def token_table(vocabulary: Vocabulary, tokens: TextTokenizer) -> np.ndarray:
    """Returns the token of each label; padding, the label 0, is the end of the text."""
    return np.array(
        [tokens.end, *(ord(character) - _FIRST for character in vocabulary.characters)], np.int32
    )


def as_labels(
    recordings: Corpus, alternatives: Mapping[str, Iterable[str]], tokens: TextTokenizer
) -> tuple[Corpus, dict[str, list[str]]]:
    """Returns the corpus and n-best lists with spelled tokens in place of their texts."""
    others = {
        name: [spell(hypothesis, tokens) for hypothesis in texts if hypothesis]
        for name, texts in alternatives.items()
    }
    train, dev = (
        dataclasses.replace(split, texts=tuple(spell(text, tokens) for text in split.texts))
        for split in (recordings.train, recordings.dev)
    )
    vocabulary = Vocabulary.of([*train.texts, *dev.texts, *map("".join, others.values())])
    return dataclasses.replace(recordings, train=train, dev=dev, vocabulary=vocabulary), others


def _read_list(
    data: FineTuningData,
    tokens: TextTokenizer,
    skipped: list[str],
    unsplit: list[str],
    speakers: dict[str, str],
) -> tuple[list[records.Row], dict[str, str | None]]:
    """Reads the manifest of a run; returns its rows, and their languages by row name.

    Texts keep their case and punctuation, and lose only marks such as ``[noise]``. An unusable line
    raises `ValueError` or, if `data.on_error` is "skip", adds its message to `skipped`. For
    `unsplit` and `speakers`, see `manifest_file.read`.
    """
    default_language = _find_language(data.language, tokens, "`data.language`")
    if data.corpus == "prompts":
        rows = corpus.prompt_rows()
        return rows, {row.name: "en" for row in rows}
    columns, rows, languages = {}, [], {}
    for row in manifest_file.read(
        corpus.PROMPTS / f"{data.corpus}.tsv" if data.corpus in _ITALIAN else data.corpus,
        language="any",
        split_seed=0,
        skipped=skipped if data.on_error == "skip" else None,
        split_by="speakers",
        unsplit=unsplit,
        speakers=speakers,
        written=columns,
        rules=data.table_rules,
    ):
        # The row's own text is normalized; `columns` has collected the one that was written.
        text = manifest_file.remove_marks_by_rules(columns[row.name]["text"], data.table_rules)
        text = " ".join(text.split())
        try:
            row_language = _find_row_language(columns[row.name].get("language"), data, tokens, row)
            if (length := len(spell(text, tokens))) > MOST_LABELS:
                raise ValueError(
                    f"{row.source}: `text` has {length} tokens, and the model takes {MOST_LABELS}; "
                    "split the recording by the columns `start` and `end`."
                )
        except ValueError as error:
            if data.on_error == "raise":
                raise
            skipped.append(str(error))
            continue
        rows.append(row._replace(text=text))
        languages[row.name] = row_language or default_language
    return rows, languages


def _find_row_language(
    written: object, data: FineTuningData, tokens: TextTokenizer, row: records.Row
) -> str | None:
    """Finds the code of a row's language; for one that the model lacks, `data.language` stands in.

    Common Voice and lhotse state every language, also one that the model is yet to learn.
    """
    try:
        return _find_language(written, tokens, row.source)
    except ValueError as error:
        if data.language and data.table_rules.follows_toolkits:
            return _find_language(data.language, tokens, "`data.language`")
        raise ValueError(
            f"{error} To teach it a new language, name a related one by `--data.language`."
        ) from None


def _find_language(written: object, tokens: TextTokenizer, source: str) -> str | None:
    """Finds the code of a language that a list or an option names; None if it is open."""
    if written in (None, ""):
        return None if tokens.languages else "en"
    try:
        return tokens.find_language(str(written))
    except ValueError as error:
        raise ValueError(f"{source}: {error}") from None
