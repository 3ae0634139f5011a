"""The way from PyTorch: a repository with only pytorch_model.bin, against transformers itself."""

import importlib.util
import os
import subprocess
import sys

import jax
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

    (entry,) = cache_entries.list_entries(caching.cache_dir())
    assert (entry.path, entry.kind, entry.origin) == (folder, cache_kinds.EXPORTS, "lab/old")
    cache_entries.remove(folder, entry.kind)
    assert not folder.exists()


# Miniatures of the heads that need more than their first output, each with its inputs and logits.
WRITE_HEAD = """
import sys, numpy as np, tokenizers, torch, transformers as t
torch.manual_seed(0)
ids = torch.tensor([[0, 5, 4, 2, 2, 6, 8, 2], [0, 7, 2, 2, 5, 2, 1, 1]])
inputs = {"input_ids": ids, "attention_mask": (ids != 1).long()}
words = tokenizers.Tokenizer(tokenizers.models.WordLevel({"a": 0, "<pad>": 1}, "a"))
words.pre_tokenizer = tokenizers.pre_tokenizers.Whitespace()
processor = t.PreTrainedTokenizerFast(tokenizer_object=words, pad_token="<pad>")
if sys.argv[1] == "SequenceClassification":
    sizes = {"layers": 1, "ffn_dim": 16, "attention_heads": 2}
    sizes = {f"{part}_{key}": x for part in ("encoder", "decoder") for key, x in sizes.items()}
    config = t.BartConfig(vocab_size=9, d_model=16, init_std=0.3, **sizes)
elif sys.argv[1] == "QuestionAnswering":
    config = t.DistilBertConfig(vocab_size=9, dim=16, n_layers=1, n_heads=2, initializer_range=0.3)
else:
    config = t.Wav2Vec2Config(
        hidden_size=16, num_hidden_layers=1, num_attention_heads=2, intermediate_size=16,
        conv_dim=[8] * 7, num_conv_pos_embeddings=4, num_conv_pos_embedding_groups=2,
    )
    inputs, processor = {"input_values": torch.randn(3, 4000)}, t.Wav2Vec2FeatureExtractor()
model = getattr(t, "AutoModelFor" + sys.argv[1]).from_config(config).eval()
model.save_pretrained("model"), processor.save_pretrained("model")
np.savez("inputs.npz", **inputs)
np.savez("logits.npz", **{k: x.detach() for k, x in model(**inputs).items() if "logits" in k})
"""


@pytest.mark.slow
@pytest.mark.parametrize("task", ["SequenceClassification", "QuestionAnswering", "CTC"])
def test_barts_classifier_spans_and_ctc_give_the_logits_of_transformers(
    task, tmp_path, monkeypatch
):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("GOSSAMER_CACHE", str(tmp_path / "cache"))
    subprocess.run([sys.executable, "-c", WRITE_HEAD, task], check=True)
    folder = onnx_files.export_once(model_files.open_model("model"), f"AutoModelFor{task}")
    apply, params = gossamer.from_onnx(folder / "model.onnx")
    with np.load("inputs.npz") as inputs, np.load("logits.npz") as expected:
        found = jax.jit(apply)(params, dict(inputs))
        for name, logits in expected.items():  # sums of float32 in another order
            np.testing.assert_allclose(
                found if name == "logits" else found[name], logits, atol=1e-4
            )
