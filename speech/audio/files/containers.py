"""Opens real-world audio files, treating container headers as hints.

libsndfile is tried first.  A WAV file whose length field was never filled in takes its length from
the file size.  Files that were joined, as by `cat`, are read one after another, and so are the
streams of a chained Ogg file.  Other formats (M4A, AMR, WMA, video) are decoded by FFmpeg's
libraries.  Where audio is left out, a warning says so.

FFmpeg alone would not do.  It ends with the first of joined WAV files, fails on joined MP3 files,
and takes five times as long to read a short WAV file.

`source` is the file at `path` opened as bytes, and a span is the byte range of one of the files
that are concatenated in it. A `Part` is a segment of audio with its own decoder, and a `Joined`
reads several in order. A `Sequential` is a `SoundFile` that never seeks. A frame count above
`MOST_FRAMES` means that the length is unknown. `lost_sound.report` warns of missing audio, or
records the message for a caller that collects these. A run is a training run, which must read the
same samples when it is resumed; see `whole` in `open_audio`.
"""

import contextlib
import functools
import importlib.util
import os
import pathlib
from collections.abc import Callable, Iterator, Sequence
from typing import TYPE_CHECKING, BinaryIO

import numpy as np

from ....core.guards import extras, user_warnings
from ....core.guards.paths import as_bytes
from . import _lengths, headerless, joined_files, lost_sound, mp3, ogg_chains, sphere, streams
from .blocks import (
    MOST_FRAMES,
    AudioError,
    Joined,
    OpenRecording,
    Part,
    Sequential,
    read_blocks,
)
from .file_bytes import Spliced, skip_tags

with extras.needed("speech"):
    import soundfile

if TYPE_CHECKING:
    from ._ffmpeg import Media

FFMPEG = "FFMPEG"  # the `format` of the recordings that it decodes
_NEGLIGIBLE_SECONDS = 0.2  # two of the longest frames of MP3, by which its lengths may differ
_MPEG_FORMAT_TAGS = (b"\x50\0", b"\x55\0")  # the codec IDs of MPEG audio in a WAV header
_HEAD_BYTES = 22  # up to the end of that tag


@contextlib.contextmanager
def open_audio(
    path: pathlib.Path,
    *,
    audio_stream: int | None = None,
    is_upload: bool = False,
    whole: bool = True,
) -> Iterator[OpenRecording]:
    """Opens a recording; warns if it is truncated, or some of it cannot be read.

    Args:
        path: a file of any format that libsndfile or FFmpeg reads.
        audio_stream: the audio stream (track), counted from 1. By default it is the one that
            players choose, and a notice is logged if there are others.
        is_upload: whether the file is untrusted, in which case FFmpeg accepts only common formats.
        whole: False stops where libsndfile does, such as after the first of concatenated files.
            Releases up to 0.6.0 did so, and their resumed training runs need the same samples.

    Yields:
        The open file, for `read_blocks`.

    Raises:
        AudioError: if the file is not readable audio.
    """
    if not os.path.isfile(path):
        raise AudioError(f"{path}: there is no such file; correct the path.")
    with contextlib.ExitStack() as stack:
        file = None
        try:
            source = stack.enter_context(path.open("rb"))
            is_first_stream = audio_stream in (None, 1)  # Only FFmpeg can select a later one.
            if is_first_stream and headerless.is_g711(path):
                file = stack.enter_context(headerless.open_g711(path))
            elif is_first_stream:
                open_file = _open_to_the_end if whole else _open_like_release_0_6
                with contextlib.suppress(soundfile.LibsndfileError):  # FFmpeg may know the format
                    file = open_file(path, source, stack)
        except TypeError:  # soundfile demands a sample rate for a name that ends in .raw
            raise AudioError(
                f"{path}: not readable as audio: of no known format; convert it to FLAC or WAV."
            ) from None
        except OSError as error:
            raise AudioError(f"{path}: not readable as audio: {error.strerror}.") from None
        # Shorten can hold gigabytes of silence in a small file, so strangers must convert theirs.
        if file is None and is_first_stream and not is_upload and sphere.is_shortened(path):
            file = _open_shortened(path, source)
        elif file is None:
            file = _open_media(path, source, audio_stream, is_upload=is_upload, whole=whole)
        elif file.format == "OGG" and audio_stream is None:
            # libsndfile reads the first audio stream; tell the user if there are others.
            with path.open("rb") as ogg_file:
                streams.log_unread(path, ogg_chains.count_audio_streams(ogg_file), 1)
        yield file


def read_headers(path: pathlib.Path, *, is_upload: bool) -> list["Media"]:
    """Reads the header of each concatenated file with FFmpeg, up to the first that fails.

    That failure is reported later, when the audio is read.
    """
    found = []
    with contextlib.suppress(AudioError), path.open("rb") as source:
        for span in joined_files.split(path, source):
            found.append(_read_header(path, source, span, is_upload=is_upload))
    return found


def needs_ffmpeg(path: pathlib.Path) -> bool:
    """Tells by the first bytes of a file whether it is of a format that only FFmpeg decodes."""
    try:
        with path.open("rb") as source:
            head = skip_tags(source).read(joined_files.SIGNATURE_BYTES)
            # libsndfile reads the formats with these signatures, Ogg, and MP3 (tested below).
            if joined_files.find_signature(head) or head.startswith(ogg_chains.MARK):
                return False
            if headerless.is_g711(path):
                return False
            source.seek(0)
            return not (path.suffix.lower() == ".mp3" or mp3.is_at_start(source))
    except OSError:  # It is reported later, when the audio is read.
        return False


def may_end_early(path: pathlib.Path) -> bool:
    """Whether libsndfile alone may stop before the end of a file, judging by its first bytes.

    That is so for MP3, and for WAV and AIFF files whose size differs from the declared one.
    Concatenated files of other formats, such as FLAC, cannot be detected this way.
    """
    try:
        with path.open("rb") as source:
            head = source.read(_HEAD_BYTES)
            file_size = source.seek(0, os.SEEK_END)
            if path.suffix.lower() == ".mp3" or mp3.is_at_start(source):
                return True
    except OSError:  # It is reported later, when the audio is read.
        return False
    # A WAV file may wrap MP3 frames, which the format tag in its first chunk shows.
    is_mpeg_in_wave = head[12:16] == b"fmt " and head[20:22] in _MPEG_FORMAT_TAGS
    declared_size = joined_files.read_size(head)
    has_wrong_size = declared_size is not None and declared_size != file_size
    return is_mpeg_in_wave or has_wrong_size


def _open_to_the_end(
    path: pathlib.Path, source: BinaryIO, stack: contextlib.ExitStack
) -> OpenRecording:
    """Opens a format that libsndfile supports, so that all of its audio is read.

    libsndfile alone would stop after the first of concatenated files, and misjudges the length of
    MP3. `_open_mp3` avoids both, but returns None if it finds no frames; libsndfile is then used
    after all. The caller's `stack` closes what is opened here.
    """
    # Plain MP3 is tested first, since libsndfile prints complaints when it opens joined MP3 files.
    if mp3.is_at_start(source) and (recording := _open_mp3(path, source)):
        return recording

    spans = joined_files.split(path, source)
    if len(spans) > 1:  # concatenated files
        with _open_span(source, spans[0]) as first_file:
            if _is_mpeg(first_file) and (recording := _open_mp3(path, source)):
                return recording
            parts = _open_parts(path, spans, functools.partial(_as_part, path, source))
            return Joined(path, parts, first_file.format, first_file.subtype)

    file = stack.enter_context(soundfile.SoundFile(as_bytes(path)))
    if _is_mpeg(file):  # MP3 inside WAV, after other bytes, or with a free-format bit rate
        return _open_mp3(path, source) or stack.enter_context(Sequential(as_bytes(path)))
    _warn(path, _lengths.describe_surplus(source, file))
    return _mend(path, source, file, stack)


def _open_like_release_0_6(
    path: pathlib.Path, source: BinaryIO, stack: contextlib.ExitStack
) -> OpenRecording:
    """Opens a file only as far as libsndfile reads it; warns if more audio follows.

    Releases up to 0.6.0 read files this way, and a training run that one of them began must see the
    same samples when it is resumed.
    """
    file = stack.enter_context(soundfile.SoundFile(as_bytes(path)))
    if file.format == "RF64" and file.frames == 0:  # Those releases did not repair this header.
        return file
    file = _mend(path, source, file, stack)
    may_have_more = _is_mpeg(file) or len(joined_files.split(path, source)) > 1
    if not may_have_more:
        return file
    complete = _open_to_the_end(path, source, stack)
    if file.format == "OGG":  # Those releases did read concatenated Ogg files to the end.
        return complete
    seconds = file.frames / file.samplerate
    complete_seconds = complete.frames / complete.samplerate
    if complete_seconds > seconds + _NEGLIGIBLE_SECONDS:
        _warn(
            path, f"is read only up to {seconds:.1f} s, as when this run began; a new run reads all"
        )
    return file


def _is_mpeg(file: soundfile.SoundFile) -> bool:
    return file.subtype.startswith("MPEG")


def _open_mp3(path: pathlib.Path, source: BinaryIO) -> Joined | None:
    """Opens the MPEG frames of a file; None if none are found."""
    layout = mp3.find_layout(path)
    if not layout.streams:
        return None
    if damage := mp3.describe_stray_bytes(layout):
        _warn(path, damage)
    elif truncation := mp3.describe_cut(layout):
        lost_sound.report(path, truncation)
    parts = [mp3.as_part(source, stream) for stream in layout.streams]
    return Joined(path, parts, "MP3", "MPEG_LAYER_III")


def _mend(
    path: pathlib.Path, source: BinaryIO, file: soundfile.SoundFile, stack: contextlib.ExitStack
) -> soundfile.SoundFile:
    """Returns `file`, or reopens it if libsndfile could not read it as it is; reports truncation.

    A length of zero is repaired from the file size. A recording of unknown length, or one that
    cannot seek, is reopened to be read front to back. `stack` closes the reopened file.
    """
    _report_truncation(path, source, file)
    if file.frames == 0:
        # `_open_span` fills in the length that the header lacks.
        whole_span = range(path.stat().st_size)
        return stack.enter_context(_open_span(source, whole_span))
    if file.frames > MOST_FRAMES or not file.seekable():
        return stack.enter_context(Sequential(as_bytes(path)))
    return file


def _open_media(
    path: pathlib.Path, source: BinaryIO, audio_stream: int | None, *, is_upload: bool, whole: bool
) -> Joined:
    """Opens with FFmpeg a format or an audio stream that libsndfile does not read.

    Each of the concatenated files becomes one part of the result. The options are as in
    `open_audio`: `audio_stream` is the track, counted from 1, and `is_upload` marks untrusted data.
    """
    # If this is NIST SPHERE, a format of speech corpora, tell the user how to convert it.
    if remedy := sphere.find_remedy(path):
        raise AudioError(f"{path}: not readable as audio: {remedy}.")
    spans = joined_files.split(path, source)
    if len(spans) > 1 and not whole:
        _warn(path, "only the first of its joined files is read, as when this run began")
        spans = spans[:1]
    # Cached, since the first file is needed twice: for its streams, and as a part.
    open_span = functools.cache(functools.partial(_read_header, path, source, is_upload=is_upload))
    first_file = open_span(spans[0])
    chosen_stream = first_file.default_stream if audio_stream is None else audio_stream
    parts = _open_parts(path, spans, lambda span: open_span(span).as_part(chosen_stream))
    if audio_stream is None:  # The user did not choose, and may not know of the other streams.
        streams.log_unread(path, first_file.num_streams, chosen_stream)
    # Claim an integer subtype: for a float one, `reading.convert` would decode the file twice, to
    # check that its samples are scaled to [-1, 1].
    return Joined(path, parts, FFMPEG, "PCM_16")


def _open_shortened(path: pathlib.Path, source: BinaryIO) -> Joined:
    """Opens SPHERE that Shorten has compressed; an export may lack the libraries for that."""
    if extras.is_export() and not all(map(importlib.util.find_spec, ("av", "desphere"))):
        raise AudioError(f"{path}: not readable as audio: {sphere.find_remedy(path)}.")
    from . import _shorten

    def open_part(span: range) -> Part:
        return _shorten.as_part(path, Spliced(source, [span]).read())

    parts = _open_parts(path, joined_files.split(path, source), open_part)
    return Joined(path, parts, "NIST", "PCM_16")


def _read_header(path: pathlib.Path, source: BinaryIO, span: range, *, is_upload: bool) -> "Media":
    """Opens a byte range with FFmpeg; PyAV is imported lazily, since an export may lack it."""
    if extras.is_export() and not importlib.util.find_spec("av"):
        raise AudioError(
            f"{path}: not readable as audio: convert it to FLAC or WAV, or run `pip install av`."
        )
    from ._ffmpeg import Media

    return Media(path, source, span, is_upload=is_upload)


def _open_parts(
    path: pathlib.Path, spans: Sequence[range], open_part: Callable[[range], Part]
) -> list[Part]:
    """Opens each concatenated file as a `Part`; reports those that fail, and raises if all do."""
    parts, errors = [], {}
    for number, span in enumerate(spans, start=1):
        try:
            parts.append(open_part(span))
        except (soundfile.LibsndfileError, AudioError) as error:
            errors[number] = error
    if not parts:
        raise errors[1]
    if errors:
        lost_sound.report(
            path,
            f"of its {len(spans)} joined files, {len(errors)} are damaged and left out, "
            f"from number {min(errors)} on",
        )
    return parts


def _as_part(path: pathlib.Path, source: BinaryIO, span: range) -> Part:
    """Wraps one of the concatenated files, the byte range `span`, as a libsndfile `Part`."""

    def read(first: int, size: int) -> Iterator[np.ndarray]:
        with _open_span(source, span) as file:
            yield from read_blocks(file, first, None, size)

    with _open_span(source, span) as file:
        # Only for Ogg: the checks of WAV and SPHERE would read the header of the first file.
        if file.format == "OGG":
            _report_truncation(path, source, file)
        return Part(file.samplerate, file.channels, file.frames, read)


def _open_span(source: BinaryIO, span: range) -> soundfile.SoundFile:
    """Opens a byte range of a file as a recording of its own."""
    pieces = _lengths.fill_in(source, span)
    file = soundfile.SoundFile(Spliced(source, pieces))
    # A recording of unknown length, or one that cannot seek, is reopened to be read front to back.
    if file.frames <= MOST_FRAMES and file.seekable():
        return file
    file.close()
    return Sequential(Spliced(source, pieces))


def _report_truncation(path: pathlib.Path, source: BinaryIO, file: soundfile.SoundFile) -> None:
    """Reports a file that is truncated."""
    if not (cut := _lengths.describe_cut(path, source, file)):
        return
    if file.format == "OGG" and ogg_chains.ends_with_page(source):
        # Some recorders never mark their last page, so the audio may be complete.
        _warn(path, f"is cut off {cut}")
    else:
        lost_sound.report(path, f"is cut off {cut}")


def _warn(path: pathlib.Path, fault: str | None) -> None:
    if fault is not None:
        user_warnings.warn(f"{path}: {fault}.")
