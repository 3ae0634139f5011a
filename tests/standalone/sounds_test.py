"""A model of sound reads all of each file that a recognizer reads."""

import numpy as np
import pytest
import soundfile

from gossamer.standalone._sounds import SoundReader

from ..speech.audio.files.media import ffmpeg, needs_ffmpeg

RATE = 16_000
READER = SoundReader(RATE, False, [])


@pytest.mark.slow
@pytest.mark.parametrize(("suffix", "subtype"), [("flac", None), ("ogg", "OPUS"), ("mp3", None)])
def test_joined_files_are_read_whole(suffix, subtype, tmp_path):
    path = tmp_path / f"noise.{suffix}"
    soundfile.write(path, np.random.default_rng(0).normal(0, 0.2, 2 * RATE), RATE, subtype)
    once = READER.prepare(path)
    assert len(once) == 2 * RATE
    path.write_bytes(2 * path.read_bytes())
    np.testing.assert_allclose(READER.prepare(path), np.tile(once, 2), atol=2**-13)  # of 16 bits
    assert len(READER.prepare(path, first_seconds=3)) == 3 * RATE


@pytest.mark.slow
@needs_ffmpeg
@pytest.mark.parametrize("output", ["memo.m4a", "-q:a 4 -write_xing 0 variable.mp3"])
def test_m4a_and_mp3_without_a_length_are_read_to_their_end(output, tmp_path):
    # The noise gives the first frames a high bit rate, by which libsndfile would guess the length.
    noise = np.random.default_rng(0).uniform(-0.5, 0.5, RATE)
    tone = 0.5 * np.sin(2 * np.pi * 300 * np.arange(3 * RATE) / RATE)
    soundfile.write(tmp_path / "in.wav", np.concatenate([noise, tone]), RATE)
    waveform = READER.prepare(ffmpeg(tmp_path, f"-i in.wav -ar 44100 {output}"))
    assert len(waveform) / RATE == pytest.approx(4, abs=0.1)  # the codecs pad it by some frames
    assert waveform[-RATE // 2 : -RATE // 4].std() == pytest.approx(tone.std(), rel=0.05)
