"""Sentences for language models: sources, and batches of labels.

A text has one sentence per line, plain or gzipped; a list of recordings stands for the transcripts
of its training split. The bundled prompts have their own split. Of any other text every
`HELD_OUT`-th distinct sentence is held out, unless it is repeated: a model of conversations must
learn how frequent "yeah" is.
"""

import collections
import math
import re
from collections.abc import Sequence
from pathlib import Path
from typing import NamedTuple

import numpy as np

from ...core.files import table_file, whole_file
from ...core.files.table_rules import CURRENT_RULES, TableRules
from ...core.guards import texts, user_warnings
from ...core.training.numbered_batches import NumberedBatches
from ..audio.waveform_batches import pad_rows
from ..text import Vocabulary
from . import corpus, english_rules, list_formats, manifest_file

HELD_OUT = 20
LONGEST = 256  # labels; longer sentences are cut between words
BOUNDS = (32, 64, 128, LONGEST)  # to which batches are padded: each is compiled once


class Sentences(NamedTuple):
    """Normalized sentences."""

    train: list[str]
    dev: list[str]  # no sentence of `train`


def read_sentences(
    sources: Sequence[str],
    *,
    language: str | None = "en",
    repeats: bool = True,
    rules: TableRules = CURRENT_RULES,
) -> Sentences:
    """Loads and pools the sentences of several sources.

    Args:
        sources: ``prompts``, the bundled transcripts, or paths of texts or of lists of recordings.
        language: see `text.normalize`; None leaves them as they are written.
        repeats: whether the sentences of texts keep their frequencies, or count once.
        rules: those of the release that began a run on the sources.

    Returns:
        The sentences, without those of the prompts' test split.

    Raises:
        ValueError: if a text cannot be read, or nothing remains to train on or to hold out.
    """
    train: list[str] = []
    dev: list[str] = []
    test: set[str] = set()
    bundled_dev: set[str] = set()
    counts: collections.Counter[str] = collections.Counter()
    for source in sources:
        if source == "prompts":
            prompts = corpus.telephone_prompts()
            train += [utterance.text for utterance in prompts.train]
            dev += [utterance.text for utterance in prompts.dev]
            bundled_dev = set(prompts.dev.texts)
            test |= {utterance.text for utterance in prompts.test}
            continue
        lines = [line for line in _read_source(source, language, rules) if line]
        counts.update(lines if repeats else ())
        distinct = list(dict.fromkeys(lines))
        dev += distinct[::HELD_OUT]
        train += distinct
    # Only proportions matter, so a text that is there twice counts once.
    unit = math.gcd(*counts.values()) or 1
    rarest = min((counts[line] for line in counts if line not in test), default=0)
    dev = [line for line in dev if counts[line] <= rarest or line in bundled_dev]
    dev = dev or [line for line in train if counts[line] == rarest][:1]
    held_out = dict.fromkeys(line for line in dev if line not in test)
    kept = [
        line
        for line in dict.fromkeys(train)
        if line not in test and line not in held_out
        for _ in range(max(1, counts[line] // unit))
    ]
    if not kept or not held_out:
        raise ValueError(
            f"`text` {', '.join(sources)} must hold at least two different sentences, one for each "
            f"line; got {len(kept)} to train on and {len(held_out)} to hold out."
        )
    return Sentences(kept, list(held_out))


def find_language(sources: Sequence[str]) -> str:
    """Returns the code in the column ``language`` of the lists among `sources`; by default "en"."""
    codes = {manifest_file.find_language(source) for source in sources if source != "prompts"}
    stated = [code for code in codes if code is not None]
    return manifest_file.MIXED if len(stated) > 1 else next(iter(stated), "en")


def encode(sentences: Sequence[str], vocabulary: Vocabulary) -> list[np.ndarray]:
    """Labels of sentences, cut to `LONGEST` between words.

    Args:
        sentences: normalized texts.
        vocabulary: their characters; a sentence with any other is left out, with a notice.

    Returns:
        Arrays of int32 labels, none empty.

    Raises:
        ValueError: if every sentence has unknown characters.
    """
    left_out = [sentence for sentence in sentences if vocabulary.unknown(sentence)]
    encoded = [
        labels[:LONGEST]  # a tokenizer adds a label before the first character
        for sentence in sentences
        if not vocabulary.unknown(sentence)
        for labels in map(vocabulary.encode, _cut(sentence))
        if len(labels)
    ]
    if not encoded:
        raise ValueError(
            f"`text` must be written in the labels {''.join(vocabulary.characters)!r}, but no "
            "sentence is; name a recognizer of its language by `--labels-of`, and write "
            "numerals in words."
        )
    if left_out:
        message = (
            f"{len(left_out)} of {len(sentences)} sentences are left out, since the recognizer "
            f"cannot write them, such as {left_out[0]!r:.80}; write numerals and symbols in words."
        )
        user_warnings.log(texts.one_line(message))
    return encoded


class SentenceBatches(NumberedBatches):
    """Endless batches, reshuffled every epoch; a function of the seed and position.

    Each has ``labels`` and ``label_paddings`` [num_learners, size / num_learners, U].
    """

    def __init__(self, encoded: list[np.ndarray], size: int, *, num_learners: int, seed: int):
        """Takes each sentence's labels, and `size`, the sentences per batch over all learners."""
        if size < 1 or size % num_learners:
            raise ValueError(
                f"`batch_size` must be a positive multiple of the {num_learners} learners, got "
                f"{size}."
            )
        self._encoded, self._size, self._learners = encoded, size, num_learners
        self._seed = seed
        self._latest = -1, np.zeros(0, int)  # an epoch and its order

    def load(self, number: int) -> dict[str, np.ndarray]:
        """See `NumberedBatches.load`."""
        start, total = number * self._size, len(self._encoded)
        rows = []
        for index in range(start, start + self._size):
            epoch, place = divmod(index, total)
            known, order = self._latest
            if known != epoch:
                order = np.random.default_rng([self._seed, epoch]).permutation(total)
                self._latest = epoch, order
            rows.append(self._encoded[order[place]])
        batch = pad(rows)
        return {name: x.reshape(self._learners, -1, *x.shape[1:]) for name, x in batch.items()}


def pad(rows: Sequence[np.ndarray]) -> dict[str, np.ndarray]:
    """``labels`` int32 and ``label_paddings`` float32 [rows, U], U the next of `BOUNDS`."""
    bound = next(bound for bound in BOUNDS if bound >= max(map(len, rows)))
    labels, paddings = pad_rows(rows, (len(rows), bound), np.int32)
    return {"labels": labels, "label_paddings": paddings}


def _cut(sentence: str) -> list[str]:
    """Pieces of at most `LONGEST` characters, cut between words where possible."""
    return [
        piece.strip()
        for piece in re.findall(rf".{{1,{LONGEST}}}(?= |$)|\S{{{LONGEST}}}", sentence)
        if piece.strip()
    ]


def _read_source(source: str, language: str | None, rules: TableRules) -> list[str]:
    """Returns the lines of a text, or the training transcripts of a list of recordings."""
    path = Path(source)
    lines = [] if path.is_dir() else _read_lines(source)
    if list_formats.is_list(path, lines):
        written: dict[str, list_formats.Columns] = {}
        # Without a column `split`, it is divided as a new run of a recognizer divides it.
        rows = manifest_file.read(
            path,
            language=language or "any",
            split_seed=0,
            split_by="speakers",
            written=written,
            rules=rules,
        )
        training = [row for row in rows if row.split == "train"]
        if language is not None:
            return [row.text for row in training]
        lines = [str(written[row.name]["text"]) for row in training]
    if language is None:
        return [" ".join(rules.drop_break_hints(line).split()) for line in lines]
    if language == "en":
        numbered = enumerate(lines, start=1)
        changed = {number: line for number, line in numbered if english_rules.loses_letters(line)}
        english_rules.log_changes(path, changed)
    if not rules.keeps_numerals:  # Earlier releases took the marks of a plain text for words.
        return [manifest_file.normalize_as_before(line, language, rules) for line in lines]
    return [manifest_file.make_target(line, language, rules) for line in lines]


def _read_lines(source: str) -> list[str]:
    try:
        return table_file.read_text(source).splitlines()
    except OSError as error:
        raise ValueError(
            f"`text` must be `prompts` or the path of a text, got {source!r} "
            f"({whole_file.reason(error)})."
        ) from error
