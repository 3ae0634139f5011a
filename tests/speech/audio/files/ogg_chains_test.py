import io
from pathlib import Path

import numpy as np
import pytest
import soundfile

from gossamer.speech import audio
from gossamer.speech.pipeline import inputs


def link(hertz, rate=16_000, channels=1, subtype="OPUS"):
    file, tone = io.BytesIO(), 0.5 * np.sin(2 * np.pi * hertz * np.arange(2 * rate) / rate)
    soundfile.write(file, np.tile(tone[:, None], channels), rate, subtype, format="OGG")
    return file.getvalue()


def find_tones(samples):
    """The frequency of each two seconds."""
    return [np.abs(np.fft.rfft(part)).argmax() / 2 for part in samples.reshape(-1, 32_000)]


@pytest.mark.parametrize("subtype", ["OPUS", "VORBIS"])
@pytest.mark.parametrize("between", [b"", b"ID3 tags of another program"])
def test_all_streams_are_read_from_a_file_and_from_a_pipe(tmp_path, monkeypatch, subtype, between):
    content = between.join(link(hertz, subtype=subtype) for hertz in (300, 500, 700))
    (path := tmp_path / "radio.ogg").write_bytes(content)
    assert find_tones(audio.read(path, 16_000)) == [300, 500, 700]
    assert find_tones(audio.read(path, 16_000, start=2, end=4)) == [500]

    monkeypatch.setattr("sys.stdin", io.TextIOWrapper(io.BytesIO(content)))
    (blocks,) = inputs.open_tracks(Path("-"), 16_000, stream=True, raw=False)
    assert find_tones(np.concatenate([*blocks])) == [300, 500, 700]


def test_a_damaged_stream_is_told(tmp_path):
    (path := tmp_path / "radio.ogg").write_bytes(
        link(300) + link(500).replace(b"OpusHead", b"Whatever") + link(700)
    )
    with pytest.warns(UserWarning, match="1 are damaged and left out, from number 2"):
        assert find_tones(audio.read(path, 16_000)) == [300, 700]


def test_the_rate_and_the_channels_may_change_except_in_a_pipe(tmp_path, monkeypatch):
    content = link(300) + link(500, rate=8000, channels=2)
    (path := tmp_path / "radio.ogg").write_bytes(content)
    assert find_tones(audio.read(path, 16_000, channel=1)) == [300, 500]

    monkeypatch.setattr("sys.stdin", io.TextIOWrapper(io.BytesIO(content)))
    (blocks,) = inputs.open_tracks(Path("-"), 16_000, stream=True, raw=False)
    with pytest.raises(audio.AudioError, match=r"stream 2 has 2 channel.*leave out `--stream`"):
        list(blocks)


def test_runs_of_earlier_releases_read_all_streams_too(tmp_path):
    (path := tmp_path / "radio.ogg").write_bytes(link(300) + link(500))
    assert find_tones(audio.read(path, 16_000, whole=False)) == [300, 500]
