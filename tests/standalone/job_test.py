"""`gossamer quantize` on small models, against their float graphs in ONNX Runtime."""

import errno
import shutil
import subprocess
import sys

import jax
import numpy as np
import onnx
import onnxruntime
import pytest
import soundfile
import tokenizers
from PIL import Image

import gossamer
from gossamer.cli.main import main
from gossamer.core.files import whole_file
from gossamer.core.kernels.cpp import calls

from .. import onnx_models
from ..onnx_models import draw_texts, write_json

FLOAT, INT64 = onnx.TensorProto.FLOAT, onnx.TensorProto.INT64
TEXTS = draw_texts(50, lengths=(1, 5, 15, 60))


@pytest.fixture(autouse=True)
def in_empty_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("GOSSAMER_CACHE", str(tmp_path / "cache"))
    (tmp_path / "texts.txt").write_text("\r\n".join(draw_texts(200, (12,))), encoding="utf-16")


def quantize(model, samples, output, *options):
    return main(["quantize", str(model), "--samples", samples, "--output", output, *options])


def run_one_by_one(folder, texts, path=None):
    """The first output for each text, without any padding."""
    tokenizer = tokenizers.Tokenizer.from_file(str(folder / "tokenizer.json"))
    tokenizer.no_padding()
    tokenizer.enable_truncation(40)
    session = onnxruntime.InferenceSession(path or folder / "onnx" / "model.onnx")
    rows = [np.array([x.ids]) for x in tokenizer.encode_batch(texts)]
    return [session.run(None, {"input_ids": x, "attention_mask": 0 * x + 1})[0][0] for x in rows]


def error(found, right):
    return np.sum((np.asarray(found) - right) ** 2) / np.sum(np.square(right))


@pytest.mark.release
def test_a_file_gives_embeddings_without_its_model_and_without_onnx(tmp_path, capsys):
    folder = onnx_models.write_text_model(tmp_path / "model")
    modules = [{"type": f"models.{x}", "path": x} for x in ("Transformer", "Pooling", "Normalize")]
    write_json(folder, "modules.json", modules)
    write_json(folder, "Pooling/config.json", {"pooling_mode_mean_tokens": True})
    assert quantize(folder, "texts.txt", "small.safetensors") == 0
    size, divergence, speed, origin = capsys.readouterr().out.splitlines()
    assert size.startswith("small.safetensors: 0.0 MB; in float 0.1 MB")
    assert divergence.endswith("of the mean square (relative MSE)")
    assert "ms in gossamer; in float" in speed
    assert speed.endswith("ms in ONNX Runtime")
    assert origin.startswith(f"made from {folder}/onnx/model.onnx with 200 of 200 samples, and ")

    right = np.stack([states.mean(0) for states in run_one_by_one(folder, TEXTS)])
    right /= np.linalg.norm(right, axis=1, keepdims=True)
    shutil.rmtree(folder)
    model = gossamer.load_pretrained("small.safetensors")
    found = model(TEXTS)
    assert error(found, right) < 0.02  # two roundings in a row, each a hundredth of the variance
    np.testing.assert_allclose(model(TEXTS[7:8])[0], found[7], atol=1e-3)
    if calls.register():
        batch = next(model.reader.batches(TEXTS))[1]
        assert "gossamer_attention" in jax.jit(model.apply).lower(model.params, batch).as_text()
    with pytest.raises(TypeError, match=r"as in model\(\[x\]\)"):
        model("one text")
    with pytest.raises(ValueError, match="has no labels"):
        model.classify(TEXTS)

    program = "import sys; sys.modules['onnx'] = sys.modules['torch'] = None; import gossamer;"
    program += f"print(gossamer.load_pretrained('small.safetensors')({TEXTS[7:8]})[0, 0])"
    printed = subprocess.check_output([sys.executable, "-c", program])
    np.testing.assert_allclose(float(printed), found[7, 0], atol=1e-3)

    damaged = bytearray((tmp_path / "small.safetensors").read_bytes())
    damaged[-1] ^= 1
    (tmp_path / "small.safetensors").write_bytes(damaged)
    with pytest.raises(ValueError, match="its checksum differs"):
        gossamer.load_pretrained("small.safetensors")


@pytest.mark.release
@pytest.mark.parametrize("answer", ["text", "tokens", "score"])
def test_classifiers_give_labels_and_rerankers_scores(answer, tmp_path):
    folder = onnx_models.write_text_model(tmp_path / "model", answer)
    assert quantize(folder, "texts.txt", "small.safetensors", "--bits", "8") == 0
    model, texts = gossamer.load_pretrained("small.safetensors"), draw_texts(6, (4, 9))
    if answer == "score":
        pairs = list(zip(texts, texts[::-1], strict=True))
        assert error(model(pairs), np.ravel(run_one_by_one(folder, pairs))) < 1e-3
        return
    labels = [np.array(["a", "b", "c"])[x.argmax(-1)] for x in run_one_by_one(folder, texts)]
    if answer == "tokens":
        labels = [
            list(zip(x.split(), y[1:-1], strict=True)) for x, y in zip(texts, labels, strict=True)
        ]
    assert model.classify(texts) == labels


@pytest.mark.release
@pytest.mark.parametrize("bits", ["4", "8"])
def test_onnx_runtime_gets_the_very_weights(bits, tmp_path):
    folder = onnx_models.write_text_model(tmp_path / "model")
    for name in "small.onnx", "small.safetensors":
        assert quantize(folder, "texts.txt", name, "--bits", bits, "--activation-bits", "32") == 0
    operators = [node.op_type for node in onnx.load("small.onnx").graph.node]
    assert (operators.count("MatMulNBits"), operators.count("GatherBlockQuantized")) == (3, 1)
    ids = np.arange(4, 24).reshape(2, 10)
    batch = {"input_ids": ids, "attention_mask": np.ones_like(ids)}
    (found,) = onnxruntime.InferenceSession("small.onnx").run(None, batch)
    ours = gossamer.load_pretrained("small.safetensors")(batch)
    np.testing.assert_allclose(found, ours, atol=1e-4)


@pytest.mark.release
@pytest.mark.parametrize("bits", ["4", "8"])
def test_both_kinds_of_integer_products_follow_gossamer(bits, tmp_path):
    path = onnx_models.write_perceptron(tmp_path / "model.onnx")
    rows = np.random.default_rng(0).normal(size=(400, 64)).astype("f4")
    np.savez("inputs.npz", rows)
    assert quantize(path, "inputs.npz", "small.safetensors", "--bits", bits) == 0
    ours = gossamer.load_pretrained("small.safetensors")(rows)
    for operator, options in ("MatMulIntegerToFloat", []), ("MatMulNBits", ["--nbits"]):
        assert quantize(path, "inputs.npz", "small.onnx", "--bits", bits, *options) == 0
        assert {x.op_type for x in onnx.load("small.onnx").graph.node if x.domain} == {operator}
        (found,) = onnxruntime.InferenceSession("small.onnx").run(None, {"x": rows})
        assert error(found, ours) < 2e-3  # Each rounds its inputs to bytes in a way of its own.


@pytest.mark.release
def test_images_and_convolutions(tmp_path):
    folder, photos = tmp_path / "model", tmp_path / "photos"
    config = {
        "architectures": ["ResNetForImageClassification"],
        "id2label": {0: "a", 1: "b", 2: "c"},
    }
    write_json(folder, "config.json", config)
    processor = {"image_processor_type": "ConvNextImageProcessor", "size": 16, "crop_pct": 0.5}
    write_json(folder, "preprocessor_config.json", processor)
    path = onnx_models.write_convolutions(folder / "model.onnx")
    pixels = np.random.default_rng(0).integers(256, size=(12, 32, 40, 3), dtype=np.uint8)
    photos.mkdir()
    for number, image in enumerate(pixels):
        Image.fromarray(image).save(photos / f"{number}.PNG")
    for name in "small.onnx", "small.safetensors":
        assert quantize(folder, "photos", name, "--activation-bits", "32") == 0

    # The shorter side is 16 / 0.5 already, so that these images are only cropped.
    batch = {
        "pixel_values": (pixels[:, 8:24, 12:28] / 127.5 - 1).astype("f4").transpose(0, 3, 1, 2)
    }
    right, rounded = (
        onnxruntime.InferenceSession(x).run(None, batch)[0] for x in (path, "small.onnx")
    )
    found = gossamer.load_pretrained("small.safetensors")([photos / "0.PNG", *pixels[1:]])
    assert error(found, right) < 0.01
    np.testing.assert_allclose(rounded, found, atol=1e-4)
    assert (tmp_path / "small.onnx").stat().st_size < path.stat().st_size / 3


@pytest.mark.release
def test_a_graph_trains_on_and_goes_back_to_onnx(tmp_path):
    path = onnx_models.write_perceptron(tmp_path / "model.onnx")
    apply, params = gossamer.from_onnx(path)
    rows = np.random.default_rng(0).normal(size=(3, 100, 64)).astype(np.float32)
    small = gossamer.quantize_pretrained(apply, params, [*rows], activation_bits=32, mixed=False)
    changed = jax.tree.map(lambda x: x[::-1] + 0.01, gossamer.trainable(small.params))
    trained = gossamer.pack_model(small, changed)
    trained.save_onnx("trained.onnx", path)
    session = onnxruntime.InferenceSession("trained.onnx")
    (found,) = session.run(None, {apply.inputs[0].name: rows[0]})
    assert error(found, jax.jit(small.apply)(changed, rows[0])) < 1e-4
    assert error(found, apply(params, rows[0])) > 0.5
    with pytest.raises(ValueError, match="overwrite the original model"):
        trained.save_onnx(path, path)


def test_a_bare_file_takes_arrays(tmp_path, capsys):
    path = onnx_models.write_perceptron(tmp_path / "model.onnx")
    rows = np.random.default_rng(0).normal(size=(400, 64))
    np.savez("inputs.npz", rows)
    assert quantize(path, "inputs.npz", "small.onnx") == 0
    assert float(capsys.readouterr().out.splitlines()[1].split()[-2]) < 0.01
    assert quantize(path, "inputs.npz", "small.safetensors") == 0
    apply, params = gossamer.from_onnx(path)
    assert error(gossamer.load_pretrained("small.safetensors")(rows), apply(params, rows)) < 0.03


@pytest.mark.release
def test_a_streaming_network_takes_a_state_and_a_scalar(tmp_path, capsys, monkeypatch):
    b, generator = onnx_models.Builder(), np.random.default_rng(0)
    y = b.Mul(b.Add(b.MatMul("x", b.weight("w", 64, 64)), "state"), "gain")
    shapes = {"x": ["n", 64], "state": [2, "n", 64], "gain": []}
    path = b.save(tmp_path / "m.onnx", {k: (FLOAT, x) for k, x in shapes.items()}, [y])
    x, state = generator.normal(size=(200, 64)), generator.normal(size=(2, 200, 64))
    np.savez("inputs.npz", x=x, state=state, gain=2.0)
    monkeypatch.setitem(sys.modules, "onnxruntime", None)
    assert quantize(path, "inputs.npz", "small.safetensors", "--no-mixed") == 0
    assert capsys.readouterr().out.splitlines()[2].endswith("ms in gossamer")
    apply, params = gossamer.from_onnx(path)
    found = gossamer.load_pretrained("small.safetensors")(x, state, 2.0)
    assert error(found, apply(params, x, state, 2.0)) < 0.01


@pytest.mark.release
def test_a_head_for_ctc_transcribes_files_and_waveforms(tmp_path):
    folder, b = tmp_path / "model", onnx_models.Builder()
    write_json(folder, "config.json", {"architectures": ["Wav2Vec2ForCTC"], "vocab_size": 4})
    write_json(folder, "preprocessor_config.json", {"sampling_rate": 16_000})
    write_json(folder, "vocab.json", {"<pad>": 0, "|": 1, "A": 2, "B": 3})
    # Each label listens for a tone of its own, in frames of 20 ms.
    tones = np.sin(2 * np.pi * np.outer([200, 400, 600, 800], np.arange(320) / 16_000)).astype("f4")
    frames = b.Reshape("input_values", [0, -1, 320])
    learned = tones.T + b.generator.normal(0, 0.1, (320, 4))  # Pure sines would not be rounded.
    b.MatMul(frames, b.constant(learned.astype("f4"), "tones"), name="logits")
    b.save(folder / "model.onnx", {"input_values": (FLOAT, ["batch", "length"])}, ["logits"])
    (tmp_path / "sounds").mkdir()
    for i, labels in enumerate(np.random.default_rng(0).integers(4, size=(8, 20))):
        soundfile.write(f"sounds/{i}.wav", tones[labels].ravel() / 2, 16_000)
    assert quantize(folder, "sounds", "small.safetensors", "--no-mixed") == 0

    model = gossamer.load_pretrained("small.safetensors")
    waveform = tones[[2, 2, 0, 2, 1, 3]].ravel() / 2
    soundfile.write("stereo.flac", np.repeat(np.stack([waveform] * 2, 1), 2, axis=0), 32_000)
    assert model.transcribe([waveform, "stereo.flac"]) == ["AA B"] * 2
    assert model([waveform])[0].shape == (6, 4)
    with pytest.raises(ValueError, match="not readable as audio"):
        model.transcribe(["texts.txt"])
    with pytest.raises(ValueError, match="at most 120 s"):
        model.transcribe([np.zeros(121 * 16_000)])


@pytest.mark.release
def test_a_head_for_questions_finds_a_part_of_the_passage(tmp_path):
    folder, b = onnx_models.write_text_model(tmp_path / "model"), onnx_models.Builder()
    config = {"architectures": ["BertForQuestionAnswering"], "vocab_size": 256}
    write_json(folder, "config.json", config | {"max_position_embeddings": 40})
    table = np.random.default_rng(0).normal(size=(256, 64)).astype("f4")
    states = b.Gather(b.constant(table, "words"), "input_ids")
    for name, word in ("start_logits", 7), ("end_logits", 9):  # The words begin at token 4.
        b.MatMul(states, b.constant(table[4 + word]), name=name)
    inputs = dict.fromkeys(["input_ids", "attention_mask"], (INT64, ["batch", "length"]))
    b.save(folder / "onnx/model.onnx", inputs, ["start_logits", "end_logits"])
    lines = [f"w1 w2,{passage}" for passage in draw_texts(40, (20,))]
    (tmp_path / "pairs.csv").write_text("\n".join(["question,context", *lines]))
    assert quantize(folder, "pairs.csv", "small.safetensors", "--no-mixed") == 0

    model = gossamer.load_pretrained("small.safetensors")
    assert model.answer([("w7 w9", "w1 w7 w8 w9 w2")]) == ["w7 w8 w9"]
    with pytest.raises(ValueError, match="at most 40 tokens; split the passage"):
        model.answer([("w1", "w2 " * 37)])


@pytest.mark.slow
def test_bad_input_gets_one_line_and_leaves_no_file(tmp_path, capsys, monkeypatch):
    def refused(words, model, samples, output="small.onnx"):
        assert quantize(model, samples, output, "--overwrite") == 2
        assert words in capsys.readouterr().err.splitlines()[-1]

    path = onnx_models.write_perceptron(tmp_path / "model.onnx")
    np.savez("narrow.npz", x=np.ones((40, 3)))
    np.savez("other.npz", a=np.ones((40, 64)), b=np.ones(3))
    np.savez("nan.npz", x=np.full((40, 64), np.nan))
    np.savez("fine.npz", x=np.random.default_rng(0).normal(size=(40, 64)))
    shutil.copy("texts.txt", "texts.npz")
    refused("takes x float32[batch, 64], got float32[4, 3]", path, "narrow.npz")
    refused("got a [40, 64], b [3]", path, "other.npz")
    refused("x must be finite", path, "nan.npz")
    refused("not a readable .npz file", path, "texts.npz")
    refused("for texts or images, give the model's name or folder", path, "texts.txt")
    refused("must end in .safetensors or .onnx", path, "fine.npz", "small.bin")
    refused("overwrite a file of the original model", path, "fine.npz", "model.onnx")
    refused("No such file", "typo.onnx", "fine.npz")

    folder = onnx_models.write_text_model(tmp_path / "model")
    refused("must be a file with a text on each line", folder, ".")
    tokens = np.full((40, 8), 2**32 + 255)
    np.savez("tokens.npz", input_ids=tokens, attention_mask=np.ones_like(tokens))
    refused("`input_ids` must index", onnx_models.write_encoder(tmp_path / "e.onnx"), "tokens.npz")
    assert main(["quantize", str(folder), "--output", "small.onnx"]) == 2
    assert "`--samples` is missing" in capsys.readouterr().err
    classifier = onnx_models.write_text_model(tmp_path / "classifier", "text")
    onnx_models.write_encoder(classifier / "onnx" / "model.onnx", "tokens")
    refused("which are not the logits of the model's 3 labels", classifier, "texts.txt")
    write_json(folder, "modules.json", [{"type": "models.Dense", "path": "2_Dense"}])
    refused("its embeddings need Dense", folder, "texts.txt")
    write_json(folder, "config.json", {"architectures": ["GPT2LMHeadModel"]})
    refused("is a GPT2LMHeadModel, not an encoder, and decoders that", folder, "texts.txt")

    def fill_disk(path, content):
        with whole_file.draft(path):
            raise OSError(errno.ENOSPC, "No space left on device")

    monkeypatch.setattr(whole_file, "write_bytes", fill_disk)
    refused("small.onnx: No space left on device; make room", path, "fine.npz")
    assert not list(tmp_path.glob("*small*"))


def test_a_path_or_pytorch_is_shown_the_way():
    tensor = type("Tensor", (), {"__module__": "torch"})()
    for apply, params in ("model.onnx", None), (lambda params, x: x, {"weight": tensor}):
        with pytest.raises(TypeError, match=r"gossamer\.from_onnx\(path\)"):
            gossamer.quantize_pretrained(apply, params, [np.ones(3)] * 2)
