"""The journal of a run, by which the same command goes on after an interruption.

It is a hidden file of JSON Lines in the folder of results, and is deleted when the run ends. Its
first line names the format and the settings. Each other line holds the state of a recording, a
batch of decoded pieces, or a finished file of results.

A piece is known by a digest of its samples. The next run reads and cuts an unfinished recording
again, which is quick, and takes the results of the pieces that it knows. So it writes what a run
without interruption would. Since a result also depends on the pieces before it, a recording that
has changed voids all pieces.
"""

import contextlib
import dataclasses
import hashlib
import json
from collections.abc import Callable, Iterable, Sequence
from pathlib import Path
from typing import Any

from ... import __version__
from ...core.files import locks, permissions, whole_file
from ..transcript import Transcript, Word
from .engine import Piece, Result
from .inputs import STANDARD_INPUT, Input

FORMAT = "gossamer-transcription-journal-1"


def describe_files(paths: Iterable[Path]) -> str:
    """Returns a digest that changes whenever one of these files does, or one in these folders."""
    states = []
    for path in paths:
        for file in sorted(path.rglob("*")) if path.is_dir() else [path]:
            if file.is_file():
                status = file.stat()
                # Copying can keep the time of modification, but not the time of the last change.
                times = status.st_mtime_ns, status.st_ctime_ns
                states.append((str(file.resolve()), status.st_size, times))
    return _digest(states)


class BatchJournal:
    """What an interrupted run has finished, and what this run finishes.

    Use it as a context: entering reads the file or begins a new one, and leaving without an error
    deletes it. Meanwhile the same command is refused, by an `InUseError`.

    Args:
        folder: of the results.
        command: tells this run from others that were interrupted in the same folder.
        settings: all that decides the results, apart from the audio. A journal of other settings,
            or of another version of gossamer, is discarded.
    """

    def __init__(self, folder: Path, command: object, settings: object):
        self._path = folder / f".gossamer-{_digest(command)[:16]}.journal"
        self._batches: dict[str, int] = {}  # by a piece's digest, the offset of its line
        self._finished: dict[str, list[str]] = {}  # by name, the states of recording and results
        self._recordings: dict[str, str] = {}  # by name, the state before it was read
        head = {"format": FORMAT, "settings": _digest([__version__, settings])}
        self._head_line = f"{json.dumps(head)}\n".encode()

    def __enter__(self) -> "BatchJournal":
        with contextlib.ExitStack() as stack:
            try:
                stack.enter_context(locks.sole_writer_of_file(self._path))
            except locks.InUseError:
                raise locks.InUseError(
                    f"{self._path.parent}: another process is transcribing the same recordings "
                    "into it; wait for its end, or choose another folder."
                ) from None
            if not self._read():
                whole_file.write_bytes(self._path, self._head_line)
            permissions.close_to_others(self._path)  # It may hold the text of private results.
            self._file = self._path.open("a+b")
            self._lock = stack.pop_all()
        return self

    def __exit__(self, error_type: type | None, *_details: object) -> None:
        with self._lock:
            self._file.close()
            if error_type is None:  # the run has ended, so the next one starts anew
                self._path.unlink(missing_ok=True)

    @property
    def is_resumed(self) -> bool:
        """Whether an interrupted run has left anything."""
        return bool(self._batches or self._finished)

    def is_finished(self, file: Input, results: Path) -> bool:
        """Tells whether the interrupted run wrote `results`, and neither file has changed since.

        Ask before the recording is read: its state at that time is what `note_finished` records.
        """
        state = describe_files([file.path])
        if state != self._recordings.get(file.name):
            self._append({"recordings": {file.name: state}})
            self._note_recording(file.name, state)
        states = [state, describe_files([results])]
        return file.path != STANDARD_INPUT and self._finished.get(file.name) == states

    def note_finished(self, file: Input, results: Path) -> None:
        """Records that the file `results` is complete."""
        states = [self._recordings[file.name], describe_files([results])]
        self._append({"finished": {file.name: states}})

    def transcribe(
        self,
        decode: Callable[[Sequence[Piece], int], list[Result]],
        pieces: Sequence[Piece],
        nbest: int,
    ) -> list[Result]:
        """Stands in for `Engine.transcribe`: calls `decode` for new pieces, and records them."""
        keys = [_identify(piece, nbest) for piece in pieces]
        known = [self._recall(key, piece) for key, piece in zip(keys, pieces, strict=True)]
        results = {index: result for index, result in enumerate(known) if result is not None}
        if new := [index for index in range(len(pieces)) if index not in results]:
            results.update(zip(new, decode([pieces[index] for index in new], nbest), strict=True))
            entries = {
                keys[index]: {
                    "result": dataclasses.asdict(results[index]),
                    "context": dataclasses.asdict(pieces[index].context),
                }
                for index in new
            }
            self._append({"pieces": entries})
        return [results[index] for index in range(len(pieces))]

    def _read(self) -> bool:
        """Indexes an existing journal; False if there is none of these settings."""
        if not self._path.is_file():
            return False
        with self._path.open("r+b") as file:
            if file.readline() != self._head_line:
                return False
            offset = len(self._head_line)
            # A process that is killed may leave half a line, which is cut off.
            with contextlib.suppress(ValueError, AttributeError):
                while (line := file.readline()).endswith(b"\n"):
                    entry = json.loads(line)
                    self._batches |= dict.fromkeys(entry.get("pieces", ()), offset)
                    self._finished |= entry.get("finished", {})
                    for name, state in entry.get("recordings", {}).items():
                        self._note_recording(name, state)
                    offset += len(line)
            file.truncate(offset)
        return True

    def _note_recording(self, name: str, state: str) -> None:
        # A result also depends on the pieces before it, so a changed recording voids all.
        if self._recordings.get(name, state) != state:
            self._batches.clear()
        self._recordings[name] = state

    def _recall(self, key: str, piece: Piece) -> Result | None:
        """Returns a piece's recorded result, if any; its context becomes what the engine left."""
        if key not in self._batches:
            return None
        self._file.seek(self._batches[key])
        entry = json.loads(self._file.readline())["pieces"][key]
        vars(piece.context).update(entry["context"])
        result = Result(**entry["result"])
        # JSON has turned the tuples into lists.
        transcripts = [
            Transcript(text, [(label, seconds) for label, seconds in labels], score)
            for text, labels, score in result.transcripts
        ]
        words = [Word(*word) for word in result.words]
        return dataclasses.replace(result, transcripts=transcripts, words=words)

    def _append(self, entry: dict[str, Any]) -> None:
        self._file.write(f"{json.dumps(entry, default=float)}\n".encode())  # NumPy's floats
        self._file.flush()


def _identify(piece: Piece, nbest: int) -> str:
    """Returns a digest of what an engine is asked to decode."""
    samples = hashlib.sha256(piece.waveform.tobytes()).hexdigest()
    return _digest([samples, piece.has_speech, piece.pauses, nbest])


def _digest(value: object) -> str:
    return hashlib.sha256(ascii(value).encode()).hexdigest()
