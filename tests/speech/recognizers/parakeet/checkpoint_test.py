import json
import shutil

import pytest

from gossamer.speech.recognizers.parakeet.checkpoint import open_checkpoint


def test_labels_count_from_the_blank_and_spell_the_text_as_it_is_written(parakeets):
    tokens = open_checkpoint(parakeets["tdt"]).tokens
    labels = tokens.encode("Ten red \u732b hens, 2?")
    assert tokens.pieces[:3] == ("<blank>", "<unk>", "\u2581")
    assert [tokens.pieces[label] for label in labels[:2]] == ["\u2581T", "en"]
    assert tokens.vocabulary.decode([0, 1, *labels]) == "Ten red hens, 2?"


@pytest.mark.slow
@pytest.mark.parametrize(
    ("file", "change", "message"),
    [
        ("config.json", {"model_type": "parakeet_ctc"}, "not a Parakeet transducer"),
        ("config.json", {"hidden_act": "tanh"}, "`hidden_act` is relu; got 'tanh'"),
        ("config.json", {"encoder_config": {}}, "config.json is incomplete"),
        ("config.json", {"durations": [0, 1]}, "weights are not those of its config.json"),
        ("processor_config.json", {"feature_extractor": {"hop_length": 80}}, "`hop_length` is 160"),
        ("tokenizer.json", None, "has no tokenizer.json"),
    ],
)
def test_another_model_is_refused(parakeets, tmp_path, file, change, message):
    path = shutil.copytree(parakeets["tdt"], tmp_path / "model") / file
    if change is None:
        path.unlink()
    else:
        path.write_text(
            json.dumps((json.loads(path.read_text()) if path.exists() else {}) | change)
        )
    with pytest.raises(ValueError, match=message):
        open_checkpoint(path.parent).load_params()


@pytest.mark.slow
def test_offline_the_files_for_transformers_are_those_of_the_cache(
    parakeets, mock_hub, monkeypatch
):
    files = {path.name: path.read_bytes() for path in parakeets["tdt"].iterdir()}
    mock_hub.publish("lab/bird", "a" * 40, files | {"tokenizer_config.json": b"{}"})
    checkpoint = open_checkpoint("lab/bird")
    with monkeypatch.context() as patch:
        patch.setattr("huggingface_hub.constants.HF_HUB_OFFLINE", True)
        with pytest.warns(UserWarning, match=r"could not download .*tokenizer_config"):
            assert [path.name for path in checkpoint.find_processor()] == ["tokenizer.json"]
    assert checkpoint.find_processor()[-1].name == "tokenizer_config.json"
