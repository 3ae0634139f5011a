"""Recordings whose headers are wrong."""

import struct

import numpy as np
import pytest
import soundfile

from gossamer.speech import audio

TONE = 0.5 * np.sin(2 * np.pi * 440 * np.arange(8000) / 8000)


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


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["WAV", "AIFF", "AU", "W64", "RF64", "NIST", "OGG", "MP3"])
def test_half_a_file_is_read_with_a_warning(tmp_path, kind):
    path = tmp_path / "whole"
    soundfile.write(path, np.random.default_rng(0).uniform(-0.5, 0.5, 80_000), 8000, format=kind)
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
