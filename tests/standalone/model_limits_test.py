"""What a file that runs by itself refuses: wrong indices, NaN, and a huge description."""

import dataclasses
import zlib

import numpy as np
import pytest

import gossamer
from gossamer.core.quantization.packed.network import describe
from gossamer.standalone._sources import open_source
from gossamer.standalone.model import StandaloneModel

from .. import onnx_models


@pytest.mark.release
def test_tokens_beyond_the_table_are_refused_by_name(tmp_path):
    apply, params = gossamer.from_onnx(onnx_models.write_encoder(tmp_path / "model.onnx"))
    batch = {"input_ids": np.arange(240, 256).reshape(2, 8), "attention_mask": np.ones((2, 8), int)}
    options = {"logits": False, "mixed": False, "compare": False, "show_progress": False}
    small = gossamer.quantize_pretrained(apply, params, [batch, batch], **options)
    StandaloneModel(apply, small.params, small.report).save(tmp_path / "small.safetensors")
    model = gossamer.load_pretrained(tmp_path / "small.safetensors")
    assert np.isfinite(model(batch)).all()
    for token in 256, 2**32 + 255:
        batch["input_ids"][0, 0] = token
        with pytest.raises(ValueError, match=f"`input_ids` must index .* 256 rows, got {token};"):
            model(batch)


@pytest.fixture
def counts_from_two(tmp_path, monkeypatch):
    """A classifier in float that numbers its 40 positions as RoBERTa does."""
    monkeypatch.setenv("GOSSAMER_CACHE", str(tmp_path / "cache"))
    folder, b = onnx_models.write_text_model(tmp_path / "model", "text"), onnx_models.Builder()
    places = b.Add(b.Mul(b.CumSum("attention_mask", 1), "attention_mask"), 1)
    words = b.Gather(b.weight("words", 256, 3), "input_ids")
    x = b.Add(words, b.Gather(b.weight("positions", 40, 3), places))
    b.ReduceSum(x, [1], keepdims=0, name="logits")
    tokens = onnx_models.TensorProto.INT64, ["batch", "length"]
    b.save(folder / "onnx/model.onnx", {"input_ids": tokens, "attention_mask": tokens}, ["logits"])
    _, (apply, params), reader, head, _ = open_source(str(folder))
    return StandaloneModel(apply, params, describe(apply, params).report, reader, head)


@pytest.mark.release
def test_texts_are_cut_to_the_positions_that_can_be_used(counts_from_two, tmp_path, monkeypatch):
    model, texts = counts_from_two, ["w7 " * 99]
    words, positions = model.params["words"], model.params["positions"]
    expected = [words[[1, *[11] * 36, 2]].sum(0) + positions[2:].sum(0)]
    np.testing.assert_allclose(model(texts), expected, atol=1e-5)  # a sum of 76 terms

    monkeypatch.setattr(f"{StandaloneModel.__module__}.FORMAT", "gossamer-standalone-2")
    earlier = dataclasses.replace(model, reader=model.reader.cut_at(40))
    with pytest.raises(ValueError, match="an index lies beyond an axis of 40 elements"):
        earlier.classify(texts)
    earlier.save(tmp_path / "earlier.safetensors")
    loaded = gossamer.load_pretrained(tmp_path / "earlier.safetensors")
    np.testing.assert_array_equal(loaded(texts), model(texts))


@pytest.mark.slow
def test_nan_becomes_no_label(counts_from_two):
    words = counts_from_two.params["words"].copy()
    words[11] = np.nan
    model = dataclasses.replace(counts_from_two, params=counts_from_two.params | {"words": words})
    with pytest.raises(ValueError, match="gives NaN for the input at index 1, 'w7'"):
        model.classify(["w1", "w7"])


@pytest.mark.slow
def test_a_description_unpacks_within_its_limit(tmp_path):
    packed = np.frombuffer(zlib.compress(b" " * 80_000_000), np.uint8)
    describe(len, {"[description]": packed}).save(tmp_path / "small.safetensors")
    with pytest.raises(ValueError, match="exceed the decompression limit of 71,"):
        gossamer.load_pretrained(tmp_path / "small.safetensors")
