"""Whole graphs against ONNX Runtime, and the files that are refused."""

import json

import jax
import numpy as np
import onnx
import onnxruntime
import pytest
from onnx import TensorProto, helper

import gossamer
from gossamer.core import hub
from gossamer.core.onnx_graphs import storage

from ... import onnx_models
from ...onnx_models import Builder

ROWS = {"x": (TensorProto.FLOAT, ["batch", 4])}


def tokens(rows, length):
    ids = np.random.default_rng(0).integers(4, 200, (rows, length))
    mask = np.arange(length) < np.linspace(length, 3, rows)[:, None]
    return {"input_ids": ids, "attention_mask": mask.astype(np.int64)}


def assert_as_in_onnx_runtime(path, *batches):
    apply, params = gossamer.from_onnx(path)
    session = onnxruntime.InferenceSession(path)
    stored = storage.decode(json.loads(json.dumps(storage.encode(apply))), params)
    for batch in batches:
        for function in apply, stored:
            found = jax.jit(function)(params, batch)
            np.testing.assert_allclose(found, session.run(None, batch)[0], rtol=1e-5, atol=1e-5)


@pytest.mark.release
def test_one_graph_serves_every_batch_size_and_length(tmp_path):
    path = onnx_models.write_encoder(tmp_path / "model.onnx")
    assert_as_in_onnx_runtime(path, tokens(3, 7), tokens(1, 20))
    apply, params = gossamer.from_onnx(path)
    assert set(params) == {"positions", "words", "queries", "keys", "values", "gain"}
    batch = tokens(2, 5)
    np.testing.assert_array_equal(apply(params, *batch.values()), apply(params, batch))


@pytest.mark.slow
def test_minilm_as_the_hub_has_it(needs_hub):
    with needs_hub():
        path = hub.download("Xenova/all-MiniLM-L6-v2", "onnx/model.onnx")
    assert_as_in_onnx_runtime(path, tokens(2, 9) | {"token_type_ids": np.zeros((2, 9), int)})


@pytest.mark.release
def test_gradients_are_right_although_padding_sees_no_key(tmp_path):
    apply, params = gossamer.from_onnx(onnx_models.write_encoder(tmp_path / "model.onnx", "text"))

    def loss(size):
        return apply(params | {"queries": size * params["queries"]}, tokens(3, 7))[:, 0].sum()

    slope = (loss(1.01) - loss(0.99)) / 0.02  # with an error of the order of 0.01 squared
    np.testing.assert_allclose(jax.grad(loss)(1.0), slope, rtol=1e-2)


@pytest.mark.slow
def test_old_opsets_sequences_branches_and_sizes_from_floats(tmp_path):
    b = Builder()
    x = b.Softmax(b.Unsqueeze("x", axes=[1, 2]))  # over all axes but the first
    x = b.Resize(x, np.zeros(0, "f4"), np.array([1, 1, 2, 1.5], "f4"), mode="linear")
    x = b.SequenceAt(b.SplitToSequence(x, 2, axis=3), -1)
    branches = {
        f"{name}_branch": helper.make_graph(
            [helper.make_node(operator, [x], [name])],
            name,
            [],
            [helper.make_tensor_value_info(name, TensorProto.FLOAT, None)],
        )
        for name, operator in (("then", "Neg"), ("else", "Exp"))
    }
    b.If(b.Equal(b.Gather(b.Shape("x"), 0), 1), name="y", **branches)
    path = b.save(tmp_path / "model.onnx", ROWS, ["y"], opset=11)
    assert gossamer.from_onnx(path).params == {}
    rows = np.random.default_rng(0).normal(size=(3, 4)).astype("f4")
    assert_as_in_onnx_runtime(path, {"x": rows}, {"x": rows[:1]})


def test_all_that_is_not_supported_is_named_at_once(tmp_path):
    b = Builder()
    x = b.Resize(b.Det(b.Gelu("x", domain="com.microsoft")), keep_aspect_ratio_policy="not_larger")
    b.Relu(b.Relu(x, slope=1), "x", name="y")
    named = (
        "Det, Relu with 2 inputs and these attributes, Relu with slope, "
        "Resize with keep_aspect_ratio_policy=not_larger, com.microsoft.Gelu"
    )
    with pytest.raises(ValueError, match=f"model.onnx: these operators are not supported: {named}"):
        gossamer.from_onnx(b.save(tmp_path / "model.onnx", ROWS, ["y"]))


def test_shapes_that_depend_on_values_and_wrong_inputs_are_told(tmp_path):
    b = Builder()
    b.Cast(b.NonZero("x"), to=1, name="y")
    apply, params = gossamer.from_onnx(b.save(tmp_path / "model.onnx", ROWS, ["y"]))
    with pytest.raises(ValueError, match="the shapes of NonZero, which makes 'node0', depend on"):
        jax.jit(apply)(params, np.ones((1, 4)))
    with pytest.raises(ValueError, match=r"takes x float32\[batch, 4\], got float32\[4\]"):
        apply(params, np.ones(4))
    with pytest.raises(ValueError, match=r"takes x float32\[batch, 4\], got y"):
        apply(params, {"y": np.ones(4)})


def test_damaged_files_are_refused(tmp_path):
    path = onnx_models.write_perceptron(tmp_path / "model.onnx")
    whole = path.read_bytes()
    for content in whole[:1000], b"", b"version https://git-lfs.github.com/spec/v1":
        path.write_bytes(content)
        with pytest.raises(ValueError, match="download or export it again"):
            gossamer.from_onnx(path)
    path.write_bytes(whole.replace(b"first", b"other", 1))
    with pytest.raises(ValueError, match="uses 'other' before anything makes it"):
        gossamer.from_onnx(path)
    with pytest.raises(ValueError, match="its opset must be 11 or later, got 9"):
        gossamer.from_onnx(onnx_models.write_perceptron(path, opset=9))


@pytest.mark.slow
def test_external_data_are_read_from_the_folder_of_the_model_alone(tmp_path):
    (folder := tmp_path / "model").mkdir()
    options = {"save_as_external_data": True, "location": "weights"}
    path = onnx_models.write_perceptron(folder / "model.onnx", **options)
    assert_as_in_onnx_runtime(path, {"x": np.ones((2, 64), "f4")})

    (folder / "short").write_bytes((folder / "weights").read_bytes()[:-1])
    (folder / "weights").rename(tmp_path / "private")
    (folder / "link").symlink_to(tmp_path / "private")
    refusals = dict.fromkeys(["../private", str(tmp_path / "private"), "link"], "its own folder")
    model = onnx.load(path, load_external_data=False)
    for location, words in (refusals | {"short": "lacks 'second'", "gone": "beside it"}).items():
        for tensor in model.graph.initializer[:2]:
            tensor.external_data[0].value = location
        path.write_bytes(model.SerializeToString())
        with pytest.raises(ValueError, match=words):
            gossamer.from_onnx(path)
