"""The upgrade steps for speech reproduce what release 0.10.0 gave under its defaults."""

import json
import shutil
from pathlib import Path

import pytest

from gossamer.cli.main import main
from gossamer.speech.config.bundled import PACKED
from gossamer.speech.recognizers.transducer import recognizer
from gossamer.speech.text import spell_digits

from ..speech.audio.files.media import ffmpeg, needs_ffmpeg
from . import speech_defaults

# The archive's "live call" is left out: its mix of two talkers gives words that rounding decides.
UPGRADED = {
    "file": "transcribe --model english talks/agent-pass.flac",
    "beam": "transcribe --model english-transducer --beam 2 talks/agent-pass.flac",
    "tracks": "transcribe --model english --audio-stream 1 tracks.mkv",
    "numbers": "evaluate english --data digits/numbers.tsv",
}


@pytest.fixture(autouse=True)
def folder(unpack):
    unpack("speech-defaults-0.10.0", odd=False)
    speech_defaults.write_inputs()
    # This step changes the input: it spells the digits of the references.
    rows = [line.split("\t") for line in Path("numbers.tsv").read_text().splitlines()]
    spelled = "".join(f"{Path(audio).name}\t{spell_digits(text)}\n" for audio, text in rows)
    Path("digits/numbers.tsv").write_text(spelled)


@pytest.mark.slow
@pytest.mark.parametrize("name", UPGRADED)
def test_explicit_arguments_give_the_earlier_result(name):
    if name == "tracks" and not shutil.which("ffmpeg"):
        pytest.skip("needs ffmpeg")
    expected = json.loads(Path("expected.json").read_bytes())
    assert speech_defaults.run(UPGRADED[name]) == expected[name]


@pytest.mark.slow
@needs_ffmpeg
def test_the_number_of_the_default_track_gives_the_earlier_result():
    swapped = "-map 0:a:1 -map 0:a:0 -c copy -disposition:a:0 0 -disposition:a:1 default"
    ffmpeg(Path(), f"-i tracks.mkv {swapped} swapped.mkv")
    printed = speech_defaults.run("transcribe --model english --audio-stream 2 swapped.mkv")
    assert printed == json.loads(Path("expected.json").read_bytes())["tracks"]


@pytest.mark.release
@pytest.mark.parametrize("name", ["finished", "interrupted"])
def test_earlier_transcripts_stay_and_the_other_recordings_are_transcribed(name, capsys):
    shutil.copy(speech_defaults.PROMPTS / "auth-thankyou.flac", "talks")
    expected = {path.name: path.read_text() for path in Path("finished").glob("*.srt")}
    command = f"transcribe --model english --format srt --output {name} talks".split()
    assert main(command) == 2  # that release kept no record of what it wrote
    assert "agent-pass.srt" in capsys.readouterr().err
    assert "thank you" in Path(name, "auth-thankyou.srt").read_text()
    assert main([*command, "--overwrite"]) == 0
    assert {file: Path(name, file).read_text() for file in expected} == expected
    assert main(command) == 0


@pytest.mark.release
@pytest.mark.filterwarnings("ignore:the run in .* continues under other versions")
def test_a_run_keeps_its_letters_and_an_option_gives_them_to_a_new_one():
    def train(command):
        assert main(command.split()) == 0
        return "".join(recognizer.load(f"{command.split()[-1]}/{PACKED}").vocabulary.characters)

    new = speech_defaults.TRAIN.replace("--run runs/german-stopped", "{} --run runs/{}")
    earlier = train(speech_defaults.TRAIN)
    assert earlier.isascii()
    assert train(new.format("--data.language en", "english")) == earlier
    assert set("äöüß") <= set(train(new.format("", "german")))
