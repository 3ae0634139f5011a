"""What is looked up by name and is not there is told with the remedy."""

import pytest

from gossamer.speech.recognizers.transducer import recognizer_folder


def test_what_is_no_recognizer_is_told_in_one_line(tmp_path):
    missing = r"^nowhere: there is no such folder or file, .*, prompts, more\); `gossamer train"
    with pytest.raises(ValueError, match=missing):
        recognizer_folder.find_recognizer("nowhere", others=["more"])
    with pytest.raises(ValueError, match=r"^hybrid: a hybrid, where a transducer is needed"):
        recognizer_folder.find_recognizer("hybrid")
    with pytest.raises(ValueError, match=r"nowhere: there is no such folder; `gossamer train"):
        recognizer_folder.read_run(tmp_path / "nowhere")
    (tmp_path / "config.json").write_text("{}")  # of a run of another kind, or that has not ended
    with pytest.raises(ValueError, match=r"no recognizer\.safetensors there; the training command"):
        recognizer_folder.find_recognizer(str(tmp_path))
