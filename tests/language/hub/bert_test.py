"""Classifiers of the hub against the logits that transformers 5.27 gave for the same folders."""

import json

import jax
import numpy as np
import pytest
import safetensors.numpy

from gossamer.language.explanation import spans
from gossamer.language.hub import bert, text_packing

from . import checkpoints

TEXTS = [
    "The soups was awful.",
    "the car was red [SEP] the view was superb, Über",
    "old " * 150 + "[SEP] " + "new " * 90 + "car",  # which is truncated
]
LOGITS = {
    "bert": [[-1.540036, -1.190663], [-1.153535, -0.689982], [-0.691489, -1.863312]],
    "distilbert": [[-4.129849, 1.090292], [-3.953346, 0.094454], [-5.317664, 1.170033]],
    "roberta": [[1.614839, 0.534659], [1.746065, 0.498236], [1.726382, 0.261299]],
    "xlm-roberta": [[1.988968, 0.898789], [1.701333, 0.909333], [1.400249, 0.37612]],
}
ROUNDING = 2e-5  # of float32 through a dozen layers, in another order of the sums


@pytest.mark.sampled(0, 1)
@pytest.mark.parametrize("kind", LOGITS)
def test_logits_are_those_of_transformers_and_so_are_the_written_tensors(kind, tmp_path):
    folder = checkpoints.write(tmp_path / "model", kind, classes=("no", "yes"))
    model = bert.load(folder)
    assert model.classes == ("no", "yes")
    np.testing.assert_allclose(bert.logits(model, TEXTS), LOGITS[kind], atol=ROUNDING)
    bert.write_folder(tmp_path, model)
    given, written = (
        safetensors.numpy.load_file(x / "model.safetensors") for x in (folder, tmp_path)
    )
    assert jax.tree.map(np.shape, given) == jax.tree.map(np.shape, written)
    np.testing.assert_allclose(bert.logits(bert.load(tmp_path), TEXTS), LOGITS[kind], atol=ROUNDING)


@pytest.mark.release
def test_a_classifier_of_the_hub(needs_hub):
    with needs_hub():
        model = bert.load("distilbert/distilbert-base-uncased-finetuned-sst-2-english")
    found = bert.logits(model, ["A dull film.", "Naïve, 日本 [SEP] but moving!"])
    np.testing.assert_allclose(found, [[4.775209, -3.842094], [-2.241424, 2.299492]], atol=ROUNDING)


@pytest.mark.slow
@pytest.mark.parametrize("kind", LOGITS)
def test_spans_are_whole_words_of_one_text_of_a_pair(kind, tmp_path):
    tokenizer = bert.load(checkpoints.write(tmp_path / "model", kind, layers=1)).tokenizer
    text = "red  soups [SEP] was old\udcff"
    encoded = tokenizer.encode(text[:-1])
    found = [
        text[slice(*spans.characters(encoded, x))] for x in spans.enumerate_spans(text, encoded)
    ]
    assert found == ["red", "red  soups", "soups", "was", "was old", "old"]
    np.testing.assert_array_equal(tokenizer.encode(text).ids, *tokenizer.encode_ids([text]))


@pytest.mark.slow
def test_packing_keeps_every_text_and_wastes_little(tmp_path):
    tokenizer = bert.load(checkpoints.write(tmp_path / "model", layers=1)).tokenizer
    lengths = [300, 129, *np.random.default_rng(0).integers(3, 60, 300)]
    texts = [np.full(length, 10 + number) for number, length in enumerate(lengths)]
    batches = list(text_packing.pack(tokenizer, texts))
    assert sorted(number for x in batches for number in x.texts) == list(range(len(texts)))
    for batch in batches:
        for number, place in zip(batch.texts, batch.places, strict=True):
            np.testing.assert_array_equal(batch.rows["ids"].ravel()[place], texts[number])
    assert {x.rows["ids"].shape for x in batches} <= {(1, 512), (4, 128), (1, 128)}
    assert len(batches) <= sum(lengths) // 512 + 2


@pytest.mark.slow
def test_camembert_is_roberta_under_another_name(tmp_path):
    options = {"classes": ("no", "yes"), "model_type": "camembert"}
    model = bert.load(checkpoints.write(tmp_path / "model", "xlm-roberta", **options))
    np.testing.assert_allclose(bert.logits(model, TEXTS), LOGITS["xlm-roberta"], atol=ROUNDING)


@pytest.mark.slow
def test_an_encoder_of_an_early_release_gets_a_new_head(tmp_path, key):
    folder = checkpoints.write(tmp_path / "model", layers=1, architectures=["BertModel"])
    tensors = safetensors.numpy.load_file(folder / "model.safetensors")
    early = {
        name.removeprefix("bert.").replace("Norm.weight", "Norm.gamma"): x.astype(np.float16)
        for name, x in tensors.items()
    }
    safetensors.numpy.save_file(early, folder / "model.safetensors")
    params = bert.with_new_head(str(folder), "vwxyz", key).params
    assert params["head"]["kernel"].shape == (checkpoints.SIZE, 5)
    np.testing.assert_array_equal(params["pooler"]["kernel"].T, early["pooler.dense.weight"])
    np.testing.assert_array_equal(
        params["encoder"]["norm"]["scale"], early["embeddings.LayerNorm.gamma"]
    )


@pytest.mark.slow
@pytest.mark.parametrize(
    ("changes", "message"),
    [
        ({"model_type": "deberta-v2"}, r"'deberta-v2'.*`gossamer\.core\.attribution`"),
        ({"hidden_act": "relu"}, "`hidden_act` is 'relu'"),
        ({"position_embedding_type": "relative_key"}, "'relative_key'"),
        ({"architectures": ["BertForTokenClassification"]}, "no classifier of texts.*--model"),
        ({"num_hidden_layers": 2}, r"has no tensor bert\.encoder\.layer\.1"),
        ({"id2label": {"0": "a", "1": "b"}}, "classifier.bias does not fit"),
        ({"hidden_size": None}, "lacks a positive `hidden_size`"),
    ],
)
def test_other_networks_are_refused_by_name(changes, message, tmp_path):
    folder = checkpoints.write(tmp_path / "model", layers=1)
    config = json.loads((folder / "config.json").read_text())
    (folder / "config.json").write_text(json.dumps(config | changes))
    with pytest.raises(ValueError, match=message):
        bert.load(folder)


@pytest.mark.slow
@pytest.mark.parametrize("name", ["config.json", "model.safetensors", "vocab.txt"])
def test_a_missing_file_is_named_with_the_remedy(name, tmp_path):
    (checkpoints.write(tmp_path / "model", layers=1) / name).unlink()
    with pytest.raises(ValueError, match=r"has no \w+\.\w+; .*save_pretrained"):
        bert.load(tmp_path / "model")
