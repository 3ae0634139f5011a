"""The command line that travels with an export."""

from pathlib import Path

import pytest
import soundfile

from gossamer.speech.pipeline.main import main
from gossamer.speech.recognizers.deployment.export import export
from gossamer.speech.runtime.transcriber.transcriber import Transcriber


@pytest.mark.slow
def test_an_export_writes_all_formats(make_recognizer, noise, tmp_path, capsys):
    export(make_recognizer(), tmp_path / "exported")
    (tmp_path / "calls").mkdir()
    soundfile.write(tmp_path / "calls" / "noise.wav", noise(15.0), 8000)
    transcriber = Transcriber(tmp_path / "exported")
    (whole,) = transcriber.transcribe(soundfile.read(tmp_path / "calls" / "noise.wav")[0])
    assert whole.text
    assert (
        main(tmp_path / "exported", [str(tmp_path / "calls"), "--format", "ctm", "--no-vad"]) == 0
    )
    words = [line.split() for line in capsys.readouterr().out.splitlines()]
    assert " ".join(word for _, _, _, _, word, _ in words) == whole.text
    assert {tuple(word[:2]) for word in words} == {("noise", "1")}
    assert all(0 <= float(confidence) <= 1 for *_, confidence in words)
    assert main(tmp_path / "exported", [str(tmp_path / "calls"), "--format", "srt"]) == 2
    assert "add `--output FOLDER`" in capsys.readouterr().err
    with pytest.raises(SystemExit):
        main(Path("exported"), ["a.wav", "--format", "docx"])
