"""The upgrade steps for speech reproduce what release 0.10.0 gave under its defaults."""

import json
import shutil
from pathlib import Path

import pytest

from . import speech_defaults

UPGRADED = {
    "file": "transcribe --model english talks/agent-pass.flac",
    "beam": "transcribe --model english-transducer --beam 2 talks/agent-pass.flac",
    "tracks": "transcribe --model english --audio-stream 1 tracks.mkv",
}


@pytest.fixture(autouse=True)
def folder(unpack):
    unpack("speech-defaults-0.10.0", odd=False)
    speech_defaults.write_inputs()


@pytest.mark.slow
@pytest.mark.parametrize("name", UPGRADED)
def test_explicit_arguments_give_the_earlier_result(name):
    if name == "tracks" and not shutil.which("ffmpeg"):
        pytest.skip("needs ffmpeg")
    expected = json.loads(Path("expected.json").read_bytes())
    assert speech_defaults.run(UPGRADED[name]) == expected[name]
