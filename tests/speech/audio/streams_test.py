"""Transcription reads a file's tracks but its dubs; a reader of one waveform names the others."""

import io
import shutil
import subprocess
import sys
from concurrent.futures import Future
from pathlib import Path

import numpy as np
import pytest
import soundfile

from gossamer import speech
from gossamer.cli.main import main
from gossamer.speech import audio
from gossamer.speech.audio.files import tracks
from gossamer.speech.corpora import corpus
from gossamer.speech.pipeline import inputs
from gossamer.speech.server import uploads
from gossamer.speech.server.space import Space

from ... import logs

pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(shutil.which("ffmpeg") is None, reason="ffmpeg is missing"),
]

NOTICE = r"has 2 audio streams \(tracks\), and only stream 1 is read.*audio_stream=2"
SPEAKERS = [corpus.PROMPTS / "auth-thankyou.flac", corpus.PROMPTS / "agent-pass.flac"]
TEXTS = ["thank you", "please enter your password followed by the pound key"]
FIRST_SAMPLES, SECOND_SAMPLES = (soundfile.info(path).frames for path in SPEAKERS)


def ffmpeg(*words):
    subprocess.run(["ffmpeg", "-nostdin", "-v", "error", *words], check=True)
    return words[-1]


def write_interview(path, options="-c:a flac"):
    """Writes a file with one speaker on each audio stream."""
    sources = "-i", SPEAKERS[0], "-i", SPEAKERS[1]
    return ffmpeg(*sources, "-map", "0", "-map", "1", *options.split(), path)


@pytest.fixture
def interview(tmp_path):
    return write_interview(tmp_path / "interview.mkv")


# libsndfile reads Ogg, and ffmpeg the others.
@pytest.mark.parametrize(
    ("name", "codec"), [("a.mp4", "aac"), ("a.ogg", "libvorbis"), ("a.opus", "libopus")]
)
def test_the_notice_is_logged_unless_a_stream_is_chosen(tmp_path, name, codec):
    path = write_interview(tmp_path / name, f"-c:a {codec}")
    with logs.logs_nothing():
        first, second = (audio.read(path, 8000, audio_stream=number) for number in (1, 2))
    assert len(second) > 2 * len(first)
    with logs.logs(f"{name}: {NOTICE}"):
        np.testing.assert_array_equal(audio.read(path, 8000), first)


def test_the_suggested_command_extracts_the_unread_stream(tmp_path, monkeypatch):
    options = "-c:a flac -disposition:a:0 0 -disposition:a:1 default"
    path = write_interview(tmp_path / "a.mkv", options)
    with logs.logs("only stream 2 is read.*audio_stream=1") as messages:
        assert len(audio.read(path, 8000)) == SECOND_SAMPLES
    monkeypatch.chdir(tmp_path)
    _, *words = messages[0].split("`")[-2].replace("FILE", path.name).split()
    assert len(audio.read(ffmpeg(*words), 8000)) == FIRST_SAMPLES


@pytest.mark.parametrize(
    ("name", "options"),
    [
        ("stereo.mkv", "-map 0 -ac 2 -c:a flac"),
        ("cover.m4a", "-map 0 -map 1 -c:v png -disposition:v attached_pic"),
        ("video.ogg", "-map 0 -map 1 -c:a libvorbis -c:v libtheora"),
        ("programs.ts", "-map 0 -c:a aac -program st=0 -program st=0"),
    ],
)
def test_one_audio_stream_is_read_once_without_a_notice(tmp_path, name, options):
    picture = "-f", "lavfi", "-i", "color=s=16x16:r=1:d=1"
    path = ffmpeg("-i", SPEAKERS[0], *picture, *options.split(), tmp_path / name)
    with logs.logs_nothing():
        assert list(audio.stream(path, 8000))
        assert len(tracks.stream_all(path, 8000)) == 1


@pytest.mark.release
@pytest.mark.parametrize(
    ("name", "options", "second_channel"),
    [("a.mkv", "-c:a flac -ac 2 -ar:a:1 16000", 3), ("a.ogg", "-c:a libvorbis -q:a 10", 2)],
)
def test_every_track_is_transcribed(tmp_path, name, options, second_channel):
    path, recognizer = write_interview(tmp_path / name, options), speech.load("english")
    with logs.logs_nothing(), path.open("rb") as file:
        segments = recognizer.transcribe(file).segments
    assert {x.channel: x.text for x in segments} == {1: TEXTS[0], second_channel: TEXTS[1]}
    for choice in {"audio_stream": 2}, {"channel": second_channel}:
        assert recognizer.transcribe(path, **choice).text == TEXTS[1]


@pytest.mark.release
@pytest.mark.parametrize("options", [[], ["--stream"]])
def test_the_command_writes_a_line_for_each_track(interview, options, capsys):
    assert main(["transcribe", "--model", "english", *options, str(interview)]) == 0
    assert capsys.readouterr().out.splitlines() == TEXTS


@pytest.mark.release
@pytest.mark.parametrize("options", [[], ["--stream"]])
def test_one_mix_in_two_codecs_is_written_once(tmp_path, options, capsys):
    tracks_of_mix = "-map 0 -map 0 -ar 48000 -c:a:0 aac -c:a:1 ac3 -ac:a:1 2"
    path = ffmpeg("-i", SPEAKERS[1], *tracks_of_mix.split(), tmp_path / "a.mkv")
    assert main(["transcribe", "--model", "english", *options, str(path)]) == 0
    assert capsys.readouterr().out.splitlines() == [TEXTS[1]]


LANGUAGES = "-metadata:s:a:0 language={} -metadata:s:a:1 language={}"


@pytest.mark.parametrize(
    ("name", "labels", "kept", "notice"),
    [
        ("a.mkv", "-disposition:a:1 dub", 0, r"2 \(dub\)"),
        ("a.mkv", "-disposition:a:0 comment+default -disposition:a:1 default", 1, r"1 \(comm"),
        ("a.mkv", "-disposition:a:1 visual_impaired", 0, "audio description"),
        ("a.mkv", "-disposition:a:0 0 -disposition:a:1 dub+default", 1, "the default dub"),
        ("a.mp4", LANGUAGES.format("eng", "ger"), 0, "language ger"),
        ("a.ogg", LANGUAGES.format("eng", "ger"), 0, "language ger"),
    ],
)
def test_other_versions_are_left_out_and_named(tmp_path, name, labels, kept, notice):
    path = write_interview(tmp_path / name, labels)
    with logs.logs(f"left out: .*{notice}.*--audio-stream {2 - kept}"):
        (blocks,) = tracks.stream_all(path, 8000)
    (chosen,) = tracks.stream_all(path, 8000, audio_stream=kept + 1)
    np.testing.assert_array_equal(np.concatenate([*blocks]), np.concatenate([*chosen]))
    assert len(tracks.stream_all(path, 8000, audio_stream=2 - kept)) == 1


@pytest.mark.parametrize(
    ("name", "languages"),
    [
        *(("a.mp4", pair) for pair in [("eng", "eng"), ("und", "eng"), ("eng", "und")]),
        *(("a.mkv", pair) for pair in [("eng", "en"), ("ger", "deu"), ("en-US", "eng")]),
    ],
)
def test_labels_that_show_no_other_version_keep_both_sides(tmp_path, name, languages):
    path = write_interview(tmp_path / name, LANGUAGES.format(*languages))
    with logs.logs_nothing():
        assert len(tracks.stream_all(path, 8000)) == 2


@pytest.mark.release
def test_a_dub_is_neither_transcribed_nor_aligned_nor_decoded_by_the_server(tmp_path):
    path = write_interview(tmp_path / "a.mkv", "-c:a flac -disposition:a:1 dub")
    recognizer = speech.load("english")
    assert recognizer.transcribe(path).text == TEXTS[0]
    assert recognizer.align(path, TEXTS[0]).words[-1].end <= FIRST_SAMPLES / 8000
    with Space(10**9).claim() as claim, path.open("rb") as upload:
        claim.grow(path.stat().st_size)
        sound = uploads.decode(upload, 8000, 10, Future(), claim)
    with sound.samples:
        assert [track.num_samples for track in sound.tracks] == [FIRST_SAMPLES]


def test_a_track_without_a_decoder_is_reported_and_the_others_are_read(tmp_path):
    path = write_interview(tmp_path / "a.mov", "-c:a pcm_s16le")
    before, _, after = path.read_bytes().rpartition(b"sowt")  # the second track's codec
    path.write_bytes(before + b"zzzz" + after)
    with pytest.warns(UserWarning, match="a.mov: its audio stream 2 is left out"):
        (blocks,) = tracks.stream_all(path, 8000)
    assert sum(map(len, blocks)) == FIRST_SAMPLES


def test_live_input_with_several_tracks_needs_a_choice(tmp_path, monkeypatch):
    content = write_interview(tmp_path / "a.ogg", "-c:a libvorbis").read_bytes()

    def count_samples(**choice):
        monkeypatch.setattr(sys, "stdin", io.TextIOWrapper(io.BytesIO(content)))
        (blocks,) = inputs.open_tracks(Path("-"), 8000, stream=True, raw=False, **choice)
        return sum(map(len, blocks))

    with pytest.raises(audio.AudioError, match="has 2 audio streams"):
        count_samples()
    assert count_samples(audio_stream=1) == FIRST_SAMPLES


def test_a_manifest_gives_one_notice_for_all_rows_of_a_file(interview, tmp_path):
    rows = "audio,text,start,end\ninterview.mkv,thank,0,0.4\ninterview.mkv,you,0.4,0.8\n"
    (tmp_path / "rows.csv").write_text(rows)
    with logs.logs(NOTICE) as messages:
        corpus.manifest(tmp_path / "rows.csv", data_dir=tmp_path / "prepared")
    assert len(messages) == 1


def test_the_server_decodes_all_tracks_and_limits_their_sum(interview):
    content = interview.read_bytes()

    def decode(max_seconds):
        with Space(10**9).claim() as claim:
            claim.grow(len(content))
            return uploads.decode(io.BytesIO(content), 8000, max_seconds, Future(), claim)

    sound = decode(10)
    with sound.samples:
        for blocks, speaker in zip(sound.open_tracks(Future()), SPEAKERS, strict=True):
            np.testing.assert_array_equal(
                np.concatenate([*blocks])[:, 0], audio.read(speaker, 8000)
            )
    assert sound.seconds == SECOND_SAMPLES / 8000
    with pytest.raises(uploads.ApiError, match="summed over its channels"):
        decode((FIRST_SAMPLES / 2 + SECOND_SAMPLES) / 8000)
