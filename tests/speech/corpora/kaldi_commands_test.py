"""A command of wav.scp stands for a file and a channel, if it only decodes."""

import numpy as np
import pytest
import soundfile

from gossamer import speech
from gossamer.core.files.table_rules import TableRules
from gossamer.speech.corpora import corpus, kaldi_commands

from ..audio.files.shorten import write_mu_law


@pytest.mark.parametrize(
    ("command", "file", "channel"),
    [
        ("sph2pipe -f wav -p -c 2 a.sph", "a.sph", 1),
        ("$KALDI_ROOT/tools/sph2pipe_v2.5/sph2pipe -c1 -f rif 'my #1.sph'", "my #1.sph", 0),
        ("sph2pipe -f wav a.wv1", "a.wv1", None),
        ("flac -c -d -s /data/a.flac", "/data/a.flac", None),
        ("flac -cds a.flac", "a.flac", None),
        ("flac --decode a.flac --stdout", "a.flac", None),
        ("sox a.mp3 --bits 16 -e signed -r 16k -c 1 -t wav -", "a.mp3", None),
        ("/usr/bin/sox -q -t sph a.sph -c 1 -t wav - remix 2 rate 8000", "a.sph", 1),
        ("sph2pipe -f wav -p -c 2 a.sph | sox -t wav - -r 16000 -t wav - remix 1", "a.sph", 1),
        ("flac -cd a.flac|sox - -t wav - remix 3", "a.flac", 2),
    ],
)
def test_a_decoding_command_names_its_file_and_channel(command, file, channel):
    decoded = kaldi_commands.parse(f"{command} |")
    assert (decoded.file, decoded.channel) == (file, channel)


@pytest.mark.parametrize(
    "command",
    [
        "",
        "sph2pipe -f wav -t 1:2 a.sph",
        "sph2pipe -f wav -c 3 a.sph",
        "sph2pipe -f wav -h header a.raw",
        "sph2pipe -f wav a.sph a.wav",
        "sph2pipe -f wav",
        "sph2pipe -f wav 'a.sph",
        "flac -c a.wav",
        "flac -cd --skip=100 a.flac",
        "flac -cd a.flac b.flac",
        "flac -cd a.flac; touch x",
        "flac -cd a.flac | wav-reverberate - -",
        "flac -cd a.flac | sox b.wav -t wav -",
        "flac -cd a.flac |",
        "sox a.wav -t wav - speed 0.9",
        "sox a.wav -t wav - remix 1,2",
        "sox a.wav -t wav - remix 1 2",
        "sox a.wav -t wav - remix 2 remix 1",
        "sox a.wav -t wav - channels 1 remix 2",
        "sox -v 0.5 a.wav -t wav -",
        "sox -r 16000 a.wav -t wav -",  # which changes the speed
        "sox -t ul a.raw -t wav -",
        "sox a.wav b.wav -t wav -",
        "sox a.wav -b 8 -t wav -",
        "sox - -t wav -",
        "sph2pipe -c 1 a.sph | sox - -t wav - remix 2",
    ],
)
def test_any_other_command_is_refused(command):
    assert kaldi_commands.parse(f"{command} |") is None


@pytest.fixture
def folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("TFDS_DATA_DIR", str(tmp_path / "prepared"))
    monkeypatch.setenv("PATH", "")  # No program can run.
    (tmp_path / "data").mkdir()
    return tmp_path / "data"


def write_lists(folder, commands, segments):
    files = {
        "wav.scp": [f"side-{number} {command}" for number, command in enumerate(commands)],
        "segments": [f"row-{number} {segment}" for number, segment in enumerate(segments)],
        "text": [f"row-{number} yes" for number in range(len(segments))],
    }
    for name, lines in files.items():
        (folder / name).write_text("\n".join(lines))


@pytest.mark.slow
def test_both_sides_of_a_compressed_call_are_read_from_their_channels(folder):
    codes = np.random.default_rng(0).integers(256, size=(8000, 2), dtype=np.uint8)
    write_mu_law(folder.parent / "call.sph", codes)
    codes.tofile("call.raw")
    call, _ = soundfile.read("call.raw", samplerate=8000, channels=2, subtype="ULAW")
    commands = [f"sph2pipe -f wav -p {side} call.sph |" for side in ("-c 1", "-c 2", "")]
    write_lists(folder, commands, ["side-0 0 0.5", "side-1 0.5 1 0", "side-2 0 0.25 1"])
    found = {row.name: row.waveform for row in speech.open_data(folder).as_test().test}
    expected = {"row-0": call[:4000, 0], "row-1": call[4000:, 1], "row-2": call[:2000, 1]}
    np.testing.assert_equal(found, expected)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("command", "segment", "fault"),
    [
        ("sox call.wav -c 1 -t wav - |", "side-0 0 1 0", "has 2 channels"),  # a mix
        ("sox call.wav -t wav - remix 1 |", "side-0 0 1 1", "must have the channel 0"),
    ],
)
def test_no_other_channel_stands_in(folder, command, segment, fault):
    soundfile.write("call.wav", np.zeros((8000, 2)), 8000)
    write_lists(folder, [command], [segment])
    with pytest.raises(ValueError, match=fault):
        speech.open_data(folder)


@pytest.mark.slow
def test_an_older_run_skips_the_rows_that_it_began_without(folder):
    soundfile.write("a.flac", np.zeros(8000), 8000)
    write_mu_law(folder.parent / "b.sph", np.zeros((8000, 1), np.uint8))
    sources = ["a.flac", "flac -cd a.flac |", "b.sph"]
    write_lists(folder, sources, [f"side-{number} 0 1" for number in range(3)])
    assert len(corpus.manifest(folder, on_error="skip").as_test().test) == 3
    with pytest.warns(UserWarning, match="Left out 2 of 3"):
        corpus.manifest(folder, on_error="skip", rules=TableRules.V0_12)
