"""The cache of quantized weights; where only its bookkeeping is tested, a stand-in quantizes."""

import concurrent.futures
import os
import shutil
import tempfile
import threading
from types import SimpleNamespace

import numpy as np
import pytest

from gossamer.core.files import locks
from gossamer.core.quantization.packed.network import PretrainedNetwork, Report
from gossamer.core.quantization.pretrained import version
from gossamer.core.quantization.pretrained.version import QUANTIZER_VERSION
from gossamer.speech.hub.whisper_files import open_checkpoint
from gossamer.speech.recognizers.whisper import quantized_weights
from gossamer.speech.recognizers.whisper.tokens import WhisperTokens

from ....held_results import holding
from . import miniatures


@pytest.fixture
def quantizer(tmp_path, monkeypatch):
    """Notes the names of the models that it quantizes, and waits for `may_end` each time."""
    state = SimpleNamespace(names=[], has_begun=threading.Event(), may_end=threading.Event())
    state.may_end.set()

    def quantize(checkpoint, *_, **__):
        state.names.append(checkpoint.name)
        state.has_begun.set()
        assert state.may_end.wait(300)
        report = Report({}, 8, 0, 0, 0.0, logits=False)
        return PretrainedNetwork(print, {"packed": np.zeros(10_000, np.uint8)}, report)

    monkeypatch.setattr(quantized_weights, "cache_dir", lambda: tmp_path / "cache")
    monkeypatch.setattr(quantized_weights, "_quantize", quantize)
    return state


def load(folder):
    return quantized_weights.load(open_checkpoint(folder), None, 4)


@pytest.mark.slow
def test_a_copy_shares_the_entry_and_another_quantizer_does_not(
    quantizer, miniature, tmp_path, monkeypatch
):
    load(miniature)
    load(shutil.copytree(miniature, tmp_path / "copy"))
    assert len(quantizer.names) == 1
    monkeypatch.setattr(version, "QUANTIZER_VERSION", QUANTIZER_VERSION + 1)
    load(miniature)
    monkeypatch.setattr(quantized_weights, "RECIPE_VERSION", quantized_weights.RECIPE_VERSION + 1)
    load(miniature)
    assert len(quantizer.names) == 3


@pytest.mark.release
def test_a_miniature_gets_the_codes_of_the_numbers_in_its_key(miniature, tmp_path, monkeypatch):
    monkeypatch.setattr(quantized_weights, "cache_dir", lambda: tmp_path)
    checkpoint = open_checkpoint(miniature)
    # Its spare bytes would give all matrices of a miniature 8 bits.
    params = quantized_weights.load(checkpoint, WhisperTokens(checkpoint), 4, lean=True)
    holding.check_weights(f"whisper-{QUANTIZER_VERSION}-{quantized_weights.RECIPE_VERSION}", params)
    (entry,) = tmp_path.glob("whisper/*")
    assert {path.name for path in entry.glob("[!.]*")} == {"4-bits-lean.safetensors", "origin.txt"}


@pytest.mark.slow
def test_of_two_first_calls_one_works_and_the_other_waits(quantizer, miniature, monkeypatch):
    quantizer.may_end.clear()
    monkeypatch.setattr(locks, "show", lambda *_, **__: quantizer.may_end.set())  # "Waiting ..."
    with concurrent.futures.ThreadPoolExecutor() as pool:
        first = pool.submit(load, miniature)
        assert quantizer.has_begun.wait(300)
        second = pool.submit(load, miniature)
        try:
            assert [*second.result(timeout=60), *first.result()] == ["packed", "packed"]
        finally:
            quantizer.may_end.set()
    assert len(quantizer.names) == 1


@pytest.mark.slow
def test_the_model_that_was_unused_for_longest_makes_room(quantizer, tmp_path, monkeypatch):
    monkeypatch.setenv("GOSSAMER_CACHE_GB", "2.9e-5")  # two models
    a, b, c = (miniatures.write(tmp_path / str(size), hidden=size) for size in (8, 16, 24))
    for folder in (a, b, a, c, a, b):
        load(folder)
        for entry in tmp_path.glob("cache/whisper/*"):  # time passes, whatever the clock's ticks
            os.utime(entry, (0, entry.stat().st_mtime - 10))
    assert quantizer.names == [str(folder) for folder in (a, b, c, b)]


def test_a_folder_that_cannot_be_written_is_refused_before_the_work(
    quantizer, miniature, monkeypatch
):
    def refuse(**_):
        raise PermissionError(13, "Permission denied")

    monkeypatch.setattr(tempfile, "TemporaryFile", refuse)  # root may write anywhere
    with pytest.raises(PermissionError, match="cache/whisper/"):
        load(miniature)
    assert not quantizer.names
