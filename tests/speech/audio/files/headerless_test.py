"""A file of bare samples is read at the one rate of its codec, or refused."""

from unittest import mock

import av
import numpy as np
import pytest
import soundfile

from gossamer.speech import audio
from gossamer.speech.audio.files import duration, headerless, tracks
from gossamer.speech.corpora import _older_folders, _rows

from .media import encode

TONE = 0.3 * np.sin(2 * np.pi * 440 * np.arange(8000) / 8000)


@pytest.mark.parametrize(
    ("suffix", "subtype"),
    [(".ul", "ULAW"), (".UL", "ULAW"), (".ulaw", "ULAW"), (".al", "ALAW"), (".alaw", "ALAW")],
)
def test_g711_gives_the_samples_of_the_same_bytes_in_wav(odd_folder, tmp_path, suffix, subtype):
    bare, wave = odd_folder / f"call{suffix}", tmp_path / "call.wav"
    with bare.open("wb") as file:
        soundfile.write(file, TONE, 8000, format="RAW", subtype=subtype)
    soundfile.write(wave, TONE, 8000, subtype=subtype)
    expected = audio.read(wave, 8000)
    np.testing.assert_array_equal(audio.read(bare, 8000), expected)
    np.testing.assert_array_equal(audio.read(bare, 8000, start=0.5, end=0.75), expected[4000:6000])
    (blocks,) = tracks.stream_all(bare, 8000)
    np.testing.assert_array_equal(np.concatenate([*blocks])[:, 0], expected)
    assert duration.estimate_seconds(bare) == 1


def test_a_faint_beginning_is_not_taken_for_mp3(tmp_path):
    path = tmp_path / "call.ul"
    path.write_bytes(b"\xff\xfb\x90\x7e" * 2000)  # faint samples, and the header of a frame
    assert len(audio.read(path, 8000)) == 8000


@pytest.mark.parametrize("format", ["WAV", "AU", "OGG"])
def test_a_header_takes_precedence_over_the_suffix(tmp_path, format):
    soundfile.write(tmp_path / "call.ul", TONE, 16_000, format=format)
    assert len(audio.read(tmp_path / "call.ul", 8000)) == 4000


def test_an_empty_file_is_refused(tmp_path):
    (tmp_path / "call.ul").touch()
    with pytest.raises(audio.AudioError, match=r"call\.ul"):
        audio.read(tmp_path / "call.ul", 8000)


@pytest.mark.parametrize(
    ("suffix", "subtype", "name"),
    [(".sw", "PCM_16", "s16le"), (".ub", "PCM_U8", "u8"), (".sb", "PCM_S8", "s8")],
)
def test_linear_samples_have_no_known_rate(tmp_path, suffix, subtype, name):
    soundfile.write(path := tmp_path / f"call{suffix}", TONE, 8000, format="RAW", subtype=subtype)
    with pytest.raises(audio.AudioError, match=f"sample rate.*ffmpeg -f {name} "):
        audio.read(path, 8000)


@pytest.mark.parametrize(
    ("suffix", "subtype"), [(".sln", "PCM_16"), (".gsm", "GSM610"), (".vox", "VOX_ADPCM")]
)
def test_other_telephone_formats_have_8_khz(tmp_path, suffix, subtype):
    soundfile.write(path := tmp_path / f"call{suffix}", TONE, 8000, format="RAW", subtype=subtype)
    assert len(audio.read(path, 8000)) == 8000


def test_g722_has_16_khz(tmp_path):
    with av.open(tmp_path / "call.g722", "w") as container:
        encode(container, container.add_stream("g722", rate=16_000, layout="mono"), TONE)
    assert len(audio.read(tmp_path / "call.g722", 16_000)) == len(TONE)


def test_data_that_0_12_prepared_at_the_wrong_rate_are_not_reused(tmp_path, monkeypatch):
    path = tmp_path / "call.ul"
    soundfile.write(path, TONE, 8000, format="RAW", subtype="ULAW")
    rows = [mock.Mock(path=path)]
    reading = _rows.Reading(8000, whole=False, follows_timestamps=False, checks_recordings=False)
    name = _older_folders.folder_name("calls", rows, reading)
    monkeypatch.setattr(headerless, "is_g711", lambda path: False)
    assert _older_folders.folder_name("calls", rows, reading) != name
