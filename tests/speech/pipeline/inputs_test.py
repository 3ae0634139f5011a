"""What a command line names is found, and a pipe is read by what it holds."""

import io
from pathlib import Path

import numpy as np
import pytest
import soundfile

from gossamer.speech import audio
from gossamer.speech.corpora.corpus import PROMPTS
from gossamer.speech.pipeline import inputs

TONE = (0.5 * np.sin(2 * np.pi * 440 * np.arange(24000) / 8000)).astype(np.float32)
SPEECH = audio.read(PROMPTS / "vm-savefolder.flac", 8000)


class Forward(io.BytesIO):
    """A pipe: it cannot go back."""

    def seek(self, *_):
        raise io.UnsupportedOperation


@pytest.fixture
def read_piped(monkeypatch):
    def read(content, **options):
        monkeypatch.setattr("sys.stdin", io.TextIOWrapper(Forward(content)))
        options = {"stream": True, "raw": False} | options
        (blocks,) = inputs.open_tracks(Path("-"), 8000, **options)
        return np.concatenate(list(blocks))

    return read


def encode(samples, rate=8000, **options):
    file = io.BytesIO()
    soundfile.write(file, samples, rate, **options)
    return file.getvalue()


def test_folders_are_searched_and_sorted(tmp_path):
    for name in ("b.wav", "a.FLAC", "day/c.mp3", "day/c.wav", "notes.txt"):
        (tmp_path / name).parent.mkdir(exist_ok=True)
        (tmp_path / name).touch()
    found = inputs.find([tmp_path, Path("absent.wav")])
    assert [str(each.path.relative_to(tmp_path)) for each in found[:-1]] == [
        "a.FLAC",
        "b.wav",
        "day/c.mp3",
        "day/c.wav",
    ]
    assert [each.name for each in found] == ["a", "b", "day/c.mp3", "day/c.wav", "absent"]
    (tmp_path / "empty").mkdir()
    with pytest.raises(ValueError, match="empty: holds no recordings"):
        inputs.find([tmp_path / "empty"])


@pytest.mark.release
@pytest.mark.parametrize("stream", [True, False])
@pytest.mark.parametrize("options", [{"format": "WAV"}, {"format": "FLAC"}, {"format": "OGG"}])
@pytest.mark.parametrize("rate", [8000, 16000])
def test_headers_of_a_pipe_count(read_piped, tmp_path, options, rate, stream):
    content = encode(np.stack([TONE, -TONE], axis=1), rate, **options)
    (tmp_path / "a").write_bytes(content)
    expected = np.concatenate(list(audio.stream(tmp_path / "a", 8000)))
    assert expected.shape == (24000 * 8000 // rate, 2)
    np.testing.assert_array_equal(read_piped(content, stream=stream), expected)


@pytest.mark.parametrize("length", [bytes(4), b"\xff" * 4, b"\xff\xff\xff\x7f"])
def test_a_pipe_whose_length_is_unknown(read_piped, length):
    content = encode(TONE, format="WAV", subtype="PCM_16")
    place = content.index(b"data") + 4
    found = read_piped(content[:place] + length + content[place + 4 :])
    np.testing.assert_allclose(found[:, 0], TONE, atol=2**-15)


def test_raw_samples(read_piped):
    samples = (SPEECH * 32767).astype("<i2")
    for options in ({}, {"raw": True}, {"raw": True, "stream": False}):
        found = read_piped(samples.tobytes(), **options)
        np.testing.assert_array_equal(found[:, 0] * 32768, samples)


@pytest.mark.slow
@pytest.mark.parametrize(
    "content",
    [
        b"This is a text, which somebody took for a recording. " * 99,
        np.random.default_rng(0).bytes(9999),
        SPEECH.tobytes(),
        encode(SPEECH, format="RAW", subtype="PCM_16", endian="BIG"),
        encode(SPEECH, format="RAW", subtype="PCM_24"),
        encode(SPEECH, format="RAW", subtype="ULAW"),
    ],
    ids=["text", "compressed", "float32", "big-endian", "24 bits", "mu-law"],
)
def test_what_is_no_speech_is_refused(read_piped, content):
    with pytest.raises(audio.AudioError, match="add `--raw`"):
        read_piped(content)
    assert len(read_piped(content, raw=True)) == len(content) // 2


@pytest.mark.slow
def test_formats_that_need_a_file(read_piped):
    with pytest.raises(audio.AudioError, match="leave out `--stream`"):
        read_piped(b"\0\0\0\x20ftypM4A " + bytes(999))
    with pytest.raises(audio.AudioError, match=r"^standard input: not readable .* `--raw`"):
        read_piped(b"no sound", stream=False)


def test_no_recording_of_a_folder_vanishes(tmp_path, capsys):
    names = "a.wav a.avi book.m4b ._a.wav a.srt .DS_Store x.raw y.raw old.wav/b.wav ../disk/c.wav"
    folder = tmp_path / "calls"
    for name in names.split():
        (folder / name).parent.mkdir(exist_ok=True)
        (folder / name).touch()
    (folder / "more").symlink_to("../disk")
    found = [each.name for each in inputs.find([folder])]
    assert found == ["a.avi", "a", "book", "more/c", "old.wav/b"]
    assert "left out for their names: 2 .raw; if" in capsys.readouterr().err


def test_raw_speech_may_come_byte_by_byte(read_piped, monkeypatch):
    monkeypatch.setattr(Forward, "read1", lambda pipe, size: pipe.read(1))
    samples = (SPEECH[2000:4000] * 32767).astype("<i2")
    np.testing.assert_array_equal(read_piped(samples.tobytes())[:, 0] * 32768, samples)
