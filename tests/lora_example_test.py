"""The examples write a tiny random Llama for llama.cpp and for vLLM."""

import json
import os
import re
import runpy
import shutil
import socket
import subprocess
import sys
import types
from pathlib import Path

import gguf
import jax
import ml_dtypes
import numpy as np
import optax
import pytest
import safetensors.numpy
import tokenizers

import gossamer

from .arrays import draw

pytestmark = [pytest.mark.checkout, pytest.mark.slow]

EXAMPLE = Path(__file__).parents[1] / "examples/lora_qat_to_gguf.py"
TEXT = "one row of tokens"
CONFIG = {
    "model_type": "llama",
    "tie_word_embeddings": True,
    "vocab_size": 257,
    "num_hidden_layers": 2,
    "hidden_size": 32,
    "intermediate_size": 32,
    "num_attention_heads": 2,
    "num_key_value_heads": 2,
    "max_position_embeddings": 64,
    "rms_norm_eps": 1e-5,
    "rope_theta": 100,
}


def write_model(folder, hub_names, size=32):
    """Writes the files of a hub model; returns the tokens of `TEXT`."""
    tokenizer = tokenizers.ByteLevelBPETokenizer()
    tokenizer.train_from_iterator(["zz zz"], vocab_size=257, show_progress=False)
    tokenizer.save(str(folder / "tokenizer.json"))
    config = CONFIG | {"hidden_size": size, "intermediate_size": size}
    (folder / "config.json").write_text(json.dumps(config))
    names = ["norm", *(f"layers.{n}.{name}" for n in range(2) for name in hub_names.values())]
    tensors = {
        f"model.{name}.weight": np.ones(size, "f")
        if "norm" in name
        else draw(size, size, seed=seed) / 5
        for seed, name in enumerate(names)
    }
    tensors["model.embed_tokens.weight"] = draw(257, size) / 4
    safetensors.numpy.save_file(tensors, folder / "model.safetensors")
    return np.array([tokenizer.encode(TEXT).ids])


def read_gguf(path, names):
    tensors = {x.name.removesuffix(".weight"): x for x in gguf.GGUFReader(path).tensors}
    assert tensors["blk.1.ffn_up"].tensor_type == gguf.GGMLQuantizationType.Q4_0
    base = {name: gguf.dequantize(x.data, x.tensor_type) for name, x in tensors.items()}
    layers = {name: np.stack([base.pop(f"blk.{n}.{name}").T for n in range(2)]) for name in names}
    for name in "attn_q", "attn_k":  # from pairs of neighbors to the halves of a head
        layers[name] = layers[name].reshape(2, 32, 2, 8, 2).swapaxes(3, 4).reshape(2, 32, 32)
    return base | {"layers": layers}


@pytest.fixture
def example(monkeypatch):
    monkeypatch.syspath_prepend(EXAMPLE.parent)
    return types.SimpleNamespace(**runpy.run_path(str(EXAMPLE)))


def test_a_hub_model_of_transformers_5_keeps_its_chat_template(example, tmp_path, monkeypatch):
    remote, cache = tmp_path / "remote", tmp_path / "cache"
    remote.mkdir(), cache.mkdir()
    write_model(remote, example.llama.HUB_NAMES)
    config = {name: x for name, x in CONFIG.items() if name != "rope_theta"}
    config["rope_parameters"] = {"rope_type": "default", "rope_theta": 500}
    (remote / "config.json").write_text(json.dumps(config))
    (remote / "tokenizer_config.json").write_text('{"model_max_length": 64}')
    (remote / "chat_template.jinja").write_text("{{ messages[0].content }}")

    def find_file(repository, name, revision=None):
        return Path(shutil.copy(remote / name, cache)) if (remote / name).exists() else None

    monkeypatch.setattr(example.llama, "download", find_file)
    monkeypatch.setattr(example.llama, "find_file", find_file)
    config, base, tokenizer = example.llama.load("example/tiny")
    example.write_gguf(tmp_path / "tiny.gguf", base, config, tokenizer)
    fields = gguf.GGUFReader(tmp_path / "tiny.gguf").fields
    assert fields["tokenizer.chat_template"].contents() == "{{ messages[0].content }}"
    assert fields["llama.rope.freq_base"].contents() == 500
    # The other keys that the specification of GGUF requires of a quantized Llama.
    assert fields["general.quantization_version"].contents() == 2
    width, heads = (
        fields[f"llama.{x}"].contents() for x in ("embedding_length", "attention.head_count")
    )
    assert fields["llama.rope.dimension_count"].contents() == width // heads
    sizes = "context_length", "block_count", "feed_forward_length"
    assert {f"llama.{x}" for x in (*sizes, "attention.layer_norm_rms_epsilon")} <= {*fields}


@pytest.mark.parametrize(
    ("settings", "tensor", "reason"),
    [
        ({}, "model.layers.0.self_attn.q_proj.bias", "further tensors, such as .*q_proj.bias"),
        ({}, "lm_head.weight", "further tensors, such as lm_head"),
        ({"rope_parameters": {"rope_type": "llama3"}}, None, "scales its rotary"),
        ({"rope_scaling": {"type": "linear"}}, None, "scales its rotary"),
        ({"hidden_act": "gelu"}, None, "activation function"),
        ({"num_hidden_layers": 3}, None, "lacks model.layers.2"),
    ],
)
def test_load_refuses_what_the_model_would_ignore(example, tmp_path, settings, tensor, reason):
    write_model(tmp_path, example.llama.HUB_NAMES)
    (tmp_path / "config.json").write_text(json.dumps(CONFIG | settings))
    if tensor:
        tensors = safetensors.numpy.load_file(tmp_path / "model.safetensors") | {tensor: draw(32)}
        safetensors.numpy.save_file(tensors, tmp_path / "model.safetensors")
    with pytest.raises(ValueError, match=reason):
        example.llama.load(str(tmp_path))


@pytest.mark.release
def test_the_file_has_the_loss_of_the_last_step(tmp_path, request):
    llama = runpy.run_path(str(EXAMPLE.with_name("llama_with_lora.py")))
    tokens = write_model(tmp_path, llama["HUB_NAMES"])
    (tmp_path / "text").write_text(TEXT)
    with socket.create_server(("127.0.0.1", 0)) as probe:
        port = probe.getsockname()[1]
    options = f"text tuned.gguf --model=. --length={len(TEXT) - 1} --rank=4 --steps=100".split()
    variables = {key: x for key, x in os.environ.items() if key != "JAX_NUM_CPU_DEVICES"}
    runs = []
    for index in 0, 1:
        command = [
            sys.executable,
            EXAMPLE,
            *options,
            "--qat",
            f"--cluster=localhost:{port},2,{index}",
        ]
        runs.append(subprocess.Popen(command, cwd=tmp_path, env=variables, stdout=subprocess.PIPE))
        request.addfinalizer(runs[-1].kill)
    printed, _ = (run.communicate(timeout=600)[0].decode() for run in runs)
    assert [run.returncode for run in runs] == [0, 0]
    first, *_, last = map(float, re.findall(r"loss ([\d.]+)", printed))
    assert last < first - 1

    base = read_gguf(tmp_path / "tuned.gguf", llama["HUB_NAMES"])
    params = {"base": base, "adapters": llama["init_adapters"](base, 1)}  # which add zero
    logits = jax.jit(lambda params: llama["apply"](CONFIG, params, tokens[:, :-1]))(params)
    loss = optax.softmax_cross_entropy_with_integer_labels(logits, tokens[:, 1:]).mean()
    # The last learning rate is almost zero; what differs is the file's 8-bit embedding.
    assert loss == pytest.approx(last, abs=0.02)


def run_main(script, monkeypatch, *arguments):
    monkeypatch.syspath_prepend(EXAMPLE.parent)
    monkeypatch.setattr(sys, "argv", [script, *map(str, arguments)])
    runpy.run_path(str(EXAMPLE.with_name(script)), run_name="__main__")


@pytest.mark.release
def test_the_calibrated_file_has_the_loss_of_float_training(example, tmp_path, monkeypatch, capsys):
    tokens = np.tile(write_model(tmp_path, example.llama.HUB_NAMES), 8)[:, :129]
    (tmp_path / "text").write_text(TEXT * 200)
    options = f"--model={tmp_path}", "--rank=4", "--steps=100", "--learning-rate=1e-2"
    run_main(EXAMPLE.name, monkeypatch, tmp_path / "text", tmp_path / "tuned.gguf", *options)
    first, *_, last = map(float, re.findall(r"loss ([\d.]+)", capsys.readouterr().out))
    assert last < first - 1

    params = {"base": read_gguf(tmp_path / "tuned.gguf", example.llama.HUB_NAMES)}
    logits = jax.jit(lambda params: example.llama.apply(CONFIG, params, tokens[:, :-1]))(params)
    loss = optax.softmax_cross_entropy_with_integer_labels(logits, tokens[:, 1:]).mean()
    assert loss == pytest.approx(last, abs=0.1)


@pytest.fixture
def numbers(tmp_path):
    """The file of a tokenizer that reads each number below 10,000 as the token of that number."""
    vocabulary = {str(number): number for number in range(10_000)}
    tokenizer = tokenizers.Tokenizer(tokenizers.models.WordLevel(vocabulary, unk_token="0"))
    tokenizer.pre_tokenizer = tokenizers.pre_tokenizers.Whitespace()
    tokenizer.save(str(tmp_path / "numbers.json"))
    return tmp_path / "numbers.json"


def write_texts(folder, texts):
    """Writes each sequence of numbers into a file."""
    paths = [folder / f"{index}.txt" for index in range(len(texts))]
    for path, text in zip(paths, texts, strict=True):
        path.write_text(" ".join(map(str, text)))
    return paths


def test_calibration_rows_are_long_passages_in_equal_shares(example, tmp_path, numbers):
    # Passages begin at multiples of 512, and the texts differ in length.
    texts = write_texts(tmp_path, [[*range(4096)] * 20, [*range(4096, 8192)] * 5])
    rows = np.concatenate(example.llama.make_calibration_batches(texts, numbers))
    assert rows.shape[1] >= 512
    assert rows.size == example.llama.CALIBRATION_TOKENS
    assert (np.diff(rows) == 1).all()
    assert (rows < 4096).mean() == 0.5


@pytest.mark.release
def test_short_texts_are_packed_into_long_rows_without_padding(example, tmp_path, numbers):
    texts = write_texts(tmp_path, np.arange(1, 1537).reshape(96, 16))
    rows = np.concatenate(example.llama.make_calibration_batches(texts, numbers))
    assert rows.shape == (3, 512)
    assert sorted(rows.ravel()) == [*range(1, 1537)]


def test_little_text_gives_two_batches_and_less_is_refused(example, tmp_path, numbers):
    little, less, empty = write_texts(tmp_path, [range(300), range(200), []])
    assert np.shape(example.llama.make_calibration_batches([little], numbers)) == (2, 1, 150)
    with pytest.raises(ValueError, match="at least 256 tokens; add text"):
        example.llama.make_calibration_batches([less], numbers)
    with pytest.raises(ValueError, match=r"2\.txt is empty"):
        example.llama.make_calibration_batches([little, empty], numbers)


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16", "utf-16-le"])
@pytest.mark.parametrize("line_end", ["\n", "\r\n", "\r"])
def test_tokens_depend_on_neither_encoding_nor_line_ends(example, tmp_path, encoding, line_end):
    write_model(tmp_path, example.llama.HUB_NAMES)
    text, tokenizer = "Grüße aus Köln\n\nund Bonn\n", tmp_path / "tokenizer.json"
    (tmp_path / "text").write_text(text, encoding, newline=line_end)
    expected = tokenizers.Tokenizer.from_file(str(tokenizer)).encode(text).ids
    assert example.llama.read_tokens(tmp_path / "text", tokenizer).tolist() == expected


def test_packed_blocks_are_those_that_gguf_decodes(example):
    values = np.int8(np.arange(2 * 3 * 64).reshape(2, 3, 64) * 7 % 16 - 8)
    scales = np.float16(draw(2, 3, 2))
    blocks = example.pack_q4_0(example.ScaledWeight(values, scales, None))
    found = gguf.dequantize(blocks, gguf.GGMLQuantizationType.Q4_0)
    np.testing.assert_array_equal(found, values * np.float32(scales).repeat(32, -1))


@pytest.fixture(params=["int4", "mxfp4", "nvfp4"])
def written(request, example, tmp_path, monkeypatch):
    """The folder of `llama_for_vllm.py`, some tokens, and the quantized model's logits."""
    tokens = write_model(tmp_path, example.llama.HUB_NAMES, size=128)
    (tmp_path / "text").write_text(" ".join(map(str, range(400))))
    networks, calibrate = [], gossamer.quantize_pretrained

    def keep_result(*arguments, **options):
        networks.append(calibrate(*arguments, **options))
        return networks[0]

    monkeypatch.setattr(gossamer, "quantize_pretrained", keep_result)
    options = f"--model={tmp_path}", f"--format={request.param}"
    run_main("llama_for_vllm.py", monkeypatch, tmp_path / "out", tmp_path / "text", *options)
    return tmp_path / "out", tokens, networks[0]


@pytest.mark.release
def test_the_folder_for_vllm_decodes_to_the_calibrated_weights(written):
    folder, _, small = written
    stored = dict(safetensors.deserialize((folder / "model.safetensors").read_bytes()))

    def read(suffix):
        tensor = stored.get(f"model.layers.1.self_attn.k_proj.weight_{suffix}")
        kinds = {"BF16": ml_dtypes.bfloat16, "F8_E4M3": ml_dtypes.float8_e4m3fn, "F32": "f4"}
        return tensor and np.frombuffer(tensor["data"], kinds.get(tensor["dtype"], "u1"))

    nibbles = np.stack([read("packed") & 15, read("packed") >> 4], axis=-1).ravel()
    scales = read("scale")
    if read("shape") is not None:
        values = np.float32(nibbles) - 8
    else:
        values = np.float32([0, 0.5, 1, 1.5, 2, 3, 4, 6])[nibbles & 7] * np.where(
            nibbles > 7, -1, 1
        )
        is_power = scales.dtype == np.uint8
        scales = 2.0 ** (scales - 127.0) if is_power else np.float32(scales) / read("global_scale")
    found = values.reshape(len(scales), -1) * np.float32(scales)[:, None]
    expected = gossamer.round_weights(small)["base"]["layers"]["attn_k"][1].T
    np.testing.assert_allclose(found.reshape(128, 128), expected, rtol=1e-6)


@pytest.mark.release
@pytest.mark.filterwarnings("ignore")  # of transformers and its dependencies
def test_transformers_loads_the_folder_with_matching_logits(written):
    pytest.importorskip("compressed_tensors")
    import torch
    from transformers import AutoModelForCausalLM

    folder, tokens, small = written
    with torch.no_grad():
        found = AutoModelForCausalLM.from_pretrained(folder)(torch.tensor(tokens)).logits.float()
    # It computes in bfloat16.
    expected = np.asarray(small(tokens))
    assert np.linalg.norm(found.numpy() - expected) < 0.08 * np.linalg.norm(expected)
