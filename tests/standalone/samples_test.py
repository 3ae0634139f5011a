"""Samples as people have them: tables, sound with a mask, whole calls, and large files."""

import tracemalloc

import numpy as np
import pytest
from onnx import TensorProto

from gossamer.core.onnx_graphs.graph import Input
from gossamer.standalone import _array_samples, _samples, _sources, _text_samples

from .. import onnx_models
from ..onnx_models import draw_texts


def takes(**shapes):
    return [Input(name, np.dtype("f4"), shape) for name, shape in shapes.items()]


@pytest.fixture
def read_arrays(tmp_path):
    def read(inputs, **arrays):
        np.savez(tmp_path / "samples.npz", **arrays)
        return _array_samples.read(tmp_path / "samples.npz", inputs)

    return read


@pytest.fixture
def text_source(tmp_path):
    return _sources.open_source(str(onnx_models.write_text_model(tmp_path / "model")))


@pytest.mark.parametrize(
    ("name", "content", "has_pairs", "texts"),
    [
        ("t.csv", 'text,label\n"Late, again.",neg\n', False, ["Late, again."]),
        ("t.txt", "id;Sentence\n1;Late\n2;\n", False, ["Late"]),
        ("t.jsonl", '{"text": "Caf\\u00e9 closed.", "id": 2}\n', False, ["Café closed."]),
        ("t.txt", "Text, they said\n\n# one\tb\n", False, ["Text, they said", "# one\tb"]),
        ("t.tsv", "Who?\tShe did.\n", True, [("Who?", "She did.")]),
        ("t.csv", "context,question\nShe did.,Who?\n", True, [("Who?", "She did.")]),
        ("t.txt", '{"a": 1} he wrote\nLate\n', False, ['{"a": 1} he wrote', "Late"]),
        ("t.txt", "Text,please\nLate\n", False, ["Text,please", "Late"]),
        ("t.tsv", "query\tdoc\nWho?\tShe.\n", True, [("query", "doc"), ("Who?", "She.")]),
    ],
)
def test_tables_give_their_texts_and_lists_their_lines(name, content, has_pairs, texts, tmp_path):
    (tmp_path / name).write_text(content)
    assert _text_samples.read_texts(tmp_path / name, has_pairs=has_pairs) == texts


def test_a_table_without_a_column_of_texts_is_not_taken_in_silence(tmp_path, capsys):
    (tmp_path / "t.csv").write_text("review,label\nLate,neg\n")
    _text_samples.read_texts(tmp_path / "t.csv", has_pairs=False)
    assert "each whole line is taken as a text" in capsys.readouterr().err
    (tmp_path / "t.jsonl").write_text('{"review": "Late"}\n')
    with pytest.raises(ValueError, match="has no column `text`"):
        _text_samples.read_texts(tmp_path / "t.jsonl", has_pairs=False)


def test_calibration_sees_no_padding_and_every_closing_token(text_source, tmp_path):
    (tmp_path / "texts.txt").write_text("\n".join(draw_texts(300, range(1, 30))))
    samples = _samples.read_samples(tmp_path / "texts.txt", text_source)
    assert len({batch["input_ids"].shape for batch in samples.batches}) == 3
    assert (samples.given, samples.joined) == (300, 0)
    for batch in samples.batches:
        assert batch["attention_mask"].all()
        assert (batch["input_ids"][:, -1] == 2).all()


@pytest.mark.parametrize("has_pairs", [False, True])
def test_short_texts_are_also_joined_to_the_full_length(has_pairs, text_source, tmp_path):
    (tmp_path / "texts.txt").write_text("".join(f"w1\t{x}\n" for x in draw_texts(300, (2, 5))))
    inputs = text_source.network.apply.inputs
    samples = _text_samples.read(
        tmp_path / "texts.txt", text_source.reader, inputs, has_pairs=has_pairs
    )
    long = np.concatenate([x["input_ids"] for x in samples.batches if x["input_ids"].shape[1] > 9])
    assert long.shape == (samples.joined, 40)
    assert samples.joined >= 16
    assert ((long == 2).sum(1) == 1 + has_pairs).all()  # the closing tokens
    assert long.all()


def test_sound_with_a_mask_counts_in_frames(read_arrays):
    lengths = np.random.default_rng(0).integers(20_000, 32_000, (40, 1))
    mask = np.arange(32_000) < lengths
    sound = np.arange(32_000, dtype="f4") * mask
    inputs = takes(input_values=("batch", "length"), attention_mask=("batch", "length"))
    samples = read_arrays(inputs, input_values=sound, attention_mask=mask)
    assert samples.used >= 32
    for batch in samples.batches:
        assert (np.diff(batch["input_values"]) == 1).all()  # neither padding nor a closing token


@pytest.mark.parametrize("batch_axis", ["batch", "unnamed"])
def test_one_large_call_is_cut_along_each_batch_axis(batch_axis, read_arrays):
    x = np.arange(200 * 4.0).reshape(200, 4)
    inputs = takes(state=(2, batch_axis, 4), x=("batch", 4), gain=(), first=(1, 4))
    samples = read_arrays(inputs, x=x, state=np.stack([x, -x]), gain=3, first=x[:1])
    assert (len(samples.batches), samples.used) == (10, 200)
    for batch in samples.batches:
        np.testing.assert_array_equal(batch["state"], [batch["x"], -batch["x"]])
        assert (batch["gain"], batch["first"].shape) == (3, (1, 4))


def test_whole_calls_stay_whole(read_arrays):
    steps = np.arange(30.0)
    inputs = takes(x=("time", "batch"), state=(2, "batch"), step=(), rate=())
    arrays = {"x": np.tile(steps[:, None, None], (1, 7, 1)), "step": steps, "rate": 8000}
    samples = read_arrays(inputs, state=-arrays["x"][:, :2], **arrays)
    assert sorted(batch["step"] for batch in samples.batches) == steps.tolist()
    for batch in samples.batches:
        assert [batch[x.name].shape for x in inputs] == [(7, 1), (2, 1), (), ()]
        assert batch["x"][0] == batch["step"] == -batch["state"][0]
    with pytest.raises(ValueError, match=r"got state \[29.* along a new leading axis"):
        read_arrays(inputs, state=arrays["x"][1:, :2], **arrays)


def test_objects_are_refused_only_where_an_input_needs_them(read_arrays):
    names = np.array(["a", None] * 20)
    assert read_arrays(takes(x=("n", 3)), x=np.ones((40, 3)), names=names).used == 40
    with pytest.raises(ValueError, match="as arrays of numbers"):
        read_arrays(takes(names=("n",)), names=names)


@pytest.mark.release
def test_of_many_large_samples_only_those_that_are_used_are_held(tmp_path):
    images = np.broadcast_to(np.uint8(1), (1000, 3, 224, 224))
    np.savez_compressed(tmp_path / "images.npz", images)
    tracemalloc.start()
    try:
        samples = _array_samples.read(tmp_path / "images.npz", takes(x=("batch", 3, 224, 224)))
        held_bytes = tracemalloc.get_traced_memory()[0]
    finally:
        tracemalloc.stop()
    assert (samples.used, samples.given) == (111, 1000)
    assert held_bytes < images.size / 3


def test_the_file_of_a_decoder_takes_its_cache_as_arrays(tmp_path):
    b = onnx_models.Builder()
    inputs = dict.fromkeys(["x", "past_key_values.0.key"], (TensorProto.FLOAT, [1, 4]))
    source = _sources.open_source(str(b.save(tmp_path / "decoder.onnx", inputs, [b.Add(*inputs)])))
    np.savez(tmp_path / "samples.npz", **dict.fromkeys(inputs, np.ones((20, 4))))
    assert _samples.read_samples(tmp_path / "samples.npz", source).used == 20


def read_sequences(folder, sizes, x, time_axis):
    """Reads the samples of a network that sums up the past."""
    b = onnx_models.Builder()
    inputs = {"x": (TensorProto.FLOAT, sizes)}
    path = b.save(folder / "model.onnx", inputs, [b.CumSum("x", time_axis)])
    np.savez(folder / "samples.npz", x=x)
    return _samples.read_samples(folder / "samples.npz", _sources.open_source(str(path)))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("sizes", "time_axis"),
    [
        (["time", "batch_size"], 0),
        (["s0", "s1"], 0),
        ([None, None], 0),
        ([30, "N"], 0),
        (None, 0),
        (["s0", "s1"], 1),
    ],
)
def test_sequences_stay_whole_wherever_time_is(sizes, time_axis, tmp_path, capsys):
    x = np.moveaxis(np.arange(900, dtype="f4").reshape(30, 30), 1, time_axis)
    samples = read_sequences(tmp_path, sizes, x, time_axis)
    assert (samples.used, capsys.readouterr().err) == (30, "")
    for batch in samples.batches:
        assert batch["x"].shape[time_axis] == 30
        assert (np.diff(batch["x"], axis=time_axis) == 1).all()


@pytest.mark.slow
def test_a_single_sequence_is_not_shuffled_in_silence(tmp_path, capsys):
    read_sequences(tmp_path, ["time", "batch"], np.arange(90, dtype="f4")[:, None], 0)
    assert "rows influence each other" in capsys.readouterr().err
