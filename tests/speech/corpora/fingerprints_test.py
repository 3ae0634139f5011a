"""Equal samples have equal fingerprints, and others do not."""

import numpy as np
import pytest
import soundfile

from gossamer.speech.audio.files import reading
from gossamer.speech.corpora import fingerprints


def make_noise(*shape):
    return np.random.default_rng(0).integers(-9000, 9000, shape, np.int16)


def hash_file(path):
    (of_channels,) = fingerprints.hash_files([path], None)
    return of_channels


def write_and_hash(path, samples, subtype=None):
    soundfile.write(path, samples, 8000, subtype)
    return hash_file(path)


@pytest.mark.parametrize(
    ("name", "subtype"), [("b.flac", "PCM_16"), ("b.aiff", "PCM_24"), ("b.wav", "FLOAT")]
)
def test_a_lossless_conversion_keeps_the_fingerprint(tmp_path, name, subtype):
    noise = make_noise(70_000)
    converted = write_and_hash(
        tmp_path / name, noise / 2**15 if subtype == "FLOAT" else noise, subtype
    )
    assert converted == write_and_hash(tmp_path / "a.wav", noise) != []


def test_a_channel_keeps_its_fingerprint_in_a_file_of_its_own(tmp_path):
    call = make_noise(800, 2)
    left, right = write_and_hash(tmp_path / "call.wav", call)
    assert write_and_hash(tmp_path / "right.wav", call[:, 1]) == [right] != [left]


def test_tracks_that_begin_with_the_same_silence_differ(tmp_path):
    host, guest = np.zeros((2, 2**20), np.int16)
    host[-2000:-1000] = guest[-1000:] = make_noise(1000)
    assert write_and_hash(tmp_path / "a.wav", host) != write_and_hash(tmp_path / "b.wav", guest)


@pytest.mark.parametrize("suffix", ["mp3", "ogg"])
def test_a_lossy_file_is_known_once_decoded_and_with_another_decoder(tmp_path, monkeypatch, suffix):
    path = tmp_path / f"a.{suffix}"
    (original,) = write_and_hash(path, make_noise(8000))
    ((decoded,),) = write_and_hash(tmp_path / "a.wav", reading.read(path, 8000), "FLOAT")
    assert decoded in original
    convert = reading.convert
    monkeypatch.setattr(reading, "convert", lambda *x: (block + 1e-6 for block in convert(*x)))
    (elsewhere,) = hash_file(path)
    assert decoded not in elsewhere
    assert {*original} & {*elsewhere}


def test_what_is_no_audio_has_none(tmp_path):
    (tmp_path / "a.wav").write_text("no audio")
    assert hash_file(tmp_path / "a.wav") == hash_file(tmp_path / "missing.wav") == []
