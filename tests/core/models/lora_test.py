"""Adapters against the logits that PEFT 0.22 with transformers 5.27 gave for the same folders."""

import numpy as np
import pytest

from gossamer.cli.main import main
from gossamer.language.hub import bert
from gossamer.speech.corpora.corpus import PROMPTS
from gossamer.speech.hub.whisper_files import open_checkpoint

from ...language.hub import checkpoints
from ...speech.recognizers.whisper import miniatures
from . import adapters

QUERY, OUTPUT = "bert.encoder.layer.0.attention.self.query", "bert.encoder.layer.1.output.dense"
TABLE = "bert.embeddings.word_embeddings"
HEAD = {"classifier.weight": (3, checkpoints.SIZE), "classifier.bias": (3,)}


@pytest.fixture(scope="module")
def base(tmp_path_factory):
    return checkpoints.write(tmp_path_factory.mktemp("lora") / "base", classes=("no", "yes"))


@pytest.mark.release
@pytest.mark.parametrize(
    ("layers", "options", "logits"),
    [
        ([QUERY, OUTPUT, TABLE], {}, [-1.650355, -1.32033]),
        ([QUERY, OUTPUT, TABLE], {"use_dora": True}, [-1.164723, -1.000118]),
        (
            [QUERY, OUTPUT],
            {"use_rslora": True, "alpha_pattern": {"query": 11}},
            [-1.147092, -2.003351],
        ),
        ([QUERY, OUTPUT], {"lora_bias": True}, [-1.630877, -1.308766]),
        (
            [QUERY],
            {"task_type": "SEQ_CLS", "modules_to_save": ["classifier"], "saved": HEAD},
            [0.756533, 0.91669, 0.383153],
        ),
    ],
)
def test_logits_are_those_of_peft(base, tmp_path, layers, options, logits):
    model = bert.load(adapters.write(tmp_path / "adapter", base, layers, **options))
    np.testing.assert_allclose(bert.logits(model, ["The soups was awful."]), [logits], atol=2e-5)


@pytest.mark.release
def test_an_adapter_of_whisper_changes_its_layers_and_transcribes(tmp_path, monkeypatch):
    monkeypatch.setenv("GOSSAMER_CACHE", str(tmp_path / "cache"))
    base, layers = miniatures.write(tmp_path / "base"), ("encoder.conv1", "decoder.layers.0.fc1")
    adapter = adapters.write(tmp_path / "adapter", base, [f"model.{name}" for name in layers])
    plain, adapted = (open_checkpoint(folder).load_params() for folder in (base, adapter))
    changes = {name: (adapted[name] - x).reshape(len(x), -1) for name, x in plain.items()}
    ranks = {name: np.linalg.matrix_rank(x, tol=1e-4) for name, x in changes.items() if x.any()}
    assert ranks == {f"{name}.weight": 2 for name in layers}
    command = ["transcribe", "--model", str(adapter), "--bits=32", "--language=de"]
    assert main([*command, str(PROMPTS / "vm-goodbye.flac")]) == 0


@pytest.mark.slow
@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"peft_type": "IA3"}, "the `peft_type` 'IA3', and only LoRA and DoRA are read; merge it"),
        ({"init_lora_weights": "pissa"}, "the `init_lora_weights` 'pissa'"),
        ({"base_model_name_or_path": None}, "names no base"),
        ({"base_model_name_or_path": "/moved/base"}, "is an adapter, whose base .* no such folder"),
        ({"saved": {"other.lora_A.weight": (2, 3)}}, "its layer other does not fit the base"),
    ],
)
def test_what_cannot_be_merged_is_refused(base, tmp_path, options, message):
    with pytest.raises(ValueError, match=message):
        bert.load(adapters.write(tmp_path / "adapter", base, [QUERY], **options))
