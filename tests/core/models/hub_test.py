"""Downloads from a stand-in for the hub on this machine."""

import pytest
from huggingface_hub import constants

from gossamer.core.models import hub

MINILM = "sentence-transformers/all-MiniLM-L6-v2"
PINNED, NEWER = hub.REVISIONS[MINILM], "1" * 40


@pytest.mark.slow
def test_our_models_stay_at_their_revision_and_open_without_a_connection(mock_hub):
    mock_hub.publish(MINILM, PINNED, {"vocab.txt": b"pinned"})
    mock_hub.publish(MINILM, NEWER, {"vocab.txt": b"newer"})
    assert hub.download(MINILM, "vocab.txt").read_text() == "pinned"
    mock_hub.requests.clear()
    assert hub.download(MINILM, "vocab.txt").read_text() == "pinned"
    assert not mock_hub.requests
    assert hub.download(MINILM, "vocab.txt", revision="main").read_text() == "newer"


@pytest.mark.slow
def test_a_mirror_need_not_say_what_is_missing(mock_hub):
    mock_hub.publish(MINILM, PINNED, {})
    mock_hub.is_mirror = True
    assert hub.find_file(MINILM, "missing.json") is None


def test_a_hub_that_cannot_be_reached_gives_one_line(tmp_path, monkeypatch):
    monkeypatch.setattr(constants, "HF_HUB_CACHE", str(tmp_path))
    monkeypatch.setattr(constants, "HF_HUB_OFFLINE", True)
    with pytest.raises(
        ValueError, match=r"^config\.json of a/b .*check name and connection\. [^\n]*$"
    ):
        hub.download("a/b", "config.json")
