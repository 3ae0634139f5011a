"""The notebook of Whisper runs as it stands, with the four bits that the tests have made."""

import shutil

import pytest

from gossamer.speech.recognizers.whisper import quantized_weights

from ..notebooks_test import WHISPER, assert_runs

pytestmark = [pytest.mark.checkout, pytest.mark.slow]


@pytest.mark.release
@pytest.mark.usefixtures("whisper_first_call")
def test_notebook_runs(tmp_path, monkeypatch):
    shutil.copytree(quantized_weights.cache_dir(), tmp_path / "cache")
    monkeypatch.setenv("GOSSAMER_CACHE", str(tmp_path / "cache"))
    assert_runs(WHISPER, tmp_path)
