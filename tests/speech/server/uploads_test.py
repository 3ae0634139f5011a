"""Uploads are data: they open nothing else, and their sound is bounded."""

import io
import socket
import subprocess
from concurrent.futures import Future

import numpy as np
import pytest
import soundfile

from gossamer.speech import audio
from gossamer.speech.server import notices, uploads
from gossamer.speech.server.errors import ApiError
from gossamer.speech.server.settings import Limits
from gossamer.speech.server.space import Space

from ..audio.files.media import needs_ffmpeg

TONE = 0.5 * np.sin(2 * np.pi * 440 * np.arange(16_000) / 8000)  # 2 s


def decode(content, max_seconds=10, max_bytes=10**9):
    with Space(max_bytes).claim() as claim:
        claim.grow(len(content))
        sound = uploads.decode(io.BytesIO(content), 8000, max_seconds, Future(), claim)
        assert claim.num_bytes == sound.samples.tell()  # nothing else is left
    with sound.samples:
        (blocks,) = sound.open_tracks(Future())
        return np.concatenate(list(blocks))


def encode(folder, *options):
    """The tone as ffmpeg writes it to a pipe, where it cannot go back to note the length."""
    soundfile.write(folder / "tone.wav", TONE, 8000)
    command = ["ffmpeg", "-nostdin", "-v", "error", "-i", folder / "tone.wav", *options, "-"]
    return subprocess.run(command, check=True, capture_output=True).stdout


@pytest.mark.slow
@pytest.mark.parametrize("container", ["FLAC", "MP3"])
def test_the_limit_counts_all_channels(tmp_path, container):
    path = tmp_path / "a"
    soundfile.write(path, np.stack([TONE, -TONE], 1), 8000, format=container)
    expected = np.concatenate(list(audio.stream(path, 8000)))
    np.testing.assert_array_equal(decode(path.read_bytes(), 4.5), expected)
    with pytest.raises(ApiError, match="more than 3 s") as caught:
        decode(path.read_bytes(), 3)
    assert caught.value.status == 413


def test_too_many_channels_are_refused(tmp_path):
    soundfile.write(tmp_path / "a.wav", np.zeros((10, 33)), 8000)
    with pytest.raises(ApiError, match=r"^file: has 33 channels"):
        decode((tmp_path / "a.wav").read_bytes())


@pytest.mark.slow
@needs_ffmpeg
def test_webm_without_a_length_as_browsers_record_it(tmp_path):
    content = encode(tmp_path, "-f", "webm", "-live", "1")
    assert len(decode(content)) == pytest.approx(len(TONE), abs=200)
    with pytest.raises(ApiError, match="more than 1 s"):
        decode(content, 1)


@pytest.mark.slow
@needs_ffmpeg
def test_a_high_rate_counts_by_its_seconds(tmp_path):
    content = encode(tmp_path, "-ar", "192000", "-c:a", "flac", "-f", "matroska")
    # The upload, its copy and the samples are all that takes room.
    assert len(decode(content, 3, 2 * len(content) + 4 * len(TONE))) == len(TONE)
    with pytest.raises(ApiError, match=r"more than 1\.5 s"):
        decode(content, 1.5)


@pytest.mark.slow
@needs_ffmpeg
@pytest.mark.parametrize("kind", ["concat", "hls of a file", "hls of an address"])
def test_playlists_are_refused(tmp_path, monkeypatch, kind):
    monkeypatch.setattr("tempfile.tempdir", str(tmp_path))  # so relative names would be found
    (tmp_path / "private.ts").write_bytes(encode(tmp_path, "-ar", "16000", "-f", "mpegts"))
    hls = "#EXTM3U\n#EXT-X-TARGETDURATION:2\n#EXTINF:2,\n{}\n#EXT-X-ENDLIST\n"
    with socket.create_server(("127.0.0.1", 0)) as listener:
        playlist = {
            "concat": "ffconcat version 1.0\nfile private.ts\n",
            "hls of a file": hls.format(tmp_path / "private.ts"),
            "hls of an address": hls.format(f"http://127.0.0.1:{listener.getsockname()[1]}/a.ts"),
        }[kind]
        with pytest.raises(ApiError, match="if it is a playlist") as caught:
            decode(playlist.encode())
        assert caught.value.status == 400
        assert str(tmp_path) not in str(caught.value)
        listener.setblocking(False)
        with pytest.raises(BlockingIOError):
            listener.accept()
    assert not list(tmp_path.glob("gossamer-*"))


@pytest.mark.slow
@needs_ffmpeg
def test_a_long_gap_is_refused_without_taking_room(tmp_path):
    gap = "-af", "asetpts=PTS+gte(T\\,1)*100000/TB", "-c:a", "flac"
    content = encode(tmp_path, *gap, "-f", "matroska", "-live", "1")
    with pytest.raises(ApiError, match="more than 10 s"):
        decode(content, 10, max_bytes=1_000_000)


def test_the_largest_request_fits_into_what_is_counted_for_it(tmp_path):
    soundfile.write(tmp_path / "a.wav", TONE, 8000)
    content = (tmp_path / "a.wav").read_bytes()
    max_bytes = uploads.count_most_bytes(Limits(max_bytes=len(content), max_seconds=2), 8000)
    assert len(decode(content, 2, max_bytes)) == len(TONE)


@pytest.mark.slow
@needs_ffmpeg
def test_what_ffmpeg_finds_cut_off_is_told_without_a_path(tmp_path):
    content = encode(tmp_path, "-c:a", "pcm_s16le", "-f", "matroska")
    with notices.route_warnings(), notices.collect() as told:
        decode(content[: len(content) // 2])
    (message,) = told
    assert message.startswith("file: is damaged or cut off")
    assert notices.UPLOAD_PREFIX not in message


def test_a_process_that_ends_at_once_can_remove_the_copies(tmp_path, monkeypatch):
    def end(path, **_):
        assert list(tmp_path.iterdir()) == [path]
        uploads.remove_copies()
        assert not list(tmp_path.iterdir())
        path.touch()  # since this process goes on, and unwinds
        raise SystemExit

    monkeypatch.setattr("tempfile.tempdir", str(tmp_path))
    monkeypatch.setattr(uploads.containers, "open_audio", end)
    with pytest.raises(SystemExit):
        decode(b"sound")


@pytest.mark.slow
@pytest.mark.parametrize("container", ["MP3", "WAV", "FLAC", "OGG"])
def test_joined_files_are_decoded_whole_and_count_towards_the_limit(container):
    file = io.BytesIO()
    soundfile.write(file, TONE, 8000, format=container)
    assert len(decode(3 * file.getvalue())) == 3 * len(TONE)
    with pytest.raises(ApiError, match="more than 10 s"):
        decode(6 * file.getvalue())
