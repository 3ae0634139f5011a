"""A stream that declares no length is cut off if it ends within a frame, and only then."""

import warnings

import av
import numpy as np
import pytest

from gossamer.speech import audio

from .media import encode

pytestmark = pytest.mark.slow


def write(path, codec, rate=48_000):
    options = {"write_xing": "0"} if path.suffix == ".mp3" else {}
    with av.open(path, "w", options=options) as container:
        noise = np.random.default_rng(0).uniform(-0.3, 0.3, rate)
        encode(container, container.add_stream(codec, rate=rate, layout="mono"), noise)
    return path.read_bytes()


def is_told_as_cut(path, content):
    path.write_bytes(content)
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        assert len(audio.read(path, 8000)) > 2000
    return any("cut off" in str(warning.message) for warning in caught)


@pytest.mark.parametrize(
    ("suffix", "codec", "rate"),
    [
        *(("ac3", "ac3", rate) for rate in (32_000, 44_100, 48_000)),
        ("eac3", "eac3", 48_000),
        ("mp2", "mp2", 48_000),
        ("mp3", "libmp3lame", 44_100),
    ],
)
def test_a_bare_stream_must_end_with_a_frame(tmp_path, suffix, codec, rate):
    path = tmp_path / f"a.{suffix}"
    content = write(path, codec, rate)
    with av.open(path) as container:
        starts = [packet.pos for packet in container.demux() if packet.size]
    for end in *starts[-4:], len(content):  # At 44.1 kHz, frames have two sizes.
        assert not is_told_as_cut(path, content[:end])
        assert is_told_as_cut(path, content[: end - 1])
    assert is_told_as_cut(path, content[: starts[-1] + 3])  # within the header
    if suffix.startswith("mp"):
        assert not is_told_as_cut(path, content + b"TAG".ljust(128, b" "))


@pytest.mark.parametrize(("suffix", "codec"), [("ts", "aac"), ("ts", "mp2"), ("m2ts", "ac3")])
def test_a_transport_stream_must_end_with_a_packet(tmp_path, suffix, codec):
    path = tmp_path / f"a.{suffix}"
    content = write(path, codec)
    assert not is_told_as_cut(path, content)
    assert not is_told_as_cut(path, content + bytes(100))
    # A further packet, such as one of the picture, leaves all frames of the sound whole.
    assert is_told_as_cut(path, content + content[:100])
    for size in range(len(content) // 2 | 1, len(content), 2000):
        assert is_told_as_cut(path, content[:size])


def test_a_transport_stream_that_ends_between_its_packets_may_still_lack_half_a_frame(tmp_path):
    content = write(tmp_path / "a.ts", "mp2")
    assert is_told_as_cut(tmp_path / "a.ts", content[: -2 * 188])
