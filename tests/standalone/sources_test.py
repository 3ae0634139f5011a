"""A model's folder gives the network that its settings and its checkpoint describe, or an error."""

import json

import numpy as np
import onnx
import pytest
import safetensors.numpy
import tokenizers

from gossamer.core.models import onnx_files
from gossamer.standalone._sources import open_source

from .. import onnx_models
from ..onnx_models import write_json


@pytest.fixture
def exported(tmp_path, monkeypatch):
    """The folder of an encoder, which stands in for PyTorch's export."""
    folder = onnx_models.write_text_model(tmp_path / "export")
    (folder / "onnx/model.onnx").rename(folder / "model.onnx")
    write_json(folder, "labels.json", {})
    monkeypatch.setattr(onnx_files, "export_once", lambda *_: folder)
    monkeypatch.setattr(onnx_files, "_find_missing", lambda _: [])
    return folder


def save_checkpoint(folder, **changes):
    """The graph's weights as PyTorch has them: transposed, renamed, and with an unused pooler."""
    tensors = onnx.load(folder / "onnx/model.onnx").graph.initializer
    weights = {x.name: onnx.numpy_helper.to_array(x) for x in tensors}
    weights |= {name: change(weights[name]) for name, change in changes.items()}
    weights["pooler"] = np.eye(64, dtype="f4")
    saved = {f"bert.{name}": x.T.copy() for name, x in weights.items()}
    safetensors.numpy.save_file(saved, folder / "model.safetensors")


def test_a_graph_counts_only_with_the_weights_of_its_checkpoint(
    exported, tmp_path, monkeypatch, capsys
):
    folder = onnx_models.write_text_model(tmp_path / "model")
    save_checkpoint(folder)
    assert open_source(str(folder)).path == folder / "onnx/model.onnx"

    save_checkpoint(folder, values=lambda x: x[:, ::-1])
    source = open_source(str(folder))
    assert (source.path, source.is_export) == (exported / "model.onnx", True)
    assert "the checkpoint is taken" in capsys.readouterr().err

    monkeypatch.setattr(onnx_files, "_find_missing", lambda _: ["torch"])
    with pytest.raises(ValueError, match=r"model\.onnx has other weights than the checkpoint"):
        open_source(str(folder))


def test_training_of_the_biases_alone_outdates_a_graph(exported, tmp_path):
    folder = onnx_models.write_text_model(tmp_path / "model")
    onnx_models.write_perceptron(folder / "onnx/model.onnx")
    save_checkpoint(folder, bias=lambda x: x + 1e-3)
    assert open_source(str(folder)).is_export


def test_the_logits_of_a_masked_model_are_no_embeddings(exported, tmp_path):
    folder = onnx_models.write_text_model(tmp_path / "model", "tokens")
    write_json(folder, "config.json", {"architectures": ["BertForMaskedLM"], "vocab_size": 256})
    with pytest.raises(ValueError, match="it returns logits, not the last_hidden_state"):
        open_source(str(folder))
    save_checkpoint(folder)
    assert open_source(str(folder)).head.output == "last_hidden_state"


def test_the_states_of_a_classifier_are_no_logits(tmp_path):
    folder = onnx_models.write_text_model(tmp_path / "model", "tokens")
    onnx_models.write_encoder(folder / "onnx/model.onnx")
    with pytest.raises(ValueError, match="it returns last_hidden_state, not the logits"):
        open_source(str(folder))


def test_a_default_prompt_and_lower_case_are_obeyed(tmp_path):
    folder = onnx_models.write_text_model(tmp_path / "model")
    (expected,) = open_source(str(folder)).reader.encode(["w7 w3 w4"])
    prompts = {"prompts": {"query": "W7 ", "document": "w8 "}, "default_prompt_name": "query"}
    write_json(folder, "config_sentence_transformers.json", prompts)
    write_json(folder, "sentence_bert_config.json", {"do_lower_case": True})
    assert open_source(str(folder)).reader.encode(["W3 w4"])[0].ids == expected.ids

    write_json(folder, "modules.json", [{"type": "models.Pooling", "path": "pool"}])
    pooling = {"pooling_mode_mean_tokens": True, "include_prompt": False}
    write_json(folder, "pool/config.json", pooling)
    with pytest.raises(ValueError, match="need a pooling without the prompt"):
        open_source(str(folder))


@pytest.mark.parametrize(
    ("own_side", "side", "first"),
    [("right", "left", "w62"), ("left", None, "w62"), ("left", "right", "w0")],
)
def test_a_long_text_is_cut_on_the_side_that_its_tokenizer_names(own_side, side, first, tmp_path):
    folder = onnx_models.write_text_model(tmp_path / "model")
    tokenizer = tokenizers.Tokenizer.from_file(str(folder / "tokenizer.json"))
    tokenizer.enable_truncation(128, direction=own_side)
    tokenizer.save(str(folder / "tokenizer.json"))
    write_json(folder, "tokenizer_config.json", {"truncation_side": side})
    (encoding,) = open_source(str(folder)).reader.encode([" ".join(onnx_models.WORDS[:100])])
    assert (len(encoding), encoding.tokens[1]) == (40, first)


def test_the_settings_of_a_tokenizer_overrule_the_case_of_its_normalizer(tmp_path):
    folder = onnx_models.write_text_model(tmp_path / "model")
    tokenizer = tokenizers.Tokenizer.from_file(str(folder / "tokenizer.json"))
    tokenizer.normalizer = tokenizers.normalizers.BertNormalizer(lowercase=False)
    write_json(folder, "tokenizer.json", json.loads(tokenizer.to_str()))
    write_json(folder, "tokenizer_config.json", {"do_lower_case": True})
    assert open_source(str(folder)).reader.encode(["W3"])[0].tokens[1] == "w3"
