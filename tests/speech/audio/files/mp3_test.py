"""MP3 files are read whole, whatever their headers say, and as a decoder gives them in one call."""

import io
import subprocess

import numpy as np
import pytest
import soundfile

from gossamer.speech import audio
from gossamer.speech.audio.files import duration
from gossamer.speech.corpora.corpus import PROMPTS

from .media import needs_ffmpeg

TAG = b"ID3\x04\x00\x00\x00\x00\x00\x20" + bytes(32)
DELAY = 1105  # samples that LAME and a decoder put in front, which a Xing header makes known


def read_prompt(name):
    return audio.read(PROMPTS / f"{name}.flac", 8000)


def encode(samples, rate=8000):
    """An MP3 file of variable bit rate, with a Xing header."""
    file = io.BytesIO()
    soundfile.write(
        file, samples, rate, format="MP3", bitrate_mode="VARIABLE", compression_level=0.5
    )
    return file.getvalue()


def decode(content):
    return soundfile.read(io.BytesIO(content), dtype="float32")[0].clip(-1, 1)


def without_header(content):
    """Drops the first frame; the next one begins with the same two bytes."""
    return content[content.index(content[:2], content.index(b"LAME")) :]


@pytest.fixture
def read(tmp_path, capfd):
    def write_and_read(content, rate=8000, **options):
        (tmp_path / "talk.mp3").write_bytes(content)
        capfd.readouterr()
        samples = audio.read(tmp_path / "talk.mp3", rate, **options)
        assert not capfd.readouterr().err  # where the decoder complains
        return samples

    return write_and_read


@pytest.fixture
def talk():
    """Twelve seconds, whose first frames have a far higher bit rate than the last."""
    noise = np.random.default_rng(0).uniform(-0.5, 0.5, 4000)
    return encode(np.concatenate([noise, read_prompt("demo-congrats")[:68_000], np.zeros(24_000)]))


def assert_same(found, expected):
    # The decoder's sums in float32 depend on the position in its ring buffer.
    np.testing.assert_allclose(found, expected, atol=1e-6, rtol=0)


def test_a_file_without_a_header_is_read_to_its_end(read, talk, tmp_path):
    content = without_header(talk)
    assert len(decode(content)) < 90_000
    assert_same(read(content)[DELAY : DELAY + 96_000], decode(talk))
    assert duration.estimate_seconds(tmp_path / "talk.mp3") == pytest.approx(12.2, abs=0.1)


@pytest.mark.slow
@pytest.mark.parametrize("rate", [8000, 22_050, 44_100])
def test_blocks_and_segments_are_those_of_one_call(read, rate):
    content = encode(read_prompt("demo-congrats")[:200_000], rate)
    whole = decode(content)
    assert_same(read(content, rate), whole)
    for first, last in (100, 3000), (130_000, 140_000), (190_000, 200_400):
        assert_same(read(content, rate, start=first / rate, end=last / rate), whole[first:last])


@pytest.mark.slow
@pytest.mark.parametrize("between", [b"", TAG, b"TAG" + bytes(125) + TAG], ids=len)
def test_joined_files_are_read_one_after_another(read, talk, between):
    other = encode(read_prompt("agent-pass"))
    expected = np.concatenate([decode(talk), decode(other), decode(talk)])
    content = TAG + between.join([talk, other, talk])
    assert_same(read(content), expected)
    assert_same(read(content, start=11, end=17), expected[88_000:136_000])


@pytest.mark.slow
def test_frames_beyond_the_count_of_a_header_are_read(read, talk):
    bare = read(without_header(talk))
    found = read(talk + without_header(talk))
    assert len(found) == 2 * len(bare)
    assert_same(found[-80_000:], bare[-80_000:])


@pytest.mark.slow
def test_the_rate_and_the_channels_may_change(read):
    def tone(hertz, rate):
        return 0.5 * np.sin(2 * np.pi * hertz * np.arange(rate) / rate)

    stereo = np.stack([tone(500, 48_000), tone(700, 48_000)], axis=1)
    content = encode(tone(300, 22_050), 22_050) + encode(stereo, 48_000)
    seconds = read(content, channel=1).reshape(2, 8000)
    assert np.abs(np.fft.rfft(seconds)).argmax(axis=1).tolist() == [300, 700]


@pytest.mark.slow
@pytest.mark.parametrize("byte", [b"\0", b"x"])
def test_a_hole_is_told_and_what_follows_it_is_read(read, talk, byte):
    content = talk[:6000] + byte * 3000 + talk[9000:]
    with pytest.warns(UserWarning, match=r"is damaged: [23],\d+ of its bytes"):
        assert 80_000 < len(read(content)) < 96_000


@pytest.mark.slow
def test_runs_of_earlier_releases_keep_their_samples(tmp_path):
    content = encode(read_prompt("agent-pass"))
    (tmp_path / "a.mp3").write_bytes(2 * content)
    with pytest.warns(UserWarning, match="is read only up to 3.3 s, as when this run began"):
        assert_same(audio.read(tmp_path / "a.mp3", 8000, whole=False), decode(content))


@pytest.mark.slow
@needs_ffmpeg
def test_the_samples_are_those_of_ffmpeg(read, tmp_path):
    soundfile.write(tmp_path / "in.wav", read_prompt("agent-pass"), 8000)
    outputs = {  # `-seekable 0` writes as to a pipe
        "file.mp3": "-q:a 4",
        "pipe.mp3": "-q:a 4 -seekable 0",
        "pipe.mp2": "-seekable 0",
        "mp3.wav": "-c:a libmp3lame -q:a 4",
    }
    encoding = [f"-ar 44100 {options} {name}" for name, options in outputs.items()]
    decoding = [f"-i {name}" for name in outputs]
    decoding += [f"-map {index} -f f32le {name}.raw" for index, name in enumerate(outputs)]
    for words in ["-i in.wav", *encoding], decoding:
        command = f"ffmpeg -nostdin -v error {' '.join(words)}"
        subprocess.run(command.split(), cwd=tmp_path, check=True)
    for name in outputs:
        expected = np.fromfile(tmp_path / f"{name}.raw", "<f4")
        # ffmpeg decodes layer 2 to integers of 16 bits.
        found = read((tmp_path / name).read_bytes(), 44_100)
        np.testing.assert_allclose(found, expected, atol=2**-13, rtol=0, err_msg=name)
