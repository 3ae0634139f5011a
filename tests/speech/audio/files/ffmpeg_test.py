"""Formats that only FFmpeg's libraries read. The program ffmpeg writes the files."""

import io
import socket
import sys
import types
import warnings

import av
import numpy as np
import pytest
import soundfile

from gossamer.core.guards import extras
from gossamer.speech import audio
from gossamer.speech.audio.files import duration, tracks

from .... import logs
from .media import encode, ffmpeg, needs_ffmpeg, write_joined_clips

TONE = 0.5 * np.sin(2 * np.pi * 440 * np.arange(8000) / 8000)


@pytest.fixture(autouse=True)
def tone(tmp_path):
    soundfile.write(tmp_path / "tone.wav", TONE, 8000)


def find_sound(path, **options):
    """The first and the last second with sound."""
    return np.flatnonzero(abs(audio.read(path, 8000, **options)) > 0.2)[[0, -1]] / 8000


def write_memo(path):
    """Writes the tone as M4A, without the program."""
    content = io.BytesIO()
    with av.open(content, "w", format="mp4") as container:
        stream = container.add_stream("aac", rate=8000, layout="mono")
        frame = av.AudioFrame.from_ndarray(TONE[None].astype(np.float32), "fltp", "mono")
        frame.sample_rate, frame.pts = 8000, 0
        container.mux([*stream.encode(frame), *stream.encode(None)])
    path.write_bytes(content.getvalue())
    return path


@pytest.mark.parametrize("name", ["a.m4a", "-b; c.mp4", "http:%d.m4a", "no suffix"])
def test_m4a_needs_no_program(odd_folder, monkeypatch, name):
    monkeypatch.setenv("PATH", "")
    path = write_memo(odd_folder / name)
    waveform = audio.read(path, 8000)
    assert np.corrcoef(waveform[:8000], TONE)[0, 1] > 0.99
    assert duration.estimate_seconds(path) == pytest.approx(1)
    np.testing.assert_array_equal(audio.read(path, 8000, start=0.5, end=1), waveform[4000:8000])
    with pytest.raises(audio.AudioError, match=r"cannot cut from 0 s to 1\.1 s out of 1\.024 s"):
        audio.read(path, 8000, end=1.1)


@pytest.mark.parametrize("is_export", [False, True])
def test_without_pyav_the_error_names_the_command(tmp_path, monkeypatch, is_export):
    path = write_memo(tmp_path / "a.m4a")
    monkeypatch.setitem(sys.modules, "av", None)
    for name in "_ffmpeg", "_packets":
        monkeypatch.delitem(sys.modules, f"gossamer.speech.audio.files.{name}", raising=False)
    monkeypatch.setattr(extras, "is_export", lambda: is_export)
    assert len(tracks.stream_all(tmp_path / "tone.wav", 8000)) == 1
    kind = audio.AudioError if is_export else extras.MissingExtraError
    with pytest.raises(kind, match="pip install av" if is_export else r"pip install .*\[speech\]"):
        tracks.stream_all(path, 8000)


HLS = "#EXTM3U\n#EXT-X-TARGETDURATION:2\n#EXTINF:2,\n{}\n#EXT-X-ENDLIST\n"
PLAYLISTS = {
    "relative.ffconcat": "ffconcat version 1.0\nfile private.m4a\n",
    "absolute.m4a": "ffconcat version 1.0\nfile '{folder}/private.m4a'\n",
    "relative.m3u8": HLS.format("private.m4a"),
    "absolute.m3u8": HLS.format("{folder}/private.m4a"),
    "http.m3u8": HLS.format("http://127.0.0.1:{port}/private.m4a"),
    "variants.m3u8": "#EXTM3U\n#EXT-X-STREAM-INF:BANDWIDTH=1\nhttp://127.0.0.1:{port}/a.m3u8\n",
    "session.sdp": "v=0\nc=IN IP4 127.0.0.1\nm=audio {port} RTP/AVP 0\n",
}


@pytest.mark.parametrize("name", PLAYLISTS)
def test_a_playlist_opens_no_file_and_no_address(tmp_path, monkeypatch, name):
    monkeypatch.chdir(tmp_path)  # so relative names would be found
    write_memo(tmp_path / "private.m4a")
    with socket.create_server(("127.0.0.1", 0)) as listener:
        playlist = tmp_path / name
        playlist.write_text(PLAYLISTS[name].format(folder=tmp_path, port=listener.getsockname()[1]))
        assert duration.estimate_seconds(playlist) is None
        with pytest.raises(audio.AudioError, match="if it is a playlist, give the recordings"):
            tracks.stream_all(playlist, 8000)
        listener.setblocking(False)
        with pytest.raises(BlockingIOError):
            listener.accept()


@pytest.mark.release
@needs_ffmpeg
@pytest.mark.parametrize("name", ["late.mp4", "late.mkv", "late.ts"])
def test_times_are_those_of_the_video(tmp_path, name):
    picture = "-f lavfi -i color=s=16x16:r=25:d=4"
    path = ffmpeg(tmp_path, f"{picture} -itsoffset 2 -i tone.wav -c:a aac -ar 48000 {name}")
    assert find_sound(path) == pytest.approx([2, 3], abs=0.05)  # AAC's frames have 21 ms


def find_beeps(path):
    """The second at which each sound begins."""
    loud = np.flatnonzero(abs(audio.read(path, 8000)) > 0.2)
    return loud[np.diff(loud, prepend=-8000) > 800] / 8000


@pytest.mark.slow
@pytest.mark.parametrize("name", ["joined.mp4", "joined.mkv"])
def test_clips_that_were_joined_without_encoding_do_not_drift(tmp_path, name):
    clip = np.pad(0.5 * np.sin(np.arange(8820) / 16), 17_640)  # a second, with a beep from 0.4 s
    beeps = find_beeps(write_joined_clips(tmp_path / name, clip, 44_100, 30))
    # Less than 0.05 s is not corrected, and a frame has 0.023 s. Each clip has 0.044 s too much.
    np.testing.assert_allclose(beeps, 0.4 + np.arange(30), atol=0.075)


@pytest.mark.slow
@needs_ffmpeg
@pytest.mark.parametrize("name", ["-c:a aac a.ts", "-c:a mp2 a.mpg"])
@pytest.mark.parametrize(("pause_at", "expected"), [(0, [12]), (0.5, [0, 12.5])])
def test_a_long_pause_stays_while_the_picture_goes_on(tmp_path, name, pause_at, expected):
    pause = f"-af aresample=48000,asetpts='PTS+gte(T,{pause_at})*12/TB'"
    path = ffmpeg(tmp_path, f"-f lavfi -i color=s=16x16:r=25:d=14 -i tone.wav {pause} {name}")
    assert find_beeps(path) == pytest.approx(expected, abs=0.05)


@pytest.mark.sampled(0, 1)
@needs_ffmpeg
@pytest.mark.parametrize("offset", [0, 1000])
@pytest.mark.parametrize("picture", ["", "-f lavfi -i color=s=16x16:r=25:d=2"])
def test_joined_transport_streams_go_on_although_their_clock_jumps(tmp_path, picture, offset):
    words = f"{picture} -i tone.wav -af apad=whole_dur=2 -c:a aac -ar 48000 -output_ts_offset"
    parts = [ffmpeg(tmp_path, f"{words} {start} a.ts").read_bytes() for start in (1, 1 + offset)]
    (tmp_path / "a.ts").write_bytes(b"".join(parts))
    with warnings.catch_warnings(action="ignore"):  # FFmpeg may take the joint for damage
        assert find_beeps(tmp_path / "a.ts") == pytest.approx([0, 2], abs=0.075)  # AAC's padding


@pytest.mark.slow
@needs_ffmpeg
@pytest.mark.parametrize("flags", ["empty_moov", "delay_moov"])
@pytest.mark.parametrize("late", [0, 2])
def test_a_fragmented_movie_keeps_its_sound_with_its_picture(tmp_path, flags, late):
    inputs = f"-f lavfi -i color=s=16x16:r=10:d=4 -itsoffset {late} -i tone.wav"
    codecs = "-c:v mpeg4 -bf 2 -ar 48000"
    path = ffmpeg(tmp_path, f"{inputs} {codecs} -movflags frag_keyframe+{flags} a.mp4")
    # Without an edit list, the delay of reordered pictures is part of the file's timeline.
    with av.open(path) as container:
        first_picture = next(container.decode(video=0)).time
    with logs.logs_nothing():
        assert find_beeps(path) == pytest.approx([first_picture + late], abs=0.05)


@pytest.mark.slow
@needs_ffmpeg
@pytest.mark.parametrize("seconds", [0.25, 3600])
def test_a_gap_is_filled_to_the_sample(tmp_path, seconds):
    words = f"-i tone.wav -af asetpts='PTS+gte(T,0.5)*{seconds}/TB' -c:a flac -frame_size 400 a.mkv"
    assert sum(map(len, audio.stream(ffmpeg(tmp_path, words), 8000))) == (1 + seconds) * 8000


@pytest.mark.slow
@needs_ffmpeg
def test_gaps_are_silence_and_endless_ones_are_refused(tmp_path):
    words = "-i tone.wav -af asetpts='PTS+gte(T,0.5)*{}/TB' -c:a flac -frame_size 400 gap.mkv"
    with logs.logs(r"has no sound for 3\.0 s after 0\.5 s"):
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


@pytest.mark.release
@needs_ffmpeg
@pytest.mark.parametrize(
    "output", ["-ar 44100 a.m4a", "-ar 16000 a.3gp", "-ar 48000 a.webm", "-ar 16000 a.webm"]
)
def test_lengths_are_those_on_which_runs_were_trained(tmp_path, output):
    # Release 0.10.0 read them so with ffmpeg 5.1: AAC in whole frames, and Opus without padding.
    expected = {"44100 a.m4a": 8173, "16000 a.3gp": 8192}.get(output.removeprefix("-ar "), 8000)
    codec = "libopus" if "webm" in output else "aac"
    assert len(audio.read(ffmpeg(tmp_path, f"-i tone.wav -c:a {codec} {output}"), 8000)) == expected


@pytest.mark.release
@needs_ffmpeg
@pytest.mark.parametrize(
    "output", ["a.webm", "-live 1 a.webm", "-movflags faststart a.m4a", "-ar 44100 a.flv"]
)
def test_half_a_file_is_read_with_a_warning(tmp_path, output):
    path = ffmpeg(tmp_path, f"-stream_loop 9 -i tone.wav {output}")
    assert len(audio.read(path, 8000)) == pytest.approx(80_000, rel=0.02)
    path.write_bytes(path.read_bytes()[: path.stat().st_size // 2])
    with pytest.warns(UserWarning, match="cut off"):
        assert 20_000 < len(audio.read(path, 8000)) < 45_000


@pytest.mark.slow
@needs_ffmpeg
@pytest.mark.parametrize("name", ["slides.flv", "slides.mkv", "slides.mp4"])
def test_a_video_that_outlasts_its_sound_is_not_cut_off(tmp_path, name):
    path = ffmpeg(tmp_path, f"-f lavfi -i color=s=16x16:r=0.2:d=10 -i tone.wav -ar 44100 {name}")
    with logs.logs_nothing():
        assert np.ptp(find_sound(path)) == pytest.approx(1, abs=0.05)


@pytest.mark.slow
@needs_ffmpeg
@pytest.mark.parametrize("output", ["-c:a mp2 -b:a 384k a.ts", "-movflags faststart a.m4a"])
def test_a_hole_is_told_and_what_follows_it_is_read(tmp_path, output):
    path = ffmpeg(tmp_path, f"-stream_loop 9 -i tone.wav -ar 48000 {output}")
    content = path.read_bytes()
    third = len(content) // 3
    path.write_bytes(content[:third] + bytes(third) + content[2 * third :])
    with pytest.warns(UserWarning, match="is damaged"), logs.logs("has no sound for 3"):
        assert find_sound(path) == pytest.approx([0, 10], abs=0.1)


@pytest.mark.slow
@needs_ffmpeg
def test_the_rate_and_the_channels_may_change(tmp_path):
    options = "-ar 16000 -ac 1", "-ar 48000 -ac 2"
    content = [ffmpeg(tmp_path, f"-i tone.wav {words} a.aac").read_bytes() for words in options]
    (tmp_path / "a.aac").write_bytes(b"".join(content))
    waveform = audio.read(tmp_path / "a.aac", 8000)
    assert len(waveform) / 8000 == pytest.approx(2.1, abs=0.05)  # with AAC's padding
    assert np.abs(np.fft.rfft(waveform[-6000:-2000])).argmax() == 440 / 2


@pytest.mark.slow
@needs_ffmpeg
def test_a_video_without_sound_is_refused(tmp_path):
    path = ffmpeg(tmp_path, "-f lavfi -i color=s=16x16:d=1 mute.mp4")
    with pytest.raises(audio.AudioError, match="has no audio stream"):
        tracks.stream_all(path, 8000)


@pytest.mark.slow
@needs_ffmpeg
def test_the_tracks_of_joined_files_go_on(tmp_path):
    path = ffmpeg(tmp_path, "-i tone.wav -map 0 -map 0 -c:a flac two.mkv")
    path.write_bytes(2 * path.read_bytes())
    first, second = (np.concatenate([*blocks])[:, 0] for blocks in tracks.stream_all(path, 8000))
    np.testing.assert_allclose([first, second], np.tile(TONE, (2, 2)), atol=1e-4)  # of 16 bits


def write_caf(codec, *, to_pipe):
    content = io.BytesIO()
    file = types.SimpleNamespace(write=content.write) if to_pipe else content
    with av.open(file, "w", format="caf") as container:
        encode(container, container.add_stream(codec, rate=8000, layout="mono"), TONE)
    return content.getvalue()


@pytest.mark.parametrize("codec", ["pcm_s16le", "pcm_mulaw", "adpcm_ima_qt"])
def test_caf_from_a_pipe_is_complete(tmp_path, codec):
    piped, plain = tmp_path / "piped.caf", tmp_path / "plain.caf"
    piped.write_bytes(write_caf(codec, to_pipe=True))
    plain.write_bytes(write_caf(codec, to_pipe=False))
    assert b"data" + b"\xff" * 8 in piped.read_bytes()  # the size that means unknown
    np.testing.assert_array_equal(audio.read(piped, 8000), audio.read(plain, 8000))


@pytest.mark.parametrize("codec", ["pcm_s16le", "adpcm_ima_qt"])
def test_caf_that_lacks_declared_bytes_is_cut_off(tmp_path, codec):
    content = write_caf(codec, to_pipe=False)
    (tmp_path / "cut.caf").write_bytes(content[: len(content) // 3])
    with pytest.warns(UserWarning, match="cut off"):
        audio.read(tmp_path / "cut.caf", 8000)
