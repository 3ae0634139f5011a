"""Recordings whose headers are wrong, and formats that only ffmpeg reads."""

import shutil
import struct
import subprocess

import numpy as np
import pytest
import soundfile

from gossamer.speech import audio

TONE = 0.5 * np.sin(2 * np.pi * 440 * np.arange(8000) / 8000)
needs_ffmpeg = pytest.mark.skipif(shutil.which("ffmpeg") is None, reason="ffmpeg is missing")


@pytest.fixture
def wave(tmp_path):
    """A WAV file, and a way to write it with another length of its data."""
    path = tmp_path / "call.wav"
    soundfile.write(path, TONE, 8000, subtype="PCM_16")
    content = path.read_bytes()
    start = content.index(b"data") + 8

    def write(length, keep=None):
        changed = content[: start - 4] + struct.pack("<I", length) + content[start:]
        path.write_bytes(changed[:keep])
        return path

    return write


@pytest.mark.slow
@pytest.mark.parametrize("length", [0, 0xFFFFFFFF, 0x7FFFFFFF * 2])
def test_a_wave_file_without_a_length_is_read_whole(wave, length):
    np.testing.assert_allclose(audio.read(wave(length), 8000), TONE, atol=2**-15)


def test_a_wave_file_that_is_cut_off_is_read_with_a_warning(wave):
    path = wave(16000, keep=44 + 8000)
    with pytest.warns(UserWarning, match="cut off after 50%"):
        waveform = audio.read(path, 8000)
    np.testing.assert_allclose(waveform, TONE[:4000], atol=2**-15)


def test_codecs_that_cannot_seek(tmp_path):
    soundfile.write(tmp_path / "voicemail.WAV", TONE, 8000, subtype="GSM610", format="WAV")
    waveform = audio.read(tmp_path / "voicemail.WAV", 8000)
    # GSM 6.10 is lossy; a tone keeps its shape.
    assert np.corrcoef(waveform[:8000], TONE)[0, 1] > 0.99
    part = audio.read(tmp_path / "voicemail.WAV", 8000, start=0.25, end=0.5)
    np.testing.assert_array_equal(part, waveform[2000:4000])


def test_flac_of_unknown_length(tmp_path):
    soundfile.write(tmp_path / "a.flac", TONE, 8000, subtype="PCM_16")
    content = bytearray((tmp_path / "a.flac").read_bytes())
    content[21] &= 0xF0  # the 36 bits of the number of samples, in the first block of metadata
    content[22:26] = bytes(4)
    (tmp_path / "a.flac").write_bytes(content)
    np.testing.assert_allclose(audio.read(tmp_path / "a.flac", 8000), TONE, atol=2**-15)
    with pytest.raises(audio.AudioError, match=r"more than 0\.5 s exceed"):
        audio.read(tmp_path / "a.flac", 8000, max_seconds=0.5)


@pytest.mark.slow
@pytest.mark.parametrize(("largest", "scale"), [(20000, 2**15), (2**22, 2**23)])
def test_float_samples_that_hold_integers(tmp_path, largest, scale):
    integers = np.rint(TONE * largest)
    soundfile.write(tmp_path / "a.wav", integers, 8000, subtype="FLOAT")
    np.testing.assert_allclose(audio.read(tmp_path / "a.wav", 8000), integers / scale, rtol=1e-6)


def test_float_samples_of_no_known_scale_are_refused(tmp_path):
    soundfile.write(tmp_path / "a.wav", TONE * 1000, 8000, subtype="FLOAT")
    with pytest.raises(audio.AudioError, match="should be within -1 and 1"):
        audio.read(tmp_path / "a.wav", 8000)


@pytest.mark.release
@needs_ffmpeg
@pytest.mark.parametrize("name", ["a.m4a", "a.mp4", "-b; c.m4a"])
def test_what_only_ffmpeg_reads(tmp_path, name):
    soundfile.write(tmp_path / "a.wav", TONE, 8000)
    command = ["ffmpeg", "-v", "error", "-i", tmp_path / "a.wav", f"file:{tmp_path / name}"]
    subprocess.run(command, check=True, stdin=subprocess.DEVNULL)
    waveform = audio.read(tmp_path / name, 8000)
    assert np.corrcoef(waveform[:8000], TONE)[0, 1] > 0.99


@pytest.mark.slow
@needs_ffmpeg
def test_a_playlist_opens_no_other_file(tmp_path):
    soundfile.write(tmp_path / "secret.wav", TONE, 8000)
    (tmp_path / "a.m4a").write_text(f"ffconcat version 1.0\nfile '{tmp_path / 'secret.wav'}'\n")
    with pytest.raises(audio.AudioError, match="ffmpeg says"):
        audio.read(tmp_path / "a.m4a", 8000)


def test_without_ffmpeg_the_message_names_it(tmp_path, monkeypatch):
    monkeypatch.setattr(shutil, "which", lambda name: None)
    (tmp_path / "a.m4a").write_bytes(b"\0\0\0\x20ftypM4A " + bytes(100))
    with pytest.raises(audio.AudioError, match="or install ffmpeg"):
        audio.read(tmp_path / "a.m4a", 8000)


def ffmpeg(folder, words):
    soundfile.write(folder / "tone.wav", TONE, 8000)
    subprocess.run(["ffmpeg", "-nostdin", "-v", "error", *words.split()], cwd=folder, check=True)
    return folder / words.split()[-1]


def find_sound(path, **options):
    """The first and the last second with sound."""
    return np.flatnonzero(abs(audio.read(path, 8000, **options)) > 0.2)[[0, -1]] / 8000


@pytest.mark.release
@needs_ffmpeg
@pytest.mark.parametrize("name", ["late.mp4", "late.mkv", "late.ts"])
def test_times_are_those_of_the_video(tmp_path, name):
    picture = "-f lavfi -i color=s=16x16:r=25:d=4"
    path = ffmpeg(
        tmp_path, f"{picture} -itsoffset 2 -i tone.wav -c:v mpeg4 -c:a aac -ar 48000 {name}"
    )
    assert find_sound(path) == pytest.approx([2, 3], abs=0.05)  # AAC's frames have 21 ms


@pytest.mark.slow
@needs_ffmpeg
def test_gaps_are_silence_and_endless_ones_are_refused(tmp_path):
    words = "-y -i tone.wav -af asetpts='PTS+gte(T,0.5)*{}/TB' -c:a flac -frame_size 400 gap.mkv"
    assert find_sound(ffmpeg(tmp_path, words.format(3))) == pytest.approx([0, 4], abs=0.005)
    with pytest.raises(audio.AudioError, match="claims 277 hours"):
        find_sound(ffmpeg(tmp_path, words.format(1_000_000)))


@pytest.mark.slow
@needs_ffmpeg
def test_the_default_audio_stream_is_read_or_the_one_asked_for(tmp_path):
    streams = "-f lavfi -i anullsrc=r=8000:cl=mono:d=1 -i tone.wav -map 0 -map 1 -c:a flac"
    path = ffmpeg(tmp_path, f"{streams} -disposition:a:0 0 -disposition:a:1 default two.mkv")
    np.testing.assert_allclose(audio.read(path, 8000), TONE, atol=1e-4)  # of 16 bits
    assert not audio.read(path, 8000, audio_stream=1).any()
    for file, number in ((path, 2), (tmp_path / "tone.wav", 1)):
        with pytest.raises(audio.AudioError, match=f"has {number} audio stream"):
            audio.read(file, 8000, audio_stream=3)


@pytest.mark.slow
@pytest.mark.parametrize(
    "kind",
    [
        *["WAV", "AIFF", "AU", "W64", "RF64", "NIST", "OGG", "MP3"],
        pytest.param("webm", marks=needs_ffmpeg),
    ],
)
def test_half_a_file_is_read_with_a_warning(tmp_path, kind):
    path = tmp_path / "whole"
    if kind == "webm":
        path = ffmpeg(tmp_path, "-stream_loop 9 -i tone.wav whole.webm")
    else:
        soundfile.write(
            path, np.random.default_rng(0).uniform(-0.5, 0.5, 80_000), 8000, format=kind
        )
    assert len(audio.read(path, 8000)) == pytest.approx(80_000, rel=0.01)
    path.write_bytes(path.read_bytes()[: path.stat().st_size // 2])
    with pytest.warns(UserWarning, match="cut off"):
        assert 20_000 < len(audio.read(path, 8000)) < 45_000


def test_a_comment_is_no_chunk_of_data(wave):
    path = wave(16_000)
    content, comment = path.read_bytes(), b"call center data from May."
    chunk = b"JUNK" + struct.pack("<I", len(comment)) + comment
    size = struct.pack("<I", len(content) + len(chunk) - 8)
    path.write_bytes(b"RIFF" + size + content[8:36] + chunk + content[36:])
    assert len(audio.read(path, 8000)) == 8000


def test_any_name_of_a_file_will_do(wave, odd_folder):
    assert len(audio.read(wave(16_000).rename(odd_folder / "a.wav"), 8000)) == 8000


def test_a_file_that_may_not_be_read_is_unusable_like_any_other(wave, monkeypatch):
    def refuse(*_):
        raise PermissionError(13, "Permission denied")

    path = wave(16_000)
    monkeypatch.setattr(type(path), "open", refuse)  # the superuser may read any file
    with pytest.raises(audio.AudioError, match="not readable as audio: Permission denied"):
        audio.read(path, 8000)
