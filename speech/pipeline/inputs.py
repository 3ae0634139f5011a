"""Recordings of a command line: files, folders and standard input."""

import contextlib
import re
import shutil
import struct
import sys
import tempfile
from collections import Counter
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Any, BinaryIO, NamedTuple, cast

import numpy as np

from ...core.files import folder_walk
from ...core.guards import extras, texts, user_warnings
from .. import audio, suffixes
from ..audio.files import joined_files, ogg_chains, tracks
from ..audio.files.blocks import Sequential
from ..audio.files.file_bytes import MAX_STRAY_BYTES
from ..audio.files.reading import convert
from . import terminal

with extras.needed("speech"):
    import soundfile

STANDARD_INPUT = Path("-")
SUFFIXES = suffixes.RECORDINGS  # searched for in folders
HEADERS = (
    *(b"RIFF", b"RF64", b"riff", b"fLaC", b"OggS", b"FORM", b".snd", b"NIST", b"caff"),
    *(b"ID3", b"#!AMR"),
)
END = 1 << 40  # bytes: the length reported for a pipe
# libsndfile searches back from the end for the last page of Ogg, which takes seconds from `END`.
OGG_END = 1 << 34  # bytes: twelve days of one title at 128 kbit/s
KEPT = 1 << 17  # bytes of a pipe that can be read again
NEAR = 1 << 16  # bytes that are skipped by reading
_HEAD_BYTES = 64  # by which a format is told
# Beyond the end of a pipe, libsndfile decodes the last block of these codecs again and again.
_BLOCK_CODECS = re.compile("IMA_ADPCM|GSM|G72")
_CHUNK_OR_TAG = re.compile(rb"\0?(?:[A-Za-z0-9_ ]{4}|ID3)")  # as may follow the sound of a file

# Input without a header must look like speech in its first second of sound.
_MIN_LEVEL = 0.01  # mean magnitude of a block that counts as sound; full scale is 1
_MAX_BYTE_OVERLAP = 0.6  # share that the histograms of low and high bytes may have in common
_LOUD_LEVEL = 0.25  # mean magnitude above which noise is taken for misread bytes


class Input(NamedTuple):
    """A recording."""

    path: Path
    name: str  # without its suffix, below the folder that was searched


def find(paths: Iterable[Path]) -> list[Input]:
    """Expands folders to their recordings, sorted; raises `ValueError` if one holds none."""
    paths = list(paths)
    files = []  # each with its path below the folder that was searched
    for path in paths:
        if path.is_dir():
            files += [(file, file.relative_to(path)) for file in _search(path)]
        else:
            files.append((path, Path(path.name)))
    # A name loses its suffix, unless that tells it from another, as with a.wav and a.flac. Of a
    # folder's a.wav and a.avi only the rarer keeps it, so that a.wav has the name it has alone.
    rarer = {path for path, _ in files if path.suffix.lower() not in suffixes.COMMON} - {*paths}
    of_all = Counter(name.with_suffix("") for _, name in files)
    of_common = Counter(name.with_suffix("") for path, name in files if path not in rarer)
    found = []
    for path, name in files:
        stem, counts = name.with_suffix(""), of_all if path in rarer else of_common
        found.append(Input(path, str(name if counts[stem] > 1 else stem)))
    return found


def _search(folder: Path) -> list[Path]:
    """Finds the recordings below a folder, and counts on standard error what else may be one."""
    recordings, unknown = [], []
    for file in folder_walk.list_files(folder):
        is_hidden = any(part.startswith(".") for part in file.relative_to(folder).parts)
        if file.suffix.lower() in SUFFIXES:
            recordings.append(file)
        elif not is_hidden and file.suffix.lower() not in suffixes.TRANSCRIPTS:
            unknown.append(file)
    if unknown:
        texts.show(
            f"{folder}: files that are left out for their names: "
            f"{folder_walk.count_by_suffix(unknown)}; if they are recordings, name them directly.",
            file=sys.stderr,
        )
    if not recordings:
        raise ValueError(
            f"{folder}: holds no recordings, files such as .wav, .flac or .mp3; correct the path."
        )
    return recordings


def open_tracks(
    path: Path, sample_rate: int, *, stream: bool, raw: bool, audio_stream: int | None = None
) -> list[Iterator[np.ndarray]]:
    """Opens the audio streams (tracks) of a recording.

    Args:
        path: of the file; `-` is standard input.
        sample_rate: of the result, in Hz.
        stream: yield standard input as it arrives; needs raw samples or a self-describing format.
        raw: standard input holds raw 16-bit samples at this rate.
        audio_stream: the only track to open, counted from 1.

    Returns:
        The blocks of each track: ``[samples, channels]`` float32 in [-1, 1], read on demand.

    Raises:
        AudioError: if they cannot be read.
    """
    if path != STANDARD_INPUT:
        return tracks.stream_all(path, sample_rate, audio_stream)
    if raw:
        blocks: Iterator[np.ndarray] = (x[:, None] for x in terminal.raw_samples(_open_input()))
        return [blocks]
    if stream:
        return [_follow(_open_input(), sample_rate, audio_stream)]
    try:
        return open_file(sys.stdin.buffer, "standard input", sample_rate, audio_stream)
    except audio.AudioError as error:
        raise audio.AudioError(f"{error} Raw samples need `--raw`.") from None


def open_file(
    file: BinaryIO, name: str, sample_rate: int, audio_stream: int | None
) -> list[Iterator[np.ndarray]]:
    """Opens the rest of a binary file as `open_tracks` opens a path; errors call it `name`.

    It is copied to a temporary file first, since decoders seek. The copy loses its name once the
    tracks are open, and its space when they are closed.
    """
    if not isinstance(file.read(0), bytes):
        raise audio.AudioError(f"{name}: is open as text; open it with the mode 'rb'.")

    @contextlib.contextmanager
    def renaming() -> Iterator[None]:
        try:
            yield
        except audio.AudioError as error:
            raise audio.AudioError(str(error).replace(copy.name, name)) from None

    def read(blocks: Iterator[np.ndarray]) -> Iterator[np.ndarray]:
        with renaming():
            yield from blocks

    with tempfile.NamedTemporaryFile() as copy, renaming():
        shutil.copyfileobj(file, copy)
        copy.flush()
        return list(map(read, tracks.stream_all(Path(copy.name), sample_rate, audio_stream)))


class Pipe:
    """A pipe made seekable enough for libsndfile.

    libsndfile rereads headers and seeks to the end, which is reported as `END` or `OGG_END`.
    Of several files in one pipe it is the first.

    Args:
        file: the pipe.
        taken: bytes that have been read from it already.
    """

    def __init__(self, file: BinaryIO, taken: bytes = b""):
        self._file = file
        taken += file.read(max(0, _HEAD_BYTES - len(taken)))
        self.head = taken[:_HEAD_BYTES]
        self.is_dry = False  # whether the last read found nothing
        self._end = OGG_END if self.head.startswith(ogg_chains.MARK) else END
        # Some programs cannot know the length of a WAV file and write 0.
        head = self.head.replace(b"data\0\0\0\0", b"data\xff\xff\xff\xff")
        if self.head.startswith(b"RF64") and not any(self.head[20:36]):  # and its sizes of 64 bits
            head = head[:20] + struct.pack("<QQ", END - 8, END // 2) + head[36:]
        self._kept = b""
        self._kept_from = 0  # offset in the pipe of the first byte that is kept
        self._position = 0
        self._signature = joined_files.find_signature(self.head)
        self._of_next = b""  # what has been read of the next file
        self._keep(head + taken[_HEAD_BYTES:])

    def seek(self, offset: int, whence: int = 0) -> int:
        """See `io.IOBase.seek`."""
        self._position = offset + (0, self._position, self._end)[whence]
        return self._position

    def tell(self) -> int:
        """See `io.IOBase.tell`."""
        return self._position

    def read(self, size: int) -> bytes:
        """See `io.RawIOBase.read`."""
        missing = self._position + size - self._kept_from - len(self._kept)
        if missing > size + NEAR:  # a seek far ahead, as to the end, finds nothing
            return b""
        if missing > 0 and not self._of_next:
            self._keep(self._file.read(missing))
        start = self._position - self._kept_from
        piece = self._kept[start : start + size]
        self._position += len(piece)
        self.is_dry = not piece
        surplus = max(0, len(self._kept) - KEPT)
        self._kept, self._kept_from = self._kept[surplus:], self._kept_from + surplus
        return piece

    def skip_rest(self) -> int:
        """Reads to the end of this file; returns how many bytes were left, unless they are tags."""
        start = self._position
        first_bytes = self.read(_HEAD_BYTES)
        while self.read(NEAR):
            pass
        return 0 if _CHUNK_OR_TAG.match(first_bytes) else self._position - start

    def open_next(self) -> "Pipe | None":
        """Returns the file that follows this one in the pipe, once this one is read to its end."""
        return Pipe(self._file, self._of_next) if self._of_next else None

    def _keep(self, content: bytes) -> None:
        """Appends bytes of the pipe to those that are kept, up to where another file begins."""
        searched = max(1, len(self._kept) - joined_files.SIGNATURE_BYTES)
        self._kept += content
        if self._signature is None:
            return
        if self.head[:4] in self._kept[-joined_files.SIGNATURE_BYTES :]:  # it may be incomplete
            self._kept += self._file.read(joined_files.SIGNATURE_BYTES)
        if found := self._signature.search(self._kept, searched):
            self._kept, self._of_next = self._kept[: found.start()], self._kept[found.start() :]


def _open_input() -> BinaryIO:
    """Standard input with its own lock: Python aborts if a thread holds that of `sys.stdin`."""
    try:
        return open(sys.stdin.buffer.fileno(), "rb", closefd=False)
    except (OSError, AttributeError):  # no real file
        return sys.stdin.buffer


def _follow(
    file: BinaryIO, sample_rate: int, audio_stream: int | None = None
) -> Iterator[np.ndarray]:
    """Reads a pipe as it fills: a format that is known by its header, or else raw samples.

    Yields blocks ``[samples, channels]`` at `sample_rate`. Raw samples are taken as 16-bit mono at
    that rate.
    """
    pipe = Pipe(file)
    # MP4 and its relatives have their mark, "ftyp", after four bytes of length.
    if pipe.head.startswith(HEADERS) or pipe.head[4:8] == b"ftyp":
        try:
            yield from _follow_links(file, pipe, sample_rate, audio_stream)
        except soundfile.LibsndfileError:
            raise audio.AudioError(
                "standard input: has a format that cannot be streamed; leave out "
                "`--stream`, or convert it to WAV, FLAC or Ogg."
            ) from None
        return
    # Any bytes can be read as samples, so the first second of sound must look like speech.
    # It is judged in whole pieces, since the few samples of a short read could look like anything.
    sound_so_far = unjudged = np.zeros(0, np.float32)
    for samples in terminal.raw_samples(file, pipe.head):
        if len(sound_so_far) < sample_rate:
            unjudged = np.concatenate([unjudged, samples])
        while len(unjudged) >= terminal.PIECE:
            piece, unjudged = np.split(unjudged, [terminal.PIECE])
            if np.abs(piece).mean() > _MIN_LEVEL:
                sound_so_far = np.concatenate([sound_so_far, piece])
                _check_speech(sound_so_far)
        yield samples[:, None]
    if len(unjudged) and not len(sound_so_far) and np.abs(unjudged).mean() > _MIN_LEVEL:
        _check_speech(unjudged)  # as a short text is


def _follow_links(
    file: BinaryIO, pipe: Pipe, sample_rate: int, audio_stream: int | None
) -> Iterator[np.ndarray]:
    """Decodes a pipe; in Ogg, internet radio begins a new stream with each title."""
    path, links = Path("standard input"), _follow_files(pipe)
    if pipe.head.startswith(ogg_chains.MARK):
        links = map(Pipe, ogg_chains.split(file, pipe.head))
    channels = None
    for number, link in enumerate(links, start=1):
        # libsndfile reads the first audio stream, whichever was asked for.
        if link.head.startswith(ogg_chains.MARK) and audio_stream != 1:
            if (num_tracks := ogg_chains.count_audio_streams(cast(Any, link))) > 1:
                raise audio.AudioError(
                    f"{path}: has {num_tracks} audio streams (tracks), and only the first can be "
                    "streamed; leave out `--stream`, or pass `--audio-stream 1`."
                )
            link.seek(0)
        with Sequential(cast(Any, link)) as sound:
            channels = channels or sound.channels
            if sound.channels != channels:
                raise audio.AudioError(
                    f"{path}: its stream {number} has {sound.channels} channel(s), and its first "
                    f"{channels}; leave out `--stream`."
                )
            for block in convert(path, sound, sample_rate, size=terminal.PIECE):
                yield block
                if link.is_dry and _BLOCK_CODECS.search(sound.subtype):
                    break


def _follow_files(first: Pipe) -> Iterator[Pipe]:
    """Yields the files in a pipe, each once the one before it is decoded; warns of other bytes."""
    pipe = first
    while pipe is not None:
        yield pipe
        if (unread := pipe.skip_rest()) > MAX_STRAY_BYTES:
            user_warnings.warn(
                f"standard input: {unread:,} bytes after the end that its header declares are "
                "left out; if they are sound, send raw samples with `--raw`."
            )
        pipe = pipe.open_next()


def _check_speech(samples: np.ndarray) -> None:
    """Refuses text, compressed sound and samples of other types.

    The low and high bytes of 16-bit speech samples have different distributions.  Byte-swapped or
    float samples look loud and noisy.
    """
    content = (samples * 32768).astype("<i2").view(np.uint8)
    lower, upper = (np.bincount(content[byte::2], minlength=256) for byte in (0, 1))
    is_alike = np.minimum(lower, upper).sum() > _MAX_BYTE_OVERLAP * len(samples)
    level = np.abs(samples).mean()
    is_loud_noise = level > _LOUD_LEVEL and np.abs(np.diff(samples)).mean() > level
    if is_alike or is_loud_noise:
        raise audio.AudioError(
            "standard input: neither WAV, FLAC nor Ogg, and no speech if taken for raw samples of "
            "16 bits; convert it, or add `--raw` if that is what it holds."
        )
