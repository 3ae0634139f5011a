"""The way from PyTorch: a repository with only pytorch_model.bin, against transformers itself."""

import importlib.util
import os
import subprocess
import sys

import numpy as np
import pytest

import gossamer
from gossamer.core.files import cache_entries, cache_kinds, caching
from gossamer.core.guards import outside
from gossamer.core.models import model_files, onnx_files

pytestmark = [
    pytest.mark.release,
    pytest.mark.skipif(not importlib.util.find_spec("torch"), reason="needs the extra `torch`"),
]

# In a process of its own, since PyTorch would stay in the memory of this one.
WRITE_MODEL = """
import numpy as np, torch, transformers
torch.manual_seed(0)
sizes = dict(hidden_size=32, intermediate_size=32, num_hidden_layers=1, num_attention_heads=2)
config = transformers.ViTConfig(image_size=8, patch_size=4, initializer_range=0.3, **sizes)
model, images = transformers.ViTForImageClassification(config).eval(), torch.randn(3, 3, 8, 8)
config.to_json_file("config.json")
torch.save(model.state_dict(), "pytorch_model.bin")
np.savez("expected.npz", images=images, logits=model(images).logits.detach())
"""
# The function by which transformers would ask for a conversion only leaves a file.
STAND_IN = """
import pathlib, runpy, transformers.modeling_utils as loading
loading.auto_conversion = lambda *_, **__: pathlib.Path("conversion-asked").touch()
runpy.run_module("gossamer.core.models._onnx_export", run_name="__main__")
"""


@pytest.mark.parametrize(("switch", "asks"), [("", False), ("0", True)])
def test_an_export_gives_the_logits_and_asks_for_no_conversion(
    switch, asks, mock_hub, tmp_path, monkeypatch
):
    monkeypatch.chdir(tmp_path)
    subprocess.run([sys.executable, "-c", WRITE_MODEL], check=True)
    files = {name: (tmp_path / name).read_bytes() for name in ("config.json", "pytorch_model.bin")}
    mock_hub.publish("lab/old", "a" * 40, files)

    run = subprocess.run
    variables = {name: value for name, value in os.environ.items() if name not in outside.SWITCHES}
    variables["HF_ENDPOINT"] = f"http://127.0.0.1:{mock_hub.server_port}"
    variables |= {"HF_HOME": str(tmp_path / "home"), "DISABLE_SAFETENSORS_CONVERSION": switch}

    def run_with_stand_in(command, **options):
        arguments = command[command.index("-m") + 2 :]
        return run([sys.executable, "-c", STAND_IN, *arguments], env=variables, **options)

    monkeypatch.setattr(subprocess, "run", run_with_stand_in)
    monkeypatch.setenv("GOSSAMER_CACHE", str(tmp_path / "cache"))
    model = model_files.open_model("lab/old")
    folder = onnx_files.export_once(model, "AutoModelForImageClassification", (8, 8))
    assert (tmp_path / "conversion-asked").exists() == asks

    apply, params = gossamer.from_onnx(folder / "model.onnx")
    with np.load("expected.npz") as expected:  # sums of float32 through a layer, in another order
        np.testing.assert_allclose(apply(params, expected["images"]), expected["logits"], atol=1e-4)

    (folder / cache_entries.MARK).unlink()  # as release 0.4.0 left it
    (entry,) = cache_entries.list_entries(caching.cache_dir())
    assert (entry.path, entry.kind, entry.origin) == (folder, cache_kinds.EXPORTS, "lab/old")
    cache_entries.remove(folder, entry.kind)
    assert not folder.exists()
