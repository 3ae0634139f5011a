"""Downloads from a stand-in for the hub on this machine."""

import hashlib
import subprocess
import sys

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


def test_offline_mode_is_named_in_one_line(tmp_path, monkeypatch):
    monkeypatch.setattr(constants, "HF_HUB_CACHE", str(tmp_path))
    monkeypatch.setattr(constants, "HF_HUB_OFFLINE", True)
    with pytest.raises(ValueError, match=r"^config\.json of a/b .*unset HF_HUB_OFFLINE [^\n]*$"):
        hub.download("a/b", "config.json")


@pytest.mark.slow
@pytest.mark.parametrize(
    ("status", "message"),
    [
        (403, r"denies access \(403: its reason\); log in"),
        (429, r"limits your requests \(429: its reason\); wait"),
        (503, r"has a fault \(503: its reason\); try again"),
    ],
)
def test_a_refusal_is_named_with_its_remedy(mock_hub, monkeypatch, status, message):
    monkeypatch.setattr("time.sleep", lambda _: None)  # between the client's retries
    with pytest.raises(ValueError, match=message):
        hub.download(f"a/status-{status}", "config.json")


@pytest.mark.slow
def test_a_lost_connection_is_named(mock_hub, monkeypatch):
    monkeypatch.setattr("time.sleep", lambda _: None)
    monkeypatch.setattr(mock_hub, "verify_request", lambda *_: False)  # it hangs up at once
    with pytest.raises(ValueError, match=r"out of reach \(.+\); check the connection"):
        hub.download("a/b", "config.json")


@pytest.mark.slow
def test_the_digest_of_a_large_file_is_known_without_reading_it(mock_hub, monkeypatch):
    mock_hub.transfer_by_xet(monkeypatch)
    mock_hub.publish("a/b", NEWER, {"weights": b"large"})
    assert hub.known_sha256(hub.download("a/b", "weights")) == hashlib.sha256(b"large").hexdigest()


@pytest.mark.slow
def test_the_cache_folder_can_be_the_first_call(tmp_path, monkeypatch):
    monkeypatch.setenv("HF_HUB_CACHE", str(tmp_path))
    code = "from gossamer.core.models import hub; print(hub.cache_folder())"
    printed = subprocess.check_output([sys.executable, "-c", code], text=True, timeout=120)
    assert printed.strip() == str(tmp_path)
