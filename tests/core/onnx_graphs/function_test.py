"""Whole graphs against ONNX Runtime, and the files that are refused."""

import json

import jax
import numpy as np
import onnx
import onnxruntime
import pytest
from onnx import TensorProto, helper

import gossamer
from gossamer.core.models import hub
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


@pytest.mark.release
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


@pytest.mark.slow
def test_weights_of_branches_are_parameters_and_a_scalar_chooses(tmp_path):
    path = onnx_models.write_detector(tmp_path / "model.onnx")
    apply, params = gossamer.from_onnx(path)
    assert sorted(x.shape for x in params.values()) == [(2, 256, 64)] * 4 + [(64, 64)] * 2
    calls = [onnx_models.draw_call(3, rate) for rate in (16000, 8000)]
    assert_as_in_onnx_runtime(path, *calls)
    # as in a file of release 0.4, which has no weights of branches
    np.testing.assert_array_equal(jax.jit(apply)({}, calls[0]), jax.jit(apply)(params, calls[0]))


@pytest.mark.slow
def test_an_omitted_output_is_not_an_omitted_input(tmp_path):
    b = Builder()
    x = b.MatMul(b.Unsqueeze("x", [1]), b.weight("first", 4, 4))
    inputs = [x, b.weight("inputs", 1, 16, 4), b.weight("state", 1, 16, 4)]
    b.nodes.append(helper.make_node("LSTM", inputs, ["", "last"], hidden_size=4))
    b.Resize("last", "", "", [1, 1, 8], name="y")
    path, batch = b.save(tmp_path / "model.onnx", ROWS, ["y"]), {"x": np.eye(4, dtype="f4")}
    apply, params = gossamer.from_onnx(path)
    assert set(params) == {"first", "inputs", "state"}
    (expected,) = onnxruntime.InferenceSession(path).run(None, batch)
    for given in params, {}:  # A file of release 0.5 lacks these weights.
        np.testing.assert_allclose(jax.jit(apply)(given, batch), expected, atol=1e-6)


@pytest.mark.slow
def test_a_branch_for_other_shapes_fails_only_if_it_is_taken(tmp_path):
    branches = {}
    for name, size in ("then_branch", 4), ("else_branch", 8):
        b = Builder()
        branches[name] = onnx_models.make_branch(b, b.MatMul("x", b.weight("matrix", size, 2)))
    b = Builder()
    b.If("is_small", name="y", **branches)
    inputs = {"x": (TensorProto.FLOAT, ["batch", "size"]), "is_small": (TensorProto.BOOL, [])}
    path = b.save(tmp_path / "model.onnx", inputs, ["y"])
    x = np.ones((3, 4), "f4")
    assert_as_in_onnx_runtime(path, {"x": x, "is_small": np.array(True)})
    apply, params = gossamer.from_onnx(path)
    for function in apply, apply.check_inputs:
        with pytest.raises(ValueError, match="fails at MatMul"):
            function(params, x, False)
    assert np.isnan(jax.jit(apply)(params, x, False)).all()


@pytest.mark.slow
def test_tokens_beyond_the_table_are_refused_by_name(tmp_path):
    apply, params = gossamer.from_onnx(onnx_models.write_encoder(tmp_path / "model.onnx"))
    batch = tokens(2, 5)
    for token in 2**32 + 255, -257, 256:
        batch["input_ids"][1, 2] = token
        with pytest.raises(ValueError, match=f"`input_ids` must index .* 256 rows, got {token};"):
            apply(params, batch)
    assert np.isnan(jax.jit(apply)(params, batch)).any((1, 2)).tolist() == [False, True]


@pytest.mark.release
def test_a_lookup_allows_every_transformation(tmp_path):
    b = Builder()
    b.Gather(b.weight("table", 5, 2), "ids", name="y")
    path = b.save(tmp_path / "model.onnx", {"ids": (TensorProto.INT64, ["batch"])}, ["y"])
    (apply, params), ids = gossamer.from_onnx(path), np.arange(16, dtype="i4") % 5
    mesh, rows = jax.sharding.Mesh(jax.devices(), ("rows",)), jax.P("rows")
    shards = jax.shard_map(apply, mesh=mesh, in_specs=(jax.P(), rows), out_specs=rows)
    for found in (
        jax.jit(jax.vmap(apply, (None, 0)))(params, ids.reshape(4, 4)).reshape(16, 2),
        jax.jit(shards)(params, ids),
        jax.jit(apply)(params, jax.device_put(ids, jax.NamedSharding(mesh, rows))),
        jax.export.export(jax.jit(apply))(params, ids).call(params, ids),
    ):
        np.testing.assert_array_equal(found, params["table"][ids])
    gradient = jax.jit(jax.grad(lambda params, ids: apply(params, ids).sum()))(params, ids)
    np.testing.assert_array_equal(gradient["table"][:, 0], np.bincount(ids))


@pytest.mark.release
@pytest.mark.filterwarnings("ignore:The network computes in float64")
def test_numbers_of_64_bits_give_their_result_or_its_remedy(tmp_path):
    b = Builder()
    b.Cast(b.Mod(b.Mul("ids", 1_000_003), 5000), to=TensorProto.FLOAT, name="y")
    hashing = b.save(tmp_path / "hash.onnx", {"ids": (TensorProto.INT64, [2])}, ["y"])
    b = Builder()
    b.Cast(b.Sub("seconds", np.array(1.7e9)), to=TensorProto.FLOAT, name="y")
    timing = b.save(tmp_path / "time.onnx", {"seconds": (TensorProto.DOUBLE, [1])}, ["y"])
    with pytest.warns(UserWarning, match="may overflow unnoticed"):
        assert_as_in_onnx_runtime(hashing, {"ids": np.array([101, 102])})
    for path, batch in (
        (hashing, {"ids": np.array([30000, 101])}),
        (hashing, {"ids": np.array([2**32 + 7, 0])}),
        (timing, {"seconds": np.array([1.7e9 + 1])}),
    ):
        apply, params = gossamer.from_onnx(path)
        for function in apply, apply.check_inputs:
            with pytest.raises(ValueError, match="JAX_ENABLE_X64=1"):
                function(params, batch)
        with jax.enable_x64(True):
            assert_as_in_onnx_runtime(path, batch)


@pytest.mark.slow
def test_long_sound_is_resized_without_a_matrix(tmp_path):
    b = Builder()
    b.Resize("x", "", np.float32([1, 1, 2]), mode="linear", name="y")
    path = b.save(tmp_path / "model.onnx", {"x": (TensorProto.FLOAT, [1, 1, "samples"])}, ["y"])
    sound = np.random.default_rng(0).normal(size=(1, 1, 500_000))  # The matrix would have 2 TB.
    assert_as_in_onnx_runtime(path, {"x": sound.astype("f4")})


def write_nested_functions(path, depth, calls, *, is_cyclic=False):
    """Each function calls the next one several times; the last one adds its input to itself."""
    opsets = [helper.make_opsetid("", 20), helper.make_opsetid("own", 1)]
    functions = []
    for level in range(depth):
        b, x = Builder(), "x"
        for _ in range(calls):
            is_last = level == depth - 1 and not is_cyclic
            x = b.Add(x, x) if is_last else getattr(b, f"F{(level + 1) % depth}")(x, domain="own")
        functions.append(helper.make_function("own", f"F{level}", ["x"], [x], b.nodes, opsets))
    b = Builder()
    b.F0("x", domain="own", name="y")
    graph = onnx.load(b.save(path, ROWS, ["y"])).graph
    onnx.save(helper.make_model(graph, opset_imports=opsets, functions=functions), path)
    return path


def test_nested_functions_are_unfolded_within_limits(tmp_path):
    path = tmp_path / "model.onnx"
    apply, params = gossamer.from_onnx(write_nested_functions(path, 3, 2))
    np.testing.assert_array_equal(apply(params, np.ones((1, 4))), [[2**8] * 4])
    with pytest.raises(ValueError, match="must unfold to at most 1,000,000 nodes"):
        gossamer.from_onnx(write_nested_functions(path, 40, 2))
    for depth, is_cyclic in (101, False), (2, True):
        with pytest.raises(ValueError, match="must nest at most 100 deep"):
            gossamer.from_onnx(write_nested_functions(path, depth, 1, is_cyclic=is_cyclic))


def test_recurrent_layers_of_rare_kinds_get_true_advice(tmp_path):
    b = Builder()
    b.LSTM("x", "x", "x", clip=1.0)
    b.GRU("x", "x", "x", activations=["Sigmoid", "Softsign"], name="y")
    with pytest.raises(ValueError, match=r"GRU with activations=.*, LSTM with clip\. Export the"):
        gossamer.from_onnx(b.save(tmp_path / "model.onnx", ROWS, ["y"]))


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
    with pytest.raises(ValueError, match=r"its opset must be \d+ or earlier, got 99"):
        gossamer.from_onnx(onnx_models.write_perceptron(path, opset=99))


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


@pytest.mark.slow
@pytest.mark.parametrize("by_xet", [(), ("weights",), ("model.onnx", "weights")])
def test_external_data_in_the_cache_of_the_hub(tmp_path, mock_hub, monkeypatch, by_xet):
    options = {"save_as_external_data": True, "location": "weights"}
    original = onnx_models.write_perceptron(tmp_path / "model.onnx", **options)
    files = {name: (tmp_path / name).read_bytes() for name in ("model.onnx", "weights")}
    mock_hub.publish("a/b", "1" * 40, files)
    mock_hub.transfer_by_xet(monkeypatch)
    for name in files:
        mock_hub.has_xet = name in by_xet
        folder = hub.download("a/b", name).parent
    _, params = gossamer.from_onnx(folder / "model.onnx")
    jax.tree.map(np.testing.assert_array_equal, params, gossamer.from_onnx(original)[1])

    (folder / "weights").unlink()
    (folder / "weights").symlink_to(tmp_path / "weights")
    with pytest.raises(ValueError, match="its own folder"):
        gossamer.from_onnx(folder / "model.onnx")
