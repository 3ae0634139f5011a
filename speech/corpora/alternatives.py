"""N-best lists of utterances, for n-best label smoothing.

They are decoded once and stored, one utterance per line, as JSON Lines:

    {"name": "agent-pass", "alternatives": ["please enter your password", "please enter you pass"]}

Lines with the same name, e.g. from several recognizers, are pooled. Batches hold them as
``[batch, number, labels]``; a row of only padding is a missing alternative.

An alternative is one hypothesis of an utterance's n-best list, and the reference is its true
transcript.
"""

import json
import os
from collections.abc import Iterable, Mapping, Sequence
from itertools import zip_longest
from pathlib import Path

import numpy as np

from ...core.files import whole_file
from ..audio.waveform_batches import pad_rows
from ..text import Vocabulary

Alternatives = Mapping[str, Sequence[str]]  # texts by the name of the utterance


def read(path: str | os.PathLike[str]) -> dict[str, tuple[str, ...]]:
    """Reads the texts of each name, in file order, from a UTF-8 JSON Lines file.

    Raises:
        ValueError: if the file cannot be read or a line is malformed.
    """
    texts_by_name: dict[str, tuple[str, ...]] = {}
    try:
        lines = Path(path).read_text(encoding="utf-8").split("\n")
    except (OSError, UnicodeDecodeError) as error:
        raise ValueError(
            f"{os.fspath(path)}: not a readable file of UTF-8 ({whole_file.reason(error)}); "
            "`gossamer alternatives` writes such files."
        ) from error
    for number, line in enumerate(lines, start=1):
        if not line.strip():
            continue
        try:
            entry = json.loads(line)
            name, texts = entry["name"], entry["alternatives"]
            if not isinstance(texts, list) or not all(
                isinstance(text, str) for text in [name, *texts]
            ):
                raise TypeError("a name and a list of texts are needed")
        except (ValueError, KeyError, TypeError, RecursionError) as error:
            raise ValueError(
                f'{os.fspath(path)}, line {number}: must be {{"name": ..., "alternatives": '
                f"[text, ...]}}, got {line[:80]!r} ({error!r})."
            ) from error
        texts_by_name[name] = (*texts_by_name.get(name, ()), *texts)
    return texts_by_name


def write(path: str | os.PathLike[str], alternatives: Alternatives) -> None:
    """Writes a file of alternatives, one line per name."""
    lines = (
        json.dumps({"name": name, "alternatives": list(texts)}, ensure_ascii=False)
        for name, texts in alternatives.items()
    )
    whole_file.write_text(path, "".join(f"{line}\n" for line in lines))


def check(alternatives: Alternatives, vocabulary: Vocabulary) -> None:
    """Raises `ValueError` if an alternative has characters outside the vocabulary."""
    for name, texts in alternatives.items():
        for text in texts:
            if unknown := vocabulary.unknown(text):
                raise ValueError(
                    f"`alternatives` of {name} have characters outside the vocabulary: {unknown!r} "
                    f"in {text!r}; decode with a recognizer of this vocabulary."
                )


def join(pieces: Iterable[tuple[str, Sequence[str]]], separator: str) -> list[str]:
    """Builds the n-best list of a training example that concatenates several utterances.

    Its k-th hypothesis joins the k-th hypothesis of each utterance. With a space as separator,
    ``("a", ["a1", "a2"])`` and ``("b", ["b1"])`` give ``["a1 b1", "a2 b"]``.

    Args:
        pieces: reference and alternatives of each utterance; the reference fills in missing ranks.
        separator: between utterances.

    Returns:
        As many texts as the longest n-best list has.
    """
    references, nbest_lists = zip(*pieces, strict=True)
    joined = []
    for hypotheses in zip_longest(*nbest_lists):  # None where a list has ended
        texts = [
            reference if hypothesis is None else hypothesis
            for reference, hypothesis in zip(references, hypotheses, strict=True)
        ]
        joined.append(separator.join(texts))
    return joined


def encode(
    rows: Sequence[Sequence[str]], vocabulary: Vocabulary, *, number: int, length: int
) -> tuple[np.ndarray, np.ndarray]:
    """The alternatives of a batch as arrays.

    Args:
        rows: at most `number` texts per row; those of no or over `length` labels are dropped.
        vocabulary: maps text to labels.
        number: alternatives per row.
        length: padded label length.

    Returns:
        ``[batch, number, length]`` int32 labels and float32 paddings.
    """
    padded = []
    for texts in rows:
        usable = [labels for labels in map(vocabulary.encode, texts) if 0 < len(labels) <= length]
        padded.append(pad_rows(usable, (number, length), np.int32))
    labels, paddings = zip(*padded, strict=True)
    return np.stack(labels), np.stack(paddings)
