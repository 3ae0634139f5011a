"""Samples of a model of texts, from a table or a list, in all lengths that the model allows."""

import itertools
import re
from collections.abc import Sequence
from pathlib import Path

import numpy as np

from ..core.files import table_file, table_source, text_file
from ..core.onnx_graphs.graph import Input
from . import _batching
from ._batching import Samples
from ._texts import Batch, Text, TextReader

_MOST_TEXTS = 5000  # that are tokenized
# The names of the column of texts, and of that of their partners in pairs; the first one counts.
_FIRST = "text", "sentence", "query", "question", "premise", "sentence1"
_SECOND = "text_pair", "passage", "context", "hypothesis", "sentence2"
_DELIMITED, _JSON = {".csv", ".tsv"}, {".json", ".jsonl", ".ndjson"}
# Of all tokens, those of joined texts. With samples of SST-2, this share cuts MiniLM's error on
# passages of novels to a third, and adds less than a tenth on short texts.
_LONG_SHARE = 0.4
_LONGEST = 512  # tokens of a joined text, since attention grows with the square of them


def read(path: Path, reader: TextReader, inputs: Sequence[Input], *, has_pairs: bool) -> Samples:
    """Reads texts, and cuts a random choice of them into batches.

    Long texts give a network other activations than short ones do. So where the samples are much
    shorter than the model allows, some are also joined into texts of the full length.
    """
    texts = read_texts(path, has_pairs=has_pairs)
    chosen = _batching.choose(texts, _MOST_TEXTS)
    arrays, lengths = _tokenize(reader, chosen)
    axes = dict.fromkeys(arrays, 0)
    fixed_rows = _batching.find_fixed_rows(inputs, axes)
    if not _batching.has_open_lengths(inputs):
        batches = _batching.cut_evenly(arrays, axes, fixed_rows)
        return Samples(batches, _batching.count_rows(batches), len(texts))

    batches = _batching.cut_without_padding(arrays, lengths, fixed_rows)
    full_length, long_batches = min(reader.max_length, _LONGEST), []
    if len(batches) > 1 and 2 * max(x["input_ids"].shape[1] for x in batches) <= full_length:
        long_tokens = round(_LONG_SHARE * _batching.TOKENS)
        long_texts = _join(reader, chosen, lengths, full_length, long_tokens // full_length)
        if long_texts:
            long_arrays, long_lengths = _tokenize(reader, long_texts, full_length)
            long_batches = _batching.cut_without_padding(long_arrays, long_lengths, fixed_rows)
            # The short texts are cut again, to the tokens that the long ones leave.
            short_tokens = _batching.TOKENS - sum(x["input_ids"].size for x in long_batches)
            batches = _batching.cut_without_padding(arrays, lengths, fixed_rows, short_tokens)
    used, joined = _batching.count_rows(batches), _batching.count_rows(long_batches)
    return Samples(batches + long_batches, used, len(texts), joined)


def read_texts(path: Path, *, has_pairs: bool) -> list[Text]:
    """Reads the texts of a table, or one from each line; with `has_pairs`, a tab parts a line."""
    with path.open("rb") as file:
        is_binary = table_source.is_binary(file.read(8))
    suffixes = {suffix.lower() for suffix in path.suffixes}
    try:
        if not is_binary and suffixes.isdisjoint(_DELIMITED):
            source = table_source.open_source(path, len)
            if isinstance(source, table_source.Delimited) and not _has_header(source.text):
                return _split_lines(path, source.text, has_pairs)
        return _read_table(path, has_pairs)
    except ValueError as error:
        if is_binary or suffixes & _JSON:
            raise
        # A list of texts may only look like a table, by its name or by its first line.
        text = text_file.read_text(path)
        texts = _split_lines(path, text, has_pairs)
        if has_pairs and _has_header(text) and "\t" not in text:  # Its lines hold no pairs.
            raise
        if has_pairs and not _has_header(text):  # the usual form of a list of pairs
            return texts
        fault = str(error).removeprefix(str(path)).partition(";")[0].strip(":,. ")
        unit = "a text pair, split at its first tab" if has_pairs else "a text"
        text_file.tell(
            path,
            f"cannot be read as a table of texts ({fault}), so each whole line is taken as {unit}.",
        )
        return texts


def _read_table(path: Path, has_pairs: bool) -> list[Text]:
    table = table_file.read_table(path, [_FIRST])
    names = [table_file.fold_name(name) for name in table.header]
    first, second = ([names.index(x) for x in known if x in names] for known in (_FIRST, _SECOND))
    if not first:
        raise ValueError(
            f"{path}: the table has no column `text`, only {table.header!s:.80}; rename the column "
            "that holds the calibration texts to `text`."
        )
    if has_pairs and not second:
        raise ValueError(
            f"{path}: this model expects text pairs, but the table has no column for the second "
            "text; name that column `text_pair`."
        )
    rows = [cells for _, cells in table.rows if cells[first[0]]]
    if not rows:
        raise ValueError(f"{path}: the table has no texts below its header row.")
    return [(x[first[0]], x[second[0]]) if second else x[first[0]] for x in rows]


def _has_header(text: str) -> bool:
    """Tells whether the first line has only names, and among them that of the texts."""
    cells = re.split(r"[\t,;]", text.lstrip().partition("\n")[0])
    names = [table_file.fold_name(cell).strip('"') for cell in cells]
    return not set(names).isdisjoint(_FIRST) and not any(" " in name for name in names)


def _split_lines(path: Path, text: str, has_pairs: bool) -> list[Text]:
    lines = [line.partition("\t") for line in text.splitlines() if line.strip()]
    if not lines:
        raise ValueError(f"{path}: the file is empty; write one calibration text per line.")
    return [(x, rest) if has_pairs and tab else x + tab + rest for x, tab, rest in lines]


def _tokenize(
    reader: TextReader, texts: Sequence[Text], length: int | None = None
) -> tuple[Batch, np.ndarray]:
    """Gives the padded tokens [texts, longest], and the length of each text, at most `length`."""
    if length is not None:
        reader = reader.cut_at(length)
    encodings = reader.encode(texts)
    lengths = np.array([len(encoding) for encoding in encodings])
    return reader.stack(encodings, len(encodings), int(lengths.max())), lengths


def _join(
    reader: TextReader, texts: Sequence[Text], lengths: np.ndarray, length: int, number: int
) -> list[Text]:
    """Joins texts into at most `number` of `length` tokens; a pair keeps its first query."""
    passages = [x if isinstance(x, str) else x[1] for x in texts]
    if passages != list(texts):
        lengths = np.array([len(encoding) for encoding in reader.encode(passages)])
    own_tokens = lengths - len(reader.encode([""])[0])  # without the marks and the prompt
    groups = np.cumsum(own_tokens) // (length + own_tokens.max())  # each has at least `length`
    joined = []
    for group, members in itertools.groupby(range(len(texts)), groups.__getitem__):
        if group == min(groups[-1], number):  # The last group is not full.
            break
        members = list(members)
        passage, first = " ".join(passages[i] for i in members), texts[members[0]]
        joined.append(passage if isinstance(first, str) else (first[0], passage))
    return joined
