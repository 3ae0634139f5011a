"""Files that were joined byte by byte are read whole, or a warning says what is missing."""

import io
import itertools
import struct
from pathlib import Path

import numpy as np
import pytest
import soundfile

from gossamer.speech import audio
from gossamer.speech.pipeline import inputs

from .media import ffmpeg, needs_ffmpeg

PULSES = np.random.default_rng(0).integers(-32768, 32768, 90_000).astype(np.int16)
SAMPLES = PULSES / np.float32(32768)


def encode(pulses, format="WAV", subtype="PCM_16", rate=8000):
    file = io.BytesIO()
    soundfile.write(file, pulses, rate, subtype, format=format)
    return file.getvalue()


def with_length(content, length):
    """A WAV file whose header declares another length of its data."""
    start = content.index(b"data") + 8
    size = struct.pack("<I", min(start - 8 + length, 0xFFFFFFFF))
    return b"RIFF" + size + content[8 : start - 4] + struct.pack("<I", length) + content[start:]


@pytest.fixture
def read(tmp_path):
    def write_and_read(content, **options):
        (tmp_path / "talk").write_bytes(content)
        return audio.read(tmp_path / "talk", 8000, **options)

    return write_and_read


@pytest.fixture
def follow(monkeypatch):
    def read_piped(content):
        monkeypatch.setattr("sys.stdin", io.TextIOWrapper(io.BytesIO(content)))
        (blocks,) = inputs.open_tracks(Path("-"), 8000, stream=True, raw=False)
        return np.concatenate([*itertools.islice(blocks, 1000)])[:, 0]

    return read_piped


def join(format, **options):
    parts = np.split(PULSES, [80_000, 81_000])
    return b"".join(encode(part, format, **options) for part in parts)


@pytest.mark.parametrize(
    "format", ["WAV", "WAVEX", "RF64", "W64", "AIFF", "AU", "FLAC", "NIST", "CAF"]
)
def test_all_files_are_read(read, format):
    np.testing.assert_array_equal(read(join(format)), SAMPLES)
    np.testing.assert_array_equal(read(join(format), start=9, end=11), SAMPLES[72_000:88_000])


@pytest.mark.slow
@pytest.mark.parametrize("format", ["WAV", "RF64", "W64", "AIFF", "AU", "FLAC", "NIST"])
def test_all_files_of_a_stream_are_read(follow, format):
    np.testing.assert_array_equal(follow(join(format)), SAMPLES)


@pytest.mark.parametrize("length", [0, 0xFFFFFFFF])
def test_files_that_were_written_to_a_pipe(read, follow, length):
    content = with_length(encode(PULSES, subtype="PCM_24"), length)
    np.testing.assert_array_equal(read(2 * content), np.tile(SAMPLES, 2))
    np.testing.assert_array_equal(follow(2 * content), np.tile(SAMPLES, 2))


@pytest.mark.slow
def test_rf64_that_was_written_to_a_pipe(read, follow):
    content = encode(PULSES, "RF64")
    content = content[:20] + bytes(24) + content[44:]
    np.testing.assert_array_equal(read(content), SAMPLES)
    np.testing.assert_array_equal(follow(content), SAMPLES)


@pytest.mark.slow
def test_a_stream_of_gsm_ends_with_its_pipe(follow):
    content = with_length(encode(PULSES[:8000], subtype="GSM610"), 0xFFFFFFFF)
    assert 8000 <= len(follow(content)) <= 9000


@pytest.mark.slow
def test_sound_beyond_the_declared_length_is_told(read, follow):
    content = with_length(encode(PULSES), 16_000)
    with pytest.warns(UserWarning, match=r"after 1\.0 s, and the last 91% .* are left out"):
        assert len(read(content)) == 8000
    with pytest.warns(UserWarning, match="164,000 bytes after the end"):
        assert len(follow(content)) == 8000


def test_chunks_tags_and_padding_are_no_sound(read, follow):
    content, embedded = encode(PULSES), encode(PULSES[:5000])
    chunk = b"JUNK" + struct.pack("<I", len(embedded)) + embedded
    with_chunk = b"RIFF" + struct.pack("<I", len(content + chunk) - 8) + content[8:] + chunk
    tag = b"ID3\x04\x00\x00\x00\x00\x40\x00" + b"x" * 8192
    for whole in with_chunk, content + tag, content + bytes(9000):
        np.testing.assert_array_equal(read(whole), SAMPLES)
    np.testing.assert_array_equal(follow(content + tag), SAMPLES)


def test_a_damaged_file_among_them_is_told(read):
    content = encode(PULSES)
    with pytest.warns(UserWarning, match="3 joined files, 1 are damaged .* from number 2"):
        assert len(read(content + content.replace(b"fmt ", b"what") + content)) == 2 * len(PULSES)


@pytest.mark.slow
@needs_ffmpeg
@pytest.mark.parametrize("name", ["a.m4a", "a.webm", "a.wma", "a.flv"])
def test_all_files_of_ffmpeg_are_read(read, tmp_path, name):
    (tmp_path / "in.wav").write_bytes(encode(PULSES[:4000]))
    content = ffmpeg(
        tmp_path, f"-i in.wav -ar {22050 if 'flv' in name else 8000} {name}"
    ).read_bytes()
    once, thrice = read(content), read(3 * content)
    assert len(thrice) == pytest.approx(3 * len(once), abs=2)  # the resampler rounds
    assert thrice[-len(once) :].std() == pytest.approx(once.std(), rel=0.05)
    with pytest.warns(UserWarning, match="only the first .* as when this run began"):
        np.testing.assert_array_equal(read(3 * content, whole=False), once)
