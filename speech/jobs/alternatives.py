"""Decoding of n-best lists of a corpus into a file, see `alternatives`.

Recordings are decoded in chunks and each chunk's lines are appended in one write, with the name of
the recognizer; a restarted job drops a truncated last line and resumes after the one before.
"""

import json
import os
from collections.abc import Callable, Sequence
from pathlib import Path

from ..corpora.corpus import Utterance, Utterances
from ..recognizers.transducer import batched_engine, module_transducer, recognizer
from ..runtime.transcriber.transcriber import Search
from ..transcript import Transcript
from . import evaluation

CHUNK = 64  # recordings between two writes
# Hand-written lines have no such key, so an incomplete line that starts with it is this job's.
_LINE_START = b'{"recognizer": '


def decode(
    path: str | os.PathLike[str],
    source: str,
    model: recognizer.Recognizer,
    utterances: Sequence[Utterance],
    *,
    beam: int = 16,
    number: int = 8,
    advance: Callable[[int], object] = lambda count: None,
) -> int:
    """Appends a recognizer's n-best lists to a file, skipping utterances already in it.

    Args:
        path: the file; it may hold lines of this and of other recognizers.
        source: what to call the recognizer in the file.
        model: the recognizer.
        utterances: to decode.
        beam: beam width.
        number: most alternatives per utterance, best first.
        advance: progress callback, given the number of utterances just finished.

    Returns:
        The number of utterances that this call decoded.

    Raises:
        ValueError: if a line of the file is malformed, or `number` is larger than `beam`.
    """
    search = Search(beam=beam, nbest=number)
    engine = batched_engine.make_engine(module_transducer.of_recognizer(model, cached=True), search)

    def of_chunk(chunk: list[Utterance]) -> list[list[Transcript]]:
        moments = utterances.moments_of(chunk) if isinstance(utterances, Utterances) else None
        return evaluation.transcribe(engine, chunk, moments, vad=False, nbest=number)

    return decode_with(path, source, of_chunk, utterances, advance)


def decode_with(
    path: str | os.PathLike[str],
    source: str,
    read: Callable[[list[Utterance]], list[list[Transcript]]],
    utterances: Sequence[Utterance],
    advance: Callable[[int], object],
) -> int:
    """Appends the n-best lists that `read` gives to a file, for the utterances that it lacks.

    `read` may be a recognizer of any family; `decode` explains the other arguments and the result.
    """
    path = Path(path)
    finished, total = _finished(path, source), 0
    chunk: list[Utterance] = []
    for index, utterance in enumerate(utterances):
        if utterance.name in finished:
            advance(1)
        else:
            chunk.append(utterance)
        if chunk and (len(chunk) == CHUNK or index == len(utterances) - 1):
            _append(path, source, chunk, read(chunk))
            advance(len(chunk))
            total, chunk = total + len(chunk), []
    return total


def _append(
    path: Path, source: str, chunk: list[Utterance], nbest_lists: list[list[Transcript]]
) -> None:
    """Appends a line for each utterance of a chunk, all in one write."""
    lines = [
        json.dumps(
            {
                "recognizer": source,
                "name": utterance.name,
                "alternatives": [transcript.text for transcript in transcripts],
            },
            ensure_ascii=False,
        )
        for utterance, transcripts in zip(chunk, nbest_lists, strict=True)
    ]
    with path.open("a", encoding="utf-8", errors="backslashreplace") as file:
        file.write("".join(f"{line}\n" for line in lines))


def _finished(path: Path, source: str) -> set[str]:
    """Returns the names of the utterances for which a file has n-best lists of `source`.

    It also readies the file for more lines: the incomplete last line of an interrupted job is cut
    off, and a complete one gets its line break. Any other malformed line raises `ValueError`, and
    the file stays as it is.
    """
    if not path.exists():
        return set()
    contents = path.read_bytes()
    lines = contents.split(b"\n")
    names = set()
    for number, line in enumerate(lines, start=1):
        if not line.strip():
            continue
        try:
            entry = json.loads(line)
            name = entry["name"]
            if entry.get("recognizer") == source:
                names.add(name)
        except (ValueError, KeyError, TypeError) as error:
            is_interrupted = number == len(lines) and _LINE_START.startswith(
                line[: len(_LINE_START)]
            )
            if is_interrupted:
                os.truncate(path, len(contents) - len(line))
                return names
            start = line.decode(errors="replace")[:80]
            raise ValueError(
                f"{path}, line {number}: not a line of alternatives, got {start!r}; correct or "
                "remove it, or name another file."
            ) from error
    if lines[-1]:
        with path.open("ab") as file:
            file.write(b"\n")
    return names
