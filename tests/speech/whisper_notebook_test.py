"""The notebook of Whisper runs as it stands.

By its name this file follows the tests of `whisper/`, so it finds the four bits that they have
made.  Without them the notebook makes its own.
"""

import shutil

import pytest

from gossamer.speech.whisper import quantized_weights

from ..notebooks_test import WHISPER, assert_runs

pytestmark = [pytest.mark.checkout, pytest.mark.slow]


@pytest.mark.usefixtures("whisper_tiny")
def test_notebook_runs(tmp_path, monkeypatch):
    # A copy, since the test of making four bits may yet come, and must find none.
    if (made := quantized_weights.cache_folder()).exists():
        shutil.copytree(made, tmp_path / "cache" / made.name)
    monkeypatch.setenv("GOSSAMER_CACHE", str(tmp_path / "cache"))
    assert_runs(WHISPER, tmp_path)
