"""Exports are entries of the cache. `onnx_export_test` runs PyTorch; here a stand-in does."""

import stat
import subprocess
from pathlib import Path

import numpy as np
import pytest
import safetensors.numpy

from gossamer.core.files import cache_entries, cache_kinds
from gossamer.core.models import model_files, onnx_files


@pytest.fixture
def cache(tmp_path, monkeypatch):
    monkeypatch.setenv("GOSSAMER_CACHE", str(tmp_path / "cache"))
    return tmp_path / "cache"


@pytest.fixture
def model(tmp_path):
    folder = tmp_path / "model"
    folder.mkdir()
    (folder / "config.json").write_text("{}")
    safetensors.numpy.save_file({"weight": np.ones(2)}, folder / "model.safetensors")
    return model_files.open_model(str(folder))


def replace_pytorch(monkeypatch, status):
    def run(command, **_):
        Path(command[-1], "model.onnx").write_text("graph")
        return subprocess.CompletedProcess(command, status, stderr="unknown operator")

    monkeypatch.setattr(onnx_files, "_find_missing", lambda _: [])
    monkeypatch.setattr(subprocess, "run", run)


def test_an_export_is_private_and_can_be_listed_and_removed(cache, model, monkeypatch):
    replace_pytorch(monkeypatch, status=0)
    folder = onnx_files.export_once(model, "AutoModel")
    assert (folder / "model.onnx").read_text() == "graph"
    assert stat.S_IMODE(folder.stat().st_mode) == 0o700

    (entry,) = cache_entries.list_entries(cache)
    assert (entry.path, entry.kind, entry.origin) == (folder, cache_kinds.EXPORTS, model.name)
    cache_entries.remove(folder, entry.kind)
    assert not folder.exists()


def test_a_failed_export_leaves_nothing(cache, model, monkeypatch):
    replace_pytorch(monkeypatch, status=1)
    with pytest.raises(ValueError, match="cannot export it: unknown operator"):
        onnx_files.export_once(model, "AutoModel")
    assert not [path for path in (cache / "onnx").iterdir() if path.is_dir()]
